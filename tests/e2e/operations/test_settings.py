"""Tests the cluster's settings through the command, the API and the page, on two voters and an edge."""

import json
import tomllib
from urllib.parse import urlencode

import pytest

from harness.cluster import wait_for
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin, attempt, samples, wait_for_level
from harness.provider import provider
from harness.regions import regions
from harness.registry import expect
from harness.rest import Api

SECRET = "the secret of the client"


@pytest.fixture(scope="module")
def cluster():
    with regions(["hub", "hub"], ["asia"]) as cluster:
        node = cluster.nodes[0]
        wait_for_level(node, 8)
        add_user(node, "root", "admin")
        admin(node, "auth", "enable")
        yield cluster


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


def listed(node, key):
    (one,) = admin(node, "config", "list", key)
    return one["value"], one["origin"]


def test_a_change_holds_on_every_node_when_the_command_returns(cluster, node):
    def deletes():
        return [caller(basic("root"), one).manifest("app", "none", "DELETE").status for one in cluster.nodes]

    assert "create" in attempt(node, "config", "set", "registry.deletes_enabled=no", "--dry-run").stdout
    assert deletes() == [404] * 3
    assert admin(node, "config", "set", "Registry.Deletes_Enabled=no")["unconfirmed_nodes"] == []
    assert (deletes(), listed(node, "registry.deletes_enabled")) == ([405] * 3, ("false", "command"))
    assert admin(node, "config", "set", "registry.deletes_enabled", "no")["changed"] == 0
    admin(node, "config", "unset", "registry.deletes_enabled")
    assert deletes() == [404] * 3
    events = admin(node, "audit", "list", "--action", "setting.*")
    assert [(one["action"], one["target"]) for one in events[:2]] == [
        ("setting.delete", "registry.deletes_enabled"),
        ("setting.put", "registry.deletes_enabled"),
    ]


def test_running_jobs_and_limits_follow_their_settings(cluster, node):
    registry = caller(basic("root"), cluster.nodes[1])
    image = [registry.image("kept", tag) for tag in ("old", "new")][-1]
    admin(node, "retention", "add", "kept", "--keep-last", "1", "--pulled-within", "0", "--yes")
    admin(node, "config", "set", "retention.interval_ms=200", "gc.interval_ms=300", "limits.manifest_max_bytes=10")
    wait_for(lambda: registry.tag_names("kept") == ["new"], "retention runs", 20)
    assert {job["interval_ms"] for job in admin(node, "job", "list") if job["name"].startswith("gc")} == {300}
    expect(registry.put_manifest("kept", "large", image.body), 413)
    admin(node, "config", "unset", "retention", "gc", "limits")
    expect(registry.put_manifest("kept", "large", image.body), 201)


def test_a_secret_is_never_shown_and_survives_get_and_apply(cluster, node, tmp_path):
    (tmp_path / "secret").write_bytes(f"\ufeff{SECRET}\r\n".encode())
    with provider() as server:
        keys = [f"oidc.issuer={server.url}", "oidc.client_id=argosy", f"oidc.client_secret_file={tmp_path}/secret"]
        said = [attempt(node, "config", "set", *keys, *flags) for flags in (["--dry-run"], [])]
        expect(server.sign_on(cluster.nodes[2], "1", "sam"), 303)
    (tmp_path / "other").write_text("another secret")
    replaced = attempt(node, "config", "set", f"oidc.client_secret_file={tmp_path}/other", "--dry-run")
    assert "update setting oidc.client_secret_file" in replaced.stdout
    said += [attempt(node, *words.split()) for words in ("config list", "audit list", "get setting")]
    assert [(one.returncode, SECRET in one.stdout + one.stderr) for one in said] == [(0, False)] * 5
    entries = tomllib.loads(said[-1].stdout)["setting"]
    assert {"key": "oidc.client_secret_file", "value": "(hidden)"} in entries

    file = tmp_path / "settings.json"
    file.write_text(json.dumps({"setting": [*entries, {"key": "oidc.scopes", "value": ["email"]}]}))
    admin(node, "apply", "-f", file)
    assert listed(node, "oidc.scopes") == ('["email"]', "command")
    assert listed(node, "oidc.client_secret_file") == ("(hidden)", "command")
    file.write_text(json.dumps({"setting": [{"key": "gc.step_budget", "value": 0}]}))
    assert "must be from 1" in attempt(node, "apply", "-f", file).stderr
    file.write_text(json.dumps({"setting": []}))
    admin(node, "apply", "-f", file, "--prune", "--yes")
    assert listed(node, "oidc.client_secret_file") == ("", "default")


