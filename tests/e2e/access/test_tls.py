"""TLS from files and from a real ACME server (pebble), with curl as the client."""

import contextlib
import json
import signal
import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness import pki
from harness.cluster import Cluster, binary, wait_for
from harness.daemons import daemon, round_robin
from harness.ports import free_ports
from harness.probes import admin
from harness.registry import expect
from harness.shell import run
from sick import roles

NAME = "registry.test"


def port_of(node):
    return int(node.host.split(":")[1])


def curl(node, ca, path, *flags):
    """The HTTP version and status."""
    port = port_of(node)
    target = ["--cacert", ca, "--resolve", f"{NAME}:{port}:127.0.0.1", f"https://{NAME}:{port}{path}"]
    return run("curl", "-so", "/dev/null", "-w", "%{http_version} %{http_code}", *flags, *target, check=False).stdout


def served(node):
    return ssl.get_server_certificate(("127.0.0.1", port_of(node)))


def test_health_warns_of_a_certificate_file_until_it_is_renewed(tmp_path):
    ca = pki.issue(tmp_path, "ca")
    with Cluster(1, pki.tls_settings(pki.issue(tmp_path, "server", ca, (NAME,), age_hours=365 * 24))) as cluster:

        def warns():
            return any("tls.certificate_file" in line for line in admin(cluster.nodes[0], "health")["warnings"])

        assert warns()
        # This one expires in a day too, but it is short-lived, so a tool will renew it in time.
        pki.issue(tmp_path, "server", ca, (NAME,))
        wait_for(lambda: not warns(), "the warning ends", 30)


