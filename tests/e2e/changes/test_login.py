"""`clusterctl login`, and a pipeline with a robot's token."""

import json
import stat
from pathlib import Path

from harness import pki
from harness.cluster import Cluster, binary
from harness.logins import PASSWORD, add_user, remote, set_password
from harness.probes import admin, wait_for_level
from harness.shell import run

STORE = Path("config/clusterctl/logins.json")


def log_in(url, user, password=PASSWORD, *flags):
    return remote(None, None, "login", url, "--username", user, "--password-stdin", *flags, stdin=f"{password}\r\n")


def stored_token():
    (login,) = json.loads(STORE.read_text())["servers"].values()
    return login["token"]


def who(url=None, token=None):
    done = remote(url, token, "-o", "json", "whoami")
    return json.loads(done.stdout)["principal"] if done.returncode == 0 else None


def test_a_login_stores_a_token_that_ends_with_it(node, name):
    add_user(node, name, "owner", f"{name}/*")
    assert "is wrong" in log_in(node.url, name, "wrong").stderr
    assert log_in(node.url, name).returncode == 0
    first = stored_token()
    assert (stat.S_IMODE(STORE.stat().st_mode), "battery" in STORE.read_text()) == (0o600, False)
    assert who() == f"user:{name}"
    assert (who(node.url, ""), who(None, "")) == (None, None)
    assert remote(None, None, "robot", "add", f"{name}.ci").returncode == 0
    assert admin(node, "audit", "list", "--limit", "1")[0]["principal"] == f"user:{name}"
    assert remote(None, None, "retention", "run").returncode == 0
    assert remote(node.url, None, "--endpoints", node.grpc, "whoami").returncode == 2
    assert "operator" in remote(None, None, "member", "list").stderr

    # An operator's credentials come first, unless the server is named.
    command = [binary("clusterctl"), "--endpoints", node.grpc, "whoami"]
    assert name not in run(*command)
    assert name in run(binary("clusterctl"), "--server", node.url, "whoami")

    log_in(node.url, name)
    second = stored_token()
    assert (who(node.url, first), who()) == (None, f"user:{name}")
    assert remote(None, None, "logout").returncode == 0
    assert (who(node.url, second), second in STORE.read_text()) == (None, False)
    log_in(node.url, name)
    admin(node, "user", "disable", name)
    assert "has not revoked it" in remote(None, None, "logout").stdout
    admin(node, "user", "enable", name)
    log_in(node.url, name)
    set_password(node, "passwd", name, "another long password")
    assert who() is None


def test_a_given_token_keeps_its_limits_and_outlives_the_logout(node, name):
    token = admin(node, "token", "create", "root", "--role", "pull", "--repos", f"{name}/*")["token"]
    assert remote(None, None, "login", node.url, "--password-stdin", stdin=token).returncode == 0
    assert stored_token() == token
    assert remote(None, None, "user", "list").returncode != 0
    assert "stays valid" in remote(None, None, "logout").stdout
    assert who(node.url, token) == "user:root"


def test_an_htpasswd_user_gets_a_session_over_tls_with_a_private_ca(tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server = pki.issue(tmp_path, "server", ca, ("127.0.0.1",))
    Path("htpasswd").write_text(run("htpasswd", "-Bbn", "ann", PASSWORD))
    with Cluster(1, f'{pki.tls_settings(server)}[auth]\nhtpasswd_file = "{tmp_path}/htpasswd"\n') as cluster:
        node = cluster.nodes[0]
        wait_for_level(node, 5)
        assert "--ca-file" in log_in(node.host, "ann").stderr
        assert log_in(node.host, "ann", PASSWORD, "--ca-file", ca.file).returncode == 0
        assert (who(), admin(node, "token", "list")) == ("user:ann", [])
        saved = STORE.read_text()
        assert remote(None, None, "logout").returncode == 0
        STORE.write_text(saved)
        assert who() is None