def test_an_administrator_changes_all_but_the_safeguards_through_every_interface(node, tmp_path):
    api, token = Api(node, basic("root")), admin(node, "token", "create", "root")["token"]
    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    pages, file = caller(basic("root"), node), tmp_path / "settings.toml"
    for key in ("gc.enabled", "registry.deletes_enabled", "repair.trim_delay_ms", "ldap.url", "auth.oidc_ca_file"):
        file.write_text(f'[[setting]]\nkey = "{key}"\nvalue = "0"\n')
        for words in (["config", "unset", key], ["apply", "-f", file]):
            assert "only an operator" in remote(node.url, token, *words).stderr
        api.call("POST", "settings", {"set": {key: "0"}}, 403)
        refused = pages.request("POST", "/ui/settings", form, urlencode({"key": key, "value": "0"}).encode())
        assert "only an operator" in refused.body.decode()

    assert remote(node.url, token, "config", "set", "scan.timeout_ms=1min").returncode == 0
    api.call("POST", "settings", {"set": {"scan.image_max_bytes": "1KiB"}, "unset": ["scan.timeout_ms"]})
    values = {one["key"]: one["value"] for one in api.get("settings")["settings"]}
    assert (values["scan.image_max_bytes"], values["scan.timeout_ms"]) == ("1024", "10m")
    assert "<code>1024</code>" in expect(pages.request("GET", "/ui/settings"), 200).body.decode()
    expect(pages.request("POST", "/ui/settings", form, b"key=ui.session_lifetime_ms&value=1h"), 303)
    assert listed(node, "ui.session_lifetime_ms") == ("1h", "command")


def test_every_interface_has_the_same_plan_and_a_missing_unit_is_noticed(node, tmp_path):
    token, file = admin(node, "token", "create", "root")["token"], tmp_path / "settings.toml"
    file.write_text('[[setting]]\nkey = "scan.timeout_ms"\nvalue = 5\n')
    words = ["config", "set", "scan.timeout_ms=5", "--dry-run"]
    plans = [
        admin(node, *words),
        json.loads(remote(node.url, token, "-o", "json", *words).stdout),
        admin(node, "apply", "-f", file, "--dry-run"),
        Api(node, basic("root")).call("POST", "settings", {"set": {"scan.timeout_ms": "5"}, "dry_run": True}),
    ]
    assert len({one["plan"]["id"] for one in plans}) == 1
    assert "counts as 5 milliseconds" in attempt(node, "config", "set", "scan.timeout_ms=5", "--strict").stderr
    assert listed(node, "scan.timeout_ms") == ("10m", "default")


def test_apply_does_not_pass_while_the_files_override_it(cluster, node, tmp_path):
    def restart(environment):
        for voter in cluster.nodes[:2]:
            voter.environment.pop("ARGOSY__AUTH__TOKEN_LIFETIME_MS", None)
            voter.environment |= environment
            voter.restart()
        cluster.wait_ready()

    file = tmp_path / "settings.toml"
    file.write_text('[[setting]]\nkey = "auth.token_lifetime_ms"\nvalue = "10min"\n')
    admin(node, "apply", "-f", file)
    restart({"ARGOSY__AUTH__TOKEN_LIFETIME_MS": "20min"})
    wait_for(lambda: listed(node, "auth.token_lifetime_ms") == ("20m", "files"), "the files agree", 10)
    assert "gives another value" in attempt(node, "apply", "-f", file).stderr
    restart({})
    wait_for(lambda: listed(node, "auth.token_lifetime_ms") == ("10m", "command"), "the lines are gone", 10)


def test_a_node_that_differs_is_named_and_blocks_a_command(cluster, node):
    other = cluster.nodes[1]
    other.environment["ARGOSY__GC__GRACE_MS"] = "1"
    other.restart()
    cluster.wait_ready()
    wait_for(lambda: admin(node, "config", "list", "gc.grace_ms")[0]["differing"], "the node has reported", 10)
    assert listed(other, "gc.grace_ms") == ("1d", "default")
    assert "gc.grace_ms in the configuration of node 2 differs" in " ".join(admin(node, "health")["warnings"])
    assert [samples(one)["argosy_settings_differing"] for one in cluster.nodes] == [0, 1, 0]
    assert "node 2 gives another value" in attempt(node, "config", "set", "gc.grace_ms=2d").stderr

    del other.environment["ARGOSY__GC__GRACE_MS"]
    other.restart()
    cluster.wait_ready()
    wait_for(lambda: "gc.grace_ms" not in str(admin(node, "health")), "the warning ends", 10)
    assert [samples(one)["argosy_settings_differing"] for one in cluster.nodes] == [0, 0, 0]
