"""Clients behind a TCP balancer keep their own addresses."""

import pytest

from harness import pki
from harness.cluster import Cluster, wait_for
from harness.daemons import round_robin
from harness.logins import PASSWORD, add_user
from harness.ports import free_ports
from harness.probes import admin
from harness.shell import run


@pytest.mark.parametrize("version", ["send-proxy", "send-proxy-v2"])
def test_one_clients_failed_logins_do_not_throttle_another(version, tmp_path, monkeypatch):
    def login(source, password, *more, host=None):
        curl = ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", "--cacert", ca.file, "--interface", source]
        url = f"https://{host or f'127.0.0.1:{port}'}/v2/"
        return int(run(*curl, *more, "--user", f"ann:{password}", url, check=False).stdout)

    monkeypatch.setenv("ARGOSY__HTTP__PROXY_PROTOCOL", "true")
    monkeypatch.setenv("ARGOSY__HTTP__TRUSTED_PROXIES", "127.0.0.1")
    ca, (port,) = pki.issue(tmp_path, "ca"), free_ports(1)
    server = pki.issue(tmp_path, "server", ca, ("127.0.0.1",))
    with Cluster(1, f'[tls]\ncertificate_file = "{server.file}"\nkey_file = "{server.key_file}"') as cluster:
        (node,) = cluster.nodes
        add_user(node, "ann")
        admin(node, "auth", "enable")
        with round_robin(tmp_path, ("127.0.0.1", port), [f"{node.host} {version}"]):
            guesses = iter(range(10**6))
            wait_for(lambda: login("127.0.0.2", next(guesses)) == 429, "the guesser is throttled", 20)
            assert login("127.0.0.3", "wrong") == 401
            assert login("127.0.0.3", PASSWORD) == 200
        assert login("127.0.0.1", PASSWORD, "--haproxy-protocol", host=node.host) == 200
        assert login("127.0.0.4", PASSWORD, "--haproxy-protocol", host=node.host) == 0
