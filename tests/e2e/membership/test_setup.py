"""`argosy init`, `argosy join` and the cluster's CA."""

import shutil
import time

import pytest

from harness import pki
from harness.cluster import binary, wait_for
from harness.probes import readyz
from harness.shell import run


def files(node):
    return {path: path.read_bytes() for path in node.directory.rglob("*") if path.is_file()}


def test_a_node_joins_before_the_first_has_started(fleet):
    first, second = fleet.init(), fleet.machine()
    assert "keeps trying" in second.set_up("join", "-", "--zone=b", stdin=f"\ufeff{fleet.token}\r\n")
    run(binary(), "config", "check", "--config", second.config)
    second.start()
    second.wait_answers()
    assert (readyz(second), second.stop()) == (503, 0)
    second.start()
    first.start()
    second.wait_ready()
    assert [fleet.anonymous(node) for node in (first, second)] == [401, 401]
    assert fleet.push(first)
    assert fleet.pull_all(second)
    second.says("join a third", "health")
    assert "anonymous access" not in second.log.read_text()
    # The status is that of autopilot's last round.
    wait_for(lambda: [n["zone"] for n in second.admin("autopilot", "status")["nodes"]] == ["", "b"], "the zones", 10)


def test_health_compares_tls_hosts_without_each_nodes_own_address(fleet):
    first, second = fleet.init(), fleet.machine()
    first.start()
    second.grpc = second.listen = second.grpc.replace("127.0.0.1", "127.0.0.2")
    second.set_up("join", fleet.token)
    second.start()
    second.wait_ready()
    assert "tls.hosts" not in str(wait_for(lambda: second.admin("health"), "the cluster is healthy", 20))
    second.stop()
    second.config.write_text(second.config.read_text().replace("Registry.Test", "other.test"))
    second.start()
    first.says("tls.hosts differs: node 2 has [other.test]", "health")


def test_nothing_is_overwritten(fleet):
    first = fleet.init()
    for _ in ("with its configuration", "with only its data"):
        before = files(first)
        for words in (["init", "--host=a.test"], ["join", fleet.token]):
            assert "already exists" in first.set_up(*words, check=False).stderr
        assert files(first) == before
        for path in first.directory.glob("config.*"):
            path.unlink()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("init --host https://a.test", "write --host a.test"),
        ("init --host a.test:443", "add --http :443"),
        ("init --host a.test --load-balancer lb.test", "IP address"),
        ("init --host a.test --zone Upper", "lower-case"),
        ("init --host a.test --region Upper", "--region: "),
        ("init --host a.test --tls-cert missing --tls-key missing", "No such file"),
        ("init --host 10.0.0.300", "not an address"),
        ("init --host a.test --acme nobody --acme-directory https://127.0.0.1:1", "email"),
        ("join argosy-join-v2-AAAA", "truncated"),
    ],
)
def test_bad_flags_leave_nothing(fleet, words, message):
    node = fleet.machine()
    done = node.set_up(*words.split(), check=False)
    assert done.returncode != 0
    assert message in done.stderr
    assert not files(node)


def test_tokens_end_and_the_ca_outlasts_the_secret(fleet):
    first, late = fleet.init(), fleet.machine()
    first.start()
    first.wait_ready()
    short = first.admin("member", "token", "--valid=1")["token"]
    time.sleep(1)
    assert "expired" in late.set_up("join", short, check=False).stderr
    first.admin("certs", "rotate")
    assert late.set_up("join", fleet.token, check=False).returncode == 1
    assert not files(late)

    fleet.token = first.admin("member", "token")["token"]
    edge = fleet.join("--edge")
    assert fleet.anonymous(edge) == 401
    assert edge.admin("certs", "ca")["certificate"] == fleet.ca.read_text()
    renewed = edge.admin("certs", "ca", "--rotate")["certificate"]
    assert renewed != fleet.ca.read_text()
    fleet.ca.write_text(renewed)
    wait_for(lambda: fleet.anonymous(first) == fleet.anonymous(edge) == 401, "both serve the new CA", 10)


def test_a_cluster_with_a_wildcard_certificate_knows_its_name(fleet, tmp_path):
    server = pki.issue(tmp_path, "server", pki.issue(tmp_path, "ca"), ("*.corp.test",))
    node = fleet.machine()
    node.set_up("init", "--host", "registry.corp.test", "--tls-cert", server.file, "--tls-key", server.key_file)
    node.start()
    node.wait_ready()
    line = f"registry.corp.test:{node.host.rpartition(':')[2]}/shop/web:v1"
    node.admin("imageset", "apply", "deployed", "-f", "-", "--add-upstreams", stdin=line)
    assert node.admin("upstream", "list") == []
    assert "http.external_url" not in str(node.admin("health"))

    # Version 0.5.0 did not record the name.
    node.kill()
    settings = node.config.read_text().splitlines()
    node.config.write_text("\n".join(line for line in settings if not line.startswith("hosts")))
    node.start()
    node.says("set http.external_url", "health")


def test_given_files_and_a_node_that_the_leader_cannot_reach(fleet, tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server = pki.issue(tmp_path, "server", ca, ("registry.test",))
    shutil.copy(ca.file, fleet.ca)
    other = ["init", "--host=other.test", "--tls-cert", server.file, "--tls-key", server.key_file]
    assert "not valid for other.test" in fleet.machine().set_up(*other, check=False).stderr
    first, hidden = fleet.init("--tls-cert", server.file, "--tls-key", server.key_file), fleet.machine()
    first.start()
    assert fleet.anonymous(fleet.join()) == 401
    hidden.set_up("join", fleet.token, "--advertise", fleet.machine().grpc)
    hidden.start()
    hidden.says("check grpc.advertise", "health")
    assert fleet.anonymous(hidden, "/v2/_catalog") == 503
