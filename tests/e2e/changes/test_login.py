"""`clusterctl login`, and a pipeline with a robot's token."""

import json
import stat
import subprocess
from pathlib import Path

from harness import pki
from harness.cluster import Cluster, binary, wait_for
from harness.logins import PASSWORD, add_user, caller, remote, set_password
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
    assert "ends with a space" in log_in(node.url, name, f"{PASSWORD} ").stderr
    assert log_in(node.url, name).returncode == 0
    first = stored_token()
    assert (stat.S_IMODE(STORE.stat().st_mode), "battery" in STORE.read_text()) == (0o600, False)
    assert who() == f"user:{name}"
    assert (who(node.url, ""), who(None, "")) == (None, None)
    assert remote(None, None, "robot", "add", f"{name}.ci").returncode == 0
    assert admin(node, "audit", "list", "--limit", "1")[0]["principal"] == f"user:{name}"
    assert remote(None, None, "retention", "run").returncode == 0
    assert remote(node.url, None, "--endpoints", node.grpc, "whoami").returncode == 2
    assert "operator" in remote(None, None, "member", "token").stderr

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


def test_a_self_signed_certificate_is_trusted_through_the_system(tmp_path):
    def self_signed(name):
        key, file = tmp_path / f"{name}.key", tmp_path / f"{name}.crt"
        subject = ["-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1"]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", file, *subject)
        return key, file

    (key, file), (_, other) = self_signed("own"), self_signed("other")
    with Cluster(1, f'[tls]\ncertificate_file = "{file}"\nkey_file = "{key}"\n') as cluster:
        (node,) = cluster.nodes
        refused = log_in(node.host, "ann", PASSWORD, "--ca-file", other).stderr
        assert "self-signed" in refused
        assert "does not hold the server's CA" in refused
        run(binary("clusterctl"), "login", node.host, SSL_CERT_FILE=str(file))


def test_a_login_that_waits_for_its_password_keeps_one_that_came_meanwhile(node, root):
    other = node.url.replace("127.0.0.1", "localhost")
    command = [binary("clusterctl"), "login", node.url, "--password-stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as slow:
        wait_for(STORE.exists, "the first login has read the file", 30)
        assert remote(None, None, "login", other, "--password-stdin", stdin=root).returncode == 0
        slow.communicate(root, 60)
    assert set(json.loads(STORE.read_text())["servers"]) == {node.url, other}


def test_a_call_whose_type_envoy_has_renamed_is_served(node, root):
    headers = {"Content-Type": "application/grpc", "TE": "trailers"}
    path = "/api/grpc/argosy.admin.v1.Access/WhoAmI"
    reply = caller(f"Bearer {root}", node).request("POST", path, headers, bytes(5))
    assert (reply.status, reply.header("Content-Type")) == (200, "application/grpc-web+proto")
    assert b"user:root" in reply.body
