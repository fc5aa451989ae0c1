"""Configuration as people type it, and what `config check` refuses."""

import tomllib

import pytest

from harness import secret
from harness.cluster import Cluster, binary
from harness.probes import admin
from harness.shell import run

TYPED = """\ufeff[gc]\r
grace_ms = "24h"\r
enabled = 0\r
[storage]\r
cache_max_bytes = "10GiB"\r
[http]\r
listen = ":5000"\r
[telemetry]\r
format = "JSON"\r
level = "warning"\r
"""


def config(command, tmp_path, text, **variables):
    (tmp_path / "argosy.toml").write_bytes(text.encode())
    return run(binary(), "config", command, "--config", "argosy.toml", cwd=tmp_path, check=False, **variables)


def test_values_are_read_as_typed(tmp_path):
    variables = {"ARGOSY__REGISTRY__DELETES_ENABLED": "False", "ARGOSY__CLUSTER__MEMBERS": "1=a:1, 2=b:1,3=c:1"}
    shown = tomllib.loads(config("show", tmp_path, TYPED, **variables).stdout)
    assert (shown["gc"]["grace_ms"], shown["gc"]["enabled"]) == (86_400_000, False)
    assert shown["storage"]["cache_max_bytes"] == 10 << 30
    assert (shown["http"]["listen"], shown["telemetry"]["format"]) == ("0.0.0.0:5000", "json")
    assert shown["registry"]["deletes_enabled"] is False
    assert shown["cluster"]["members"][1] == {"id": 2, "grpc": "b:1"}


def test_a_near_miss_variable_is_named(tmp_path):
    done = config("check", tmp_path, "", ARGOSY_HTTP_LISTEN=":80", ARGOSY_PORT="tcp://10.0.0.1:5000")
    warning = "argosy: ARGOSY_HTTP_LISTEN is ignored; did you mean ARGOSY__HTTP__LISTEN?\n"
    assert (done.returncode, done.stderr) == (0, warning)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[telemetry]\nlevel = "inof"', '"inof" is not a log level'),
        ('\n[gc]\ngrace_ms = "10GiB"', "line 3"),
        ('[cluster]\nsecret_file = "gone"', "gone: No such file"),
        ('[cluster]\nsecret_file = "open"', "permissions are too open"),
        ('[cluster]\njoin_token_file = "gone"', "gone: No such file"),
        ('[node]\ndata_dir = "open/data"', "not a directory"),
        ('[http]\nlisten = "203.0.113.77:5000"', "http.listen"),
        ('[http]\nlisten = ":5100"', "same port"),
        ('[http]\nexternal_url = "registry.example/v2"', "http.external_url"),
    ],
)
def test_check_refuses_what_serve_would(tmp_path, text, message):
    secret.write(tmp_path / "open").chmod(0o644)
    done = config("check", tmp_path, text, **secret.NO_SECRET)
    assert done.returncode == 2
    assert message in done.stderr


def test_a_node_starts_with_a_secret_as_kubernetes_mounts_it(tmp_path):
    (tmp_path / "..2026").mkdir()
    secret.write(tmp_path / "..2026/secret").chmod(0o440)
    (tmp_path / "..data").symlink_to("..2026")
    (tmp_path / "secret").symlink_to("..data/secret")
    with Cluster(1, '[telemetry]\nlevel = "WARNING"\n', start=False) as cluster:
        (node,) = cluster.nodes
        node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": str(tmp_path / "secret")}
        cluster.start()
        assert admin(node, "--secret-file", tmp_path / "secret", "health")["healthy"]
        assert "anonymous access" in node.log.read_text()
        # Beside the running node.
        check = (binary(), "config", "check", "--config", node.directory / "config.toml")
        run(*check)
        assert "belongs to node 1" in run(*check, "--node-id", 2, check=False).stderr