def test_a_certificate_is_replaced_without_a_restart(tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server, renewed = (pki.issue(tmp_path, name, ca, (NAME,)) for name in ("server", "renewed"))
    first = server.file.read_text()
    server.file.write_text(first + ca.file.read_text(), encoding="utf-8-sig", newline="\r\n")
    with Cluster(1, pki.tls_settings(server) + "[limits]\nheader_timeout_ms = 2000\n") as cluster:
        (node,) = cluster.nodes
        assert [curl(node, ca.file, "/v2/", *flags) for flags in [(), ("--http1.1",)]] == ["2 200", "1.1 200"]
        assert b"HTTPS" in expect(node.registry().request("GET", "/v2/"), 400).body
        with socket.create_connection(("127.0.0.1", port_of(node)), timeout=120) as stalled:
            stalled.send(b"\x16")
            server.file.write_text(renewed.file.read_text())
            wait_for(lambda: "key does not match" in node.log.read_text(), "a complaint", 10)
            assert served(node) == first
            refused = run(binary(), "config", "check", "--config", node.directory / "config.toml", check=False)
            assert refused.returncode != 0
            assert "key does not match" in refused.stderr
            server.key_file.write_text(renewed.key_file.read_text())
            wait_for(lambda: served(node) == renewed.file.read_text(), "the new certificate", 10)
            assert stalled.recv(1) == b""
        node.process.send_signal(signal.SIGHUP)
        wait_for(lambda: node.log.read_text().count("reloaded the TLS files") == 2, "a reload after SIGHUP", 10)
        page = run("curl", "-sk", f"https://{node.host}/metrics")
        assert f"expiry_timestamp_seconds {int(renewed.certificate.not_valid_after_utc.timestamp())}" in page


@pytest.mark.parametrize(
    ("setting", "without", "signed"),
    [
        ("", "2 401", "2 401"),
        ("client_certificate_login", "2 401", "2 404"),
        ("client_certificate_required", "0 000", "2 401"),
    ],
)
def test_client_certificates(tmp_path, setting, without, signed):
    ca, stranger = pki.issue(tmp_path, "ca"), pki.issue(tmp_path, "stranger")
    settings = pki.tls_settings(pki.issue(tmp_path, "server", ca, (NAME,))) + f'client_ca_file = "{ca.file}"\n'
    with Cluster(1, settings + (setting and f"{setting} = true\n")) as cluster:
        (node,) = cluster.nodes
        admin(node, "grant", "add", "user:ann", "pull", "*")
        admin(node, "auth", "enable")
        assert curl(node, ca.file, "/v2/a/tags/list") == without
        for issuer, expected in [(ca, signed), (stranger, "0 000")]:
            ann = pki.issue(tmp_path, "Ann", issuer)
            assert curl(node, ca.file, "/v2/a/tags/list", "--cert", ann.file, "--key", ann.key_file) == expected
        wait_for(lambda: "refused a client certificate" in node.log.read_text(), "the cause is logged", 10)
        ann = pki.issue(tmp_path, "Ann", ca)
        (tmp_path / "frame").write_bytes(bytes(5))
        login = ["--cert", ann.file, "--key", ann.key_file, "--data-binary", f"@{tmp_path}/frame"]
        login += ["-H", "Content-Type: application/grpc-web+proto", "-D", f"{tmp_path}/head"]
        curl(node, ca.file, "/api/grpc/argosy.admin.v1.Access/Login", *login)
        assert ("grpc-status: 7" if "login" in setting else " 401") in (tmp_path / "head").read_text()


@contextlib.contextmanager
def pebble(directory, ca, port, challenge_port, seconds):
    """Yields the root of its certificates. Every name resolves to loopback."""
    server = pki.issue(directory, "pebble", ca, ("localhost", "ca.test"))
    management, dns, dns_management = free_ports(3)
    config = {
        "listenAddress": f"127.0.0.1:{port}",
        "managementListenAddress": f"127.0.0.1:{management}",
        "certificate": str(server.file),
        "privateKey": str(server.key_file),
        "httpPort": challenge_port,
        "tlsPort": challenge_port,
        "certificateValidityPeriod": seconds,
    }
    (directory / "pebble.json").write_text(json.dumps({"pebble": config}))
    resolver = ["pebble-challtestsrv", f"-dns01=127.0.0.1:{dns}", f"-management=127.0.0.1:{dns_management}"]
    resolver += ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    command = ["pebble", "-config", directory / "pebble.json", f"-dnsserver=127.0.0.1:{dns}"]
    quick = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
    with (
        daemon(directory / "dns.log", ("127.0.0.1", dns), *resolver),
        daemon(directory / "pebble.log", ("127.0.0.1", port), *command, **quick),
    ):
        root = directory / "root.pem"
        wait_for(
            lambda: not run("curl", "-sfo", root, "--cacert", ca.file, f"https://localhost:{management}/roots/0"),
            "root",
            10,
        )
        yield root


@contextlib.contextmanager
def ordered(directory, challenge, seconds=86400):
    """Three nodes with a certificate. The CA reaches them in turn."""
    ca, (port, public) = pki.issue(directory, "ca"), free_ports(2)
    settings = (
        f'[acme]\ndomains = "{NAME}, other.test"\naccept_terms = true\nemail = "ops@example.com"\n'
        f'directory_url = "https://localhost:{port}/dir"\nca_file = "{ca.file}"\nchallenge = "{challenge}"\n'
    )
    with (
        pebble(directory, ca, port, public, seconds) as root,
        Cluster(settings=settings, start=False) as cluster,
        round_robin(directory, ("127.0.0.1", public), [node.host for node in cluster.nodes]),
    ):
        cluster.start()
        wait_for(lambda: all(curl(node, root, "/v2/") == "2 200" for node in cluster.nodes), "a certificate", 60)
        yield cluster


@pytest.mark.parametrize("challenge", ["tls-alpn-01", "http-01"])
def test_one_acme_order_serves_the_cluster(stable_leader, tmp_path, challenge):
    with ordered(tmp_path, challenge) as cluster:
        _, (node, _) = roles(cluster)
        (certificate,) = {served(one) for one in cluster.nodes}
        node.kill()
        # Only the leader's domains are ordered; meanwhile a follower serves what there is.
        node.environment["ARGOSY__ACME__DOMAINS"] = f"{NAME},new.test"
        node.start()
        wait_for(lambda: served(node) == certificate, "the stored certificate", 20)
        assert (tmp_path / "pebble.log").read_text().count("Issued certificate") == 1
        assert not any(b"PRIVATE KEY" in path.read_bytes() for path in (node.directory / "data").rglob("*.log"))


@pytest.mark.full
def test_the_next_leader_renews(tmp_path):
    with ordered(tmp_path, "tls-alpn-01", seconds=30) as cluster:
        first = served(cluster.nodes[0])
        admin(cluster.nodes[0], "leader", "transfer")
        wait_for(lambda: all(served(node) != first for node in cluster.nodes), "a renewal", 60)


@contextlib.contextmanager
def serving(handler, identity=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if identity:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(identity.file, identity.key_file)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.mark.full
def test_acme_uses_the_proxy_follows_renewal_information_and_registers_again(tmp_path):
    """Debian's pebble has no renewal information, so a server in front of its directory adds that."""
    ca, (port,), tunnels = pki.issue(tmp_path, "ca"), free_ports(1), []

    class Proxy(BaseHTTPRequestHandler):
        def do_CONNECT(self):
            def copy(source, sink):
                with contextlib.suppress(OSError):
                    while data := source.recv(65536):
                        sink.sendall(data)

            tunnels.append(int(self.path.rpartition(":")[2]))
            with socket.create_connection(("127.0.0.1", tunnels[-1])) as far:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                threading.Thread(target=copy, args=(far, self.connection), daemon=True).start()
                copy(self.connection, far)

    class Directory(BaseHTTPRequestHandler):
        def do_GET(self):
            page = {"suggestedWindow": {"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"}}
            if self.path == "/dir":
                # Loopback names are never proxied.
                listed = run("curl", "-s", "--cacert", ca.file, f"https://localhost:{port}/dir")
                page = json.loads(listed.replace("//localhost:", "//ca.test:"))
                page["renewalInfo"] = f"https://{self.headers['Host']}/renewal"
            body = json.dumps(page)
            self.wfile.write(
                f"HTTP/1.0 200 OK\r\nRetry-After: 60\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
            )

    with serving(Proxy) as proxy, serving(Directory, pki.issue(tmp_path, "front", ca, ("ca.test",))) as front:
        settings = f'[acme]\ndomains = "{NAME}"\naccept_terms = true\nca_file = "{ca.file}"\n'
        with Cluster(1, f'{settings}directory_url = "https://ca.test:{front}/dir"\n', start=False) as cluster:
            (node,) = cluster.nodes
            node.environment = {"HTTPS_PROXY": f"http://127.0.0.1:{proxy}", "NO_PROXY": "", "no_proxy": ""}
            # The second CA knows no account, and the first certificate is due only by the renewal information.
            for _ in range(2):
                with pebble(tmp_path, ca, port, port_of(node), 86400) as root:
                    cluster.start()
                    wait_for(lambda: curl(node, root, "/v2/") == "2 200", "a certificate of this CA", 60)
                    node.stop()
    assert set(tunnels) == {front, port}
