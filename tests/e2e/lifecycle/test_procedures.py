"""Steps of the walk that once lost data or served the wrong image, and the tools for the day after."""

import contextlib
import json
import shutil
import tarfile

import pytest

from harness.cluster import binary, wait_for
from harness.daemons import daemon
from harness.ports import free_ports
from harness.probes import readyz
from harness.shell import run
from harness.walk import Walk


def take(fleet, steps):
    walk = Walk(fleet, 1)
    for name in steps.split():
        walk.take_step(getattr(walk, name))
    return walk


def test_an_edge_is_fenced_by_its_clusters_successor(fleet):
    walk = take(fleet, "push join_edge back_up push restore_in_place skew")
    assert walk.nodes[0].admin("check")


@pytest.mark.full
def test_all_addresses_change(fleet):
    walk = take(fleet, "push join join join_edge readdress_all push recover")
    assert {member["grpc_address"] for member in walk.admin("member", "list")} == {n.grpc for n in walk.machines}


@pytest.mark.parametrize("lost", [pytest.param("spare", marks=pytest.mark.full), "voter"])
def test_either_of_two_machines_can_be_lost(fleet, lost):
    walk = take(fleet, "push push push join")
    voter, spare = walk.nodes
    assert [walk.admin("status")[key] for key in ("copies", "write_copies")] == [2, 1]
    if lost == "spare":
        walk.contents.push(spare, "last")
        spare.kill()
        survivor = voter
    else:
        voter.kill()
        spare.says("--without 1", "recover")
        spare.stop()
        assert "--force" in spare.argosy("recover", "--without=1")
        spare.start()
        spare.wait_ready()
        survivor = spare
        walk.start(voter)
        walk.expect_fence(voter)
    wait_for(lambda: walk.contents.push(survivor, "after"), "a push", 10)
    assert not walk.contents.failures(survivor)


@contextlib.contextmanager
def laptop(directory, node):
    """Runs clusterctl in a network of its own, in which one port is forwarded to `node`."""
    (port,) = free_ports(1)
    namespace, config = f"argosy-laptop-{port}", directory / "tunnel.cfg"
    binds = f"bind 127.0.0.1:{port}\n bind 127.0.0.1:{port} namespace {namespace}"
    timeouts = "".join(f" timeout {side} 60s\n" for side in ("connect", "client", "server"))
    config.write_text(f"listen tunnel\n mode tcp\n{timeouts} {binds}\n server node {node.grpc}\n")
    secret = shutil.copy(node.config.with_suffix(".secret"), directory / "laptop.secret")
    access = ["--secret-file", secret, "--endpoints", f"127.0.0.1:{port}"]
    run("ip", "netns", "add", namespace)
    try:
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        with daemon(directory / "tunnel.log", ("127.0.0.1", port), "haproxy", "-db", "-f", config):
            yield lambda *words: run("ip", "netns", "exec", namespace, binary("clusterctl"), *access, *words)
    finally:
        run("ip", "netns", "delete", namespace)


def test_commands_work_through_one_port_and_a_bundle_needs_no_quorum(fleet, tmp_path):
    first = fleet.init()
    first.start()
    first.wait_ready()
    second = fleet.join()
    first.admin("autopilot", "disable")
    first.admin("member", "promote", "2")
    wait_for(lambda: fleet.push(second), "a push", 10)
    with laptop(tmp_path, second) as clusterctl:
        assert [node["reachable"] for node in json.loads(clusterctl("--output=json", "status"))["nodes"]] == [True] * 2
        assert json.loads(clusterctl("--output=json", "scrub", "start"))["scrubbing"] == [1, 2]
        for words in (["check"], ["backup", "create", "--to", tmp_path / "store"], ["certs", "rotate"]):
            clusterctl(*words)
        bundle = clusterctl("--output=json", "debug", "bundle", "--out", tmp_path / "all.tar.gz")
        assert json.loads(bundle)["missing"] == []

    second.kill()
    wait_for(lambda: readyz(first) == 503, "the quorum is lost", 10)
    assert first.attempt("debug", "bundle", "--out", tmp_path / "all.tar.gz").returncode == 1
    first.admin("debug", "bundle", "--out", tmp_path / "one.tar.gz")
    with tarfile.open(tmp_path / "one.tar.gz") as bundle:
        files = {one.name.split("/", 1)[1]: bundle.extractfile(one).read().decode() for one in bundle}
    assert "no quorum" in files["health.json"]
    assert "argosy_consensus_has_quorum 0" in files["node-1/metrics.txt"]
    assert "WARN" in files["node-1/warnings.log"]
    assert "node 2" in files["missing.txt"]
    secret = first.config.with_suffix(".secret").read_text().split()[-1]
    assert not [name for name, text in files.items() if secret in text or fleet.password in text]


def test_a_bundle_has_no_secret_and_comes_from_a_fenced_node_too(fleet, tmp_path, monkeypatch):
    def bundle(node, name):
        node.admin("debug", "bundle", "--out", tmp_path / name)
        with tarfile.open(tmp_path / name) as archive:
            return {one.name.split("/", 1)[1]: archive.extractfile(one).read().decode() for one in archive}

    node = fleet.init()
    node.config.write_text(node.config.read_text() + '[scan]\ntrivy = "true"\narguments = ["--token", "PLANTED"]\n')
    node.start()
    node.wait_ready()
    given = {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "PLANTED", "ENDPOINT_URL": "http://user:PLANTED@127.0.0.1:1"}
    for name, value in given.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    failed = node.attempt("backup", "schedule", "set", "--to", "s3://backups/a", "--store-credentials")
    assert "(hidden)@127.0.0.1:1" in failed.stderr
    node.admin("webhook", "add", "chat", "http://127.0.0.1:1/PLANTED?key=PLANTED")
    fleet.push(node)
    files = bundle(node, "running.tar.gz")
    assert "backup" in files["node-1/warnings.log"]
    assert json.loads(files["health.json"])["jobs"]
    assert not [name for name, text in files.items() if "PLANTED" in text]

    node.stop()
    (node.directory / "data/fenced").write_text("a test\n")
    node.start()
    node.says("fenced: a test", "status")
    files = bundle(node, "fenced.tar.gz")
    assert "fenced: a test" in files["missing.txt"]
    assert [name for name, text in files.items() if "this node is fenced" in text and name.endswith("warnings.log")]


def test_a_node_with_another_secret_is_named_as_such(fleet):
    first = fleet.init()
    first.start()
    first.wait_ready()
    second = fleet.join()
    kept = first.admin("certs", "rotate")["old_secret_file"]
    second.stop()
    with open(kept) as old:
        second.config.with_suffix(".secret").write_text(old.read())
    second.start()
    for command in ("health", "status"):
        first.says("node 2 does not take part: the peer belongs to another cluster, or has a different secret", command)
    second.says("has a different secret or CA", "health")
