"""Nodes that their cluster has replaced or forgotten stop serving, and `health` names what it sees."""

import json
import shutil

import pytest

from harness.cluster import wait_for
from harness.probes import readyz


def fenced(nodes):
    return [node for node in nodes if (node.directory / "data/fenced").exists()]


def is_fenced(node, reason):
    response = node.registry().request("GET", "/readyz?for=pull")
    assert (response.status, reason in response.body.decode()) == (503, True), response.body
    return fenced([node])


@pytest.mark.full
def test_two_old_voters_that_return_after_a_recovery_fence_themselves(fleet):
    survivor, *old = fleet.three()
    wait_for(lambda: fleet.push(survivor), "a push", 10)
    for node in fleet.nodes:
        node.kill()
    survivor.argosy("recover", "--without=2,3")
    for node in old:
        node.start()
    for node in old:
        node.wait_ready()
    survivor.start()
    for node in old:
        wait_for(lambda node=node: is_fenced(node, "recovered as cluster"), f"node {node.id} is fenced", 30)
    survivor.wait_ready()
    wait_for(lambda: fleet.pull_all(survivor), "the image", 10)


@pytest.mark.parametrize("is_id_reused", [False, True])
def test_an_edge_that_its_reverted_cluster_does_not_know_fences_itself(fleet, is_id_reused):
    first = fleet.init()
    first.start()
    first.wait_ready()
    data, saved = first.directory / "data", first.directory / "saved"
    first.pause()
    # Like a block-level snapshot, a directory without PLACE is not seen as a copy.
    shutil.copytree(data, saved, ignore=shutil.ignore_patterns("PLACE"))
    first.resume()
    edge = fleet.join("--edge")
    first.wipe()
    saved.rename(data)
    if is_id_reused:
        edge.kill()
    first.start()
    if is_id_reused:
        first.wait_ready()
        fleet.join("--edge")
        edge.start()
    wait_for(lambda: is_fenced(edge, "does not know it"), "the edge is fenced", 30)
    first.says(f"the machine at {edge.grpc} claims to be node 2", "health")

    edge.wipe()
    edge.start()
    edge.wait_ready()
    assert "claims to be" not in str(json.loads(first.attempt("--output=json", "health").stdout))


def test_health_names_a_volume_that_is_not_mounted(fleet):
    first = fleet.init()
    first.start()
    first.wait_ready()
    second = fleet.join()
    peers, data = second.config.with_suffix(".peers"), second.directory / "data"
    second.stop()
    data.rename(second.directory / "unmounted")
    data.mkdir(0o700)
    lines = [line for line in peers.read_text().splitlines() if not line.startswith("# volume:")]
    peers.write_text("\n".join([*lines, f"# volume: {data}\n"]))
    second.start()
    first.says(
        "node 2 does not take part: this node is empty and waits to join: this node's data volume is not mounted",
        "health",
    )
    assert readyz(second) == 503


@pytest.mark.full
def test_of_two_recoveries_exactly_one_stays(fleet):
    *both, _ = fleet.three()
    for node in fleet.nodes:
        node.kill()
    for node, without in zip(both, ("2,3", "1,3"), strict=True):
        node.argosy("recover", f"--without={without}")
        node.start()
    wait_for(lambda: sorted(map(readyz, both)) == [200, 503] and len(fenced(both)) == 1, "one of them is fenced", 30)


@pytest.mark.full
def test_two_recoveries_that_have_removed_each_other_both_fail_health(fleet):
    first, second, _ = fleet.three()
    for node in fleet.nodes:
        node.kill()
    for node, without in ((first, "2,3"), (second, "1,3")):
        node.argosy("recover", f"--without={without}")
        node.start()
        node.wait_ready()
        for old in without.split(","):
            node.admin("member", "remove", old, "--force")
        node.kill()
    first.start()
    second.start()
    for node, rival in ((first, second), (second, first)):
        node.says(f"the address of node {rival.id} is used by cluster", "health")
        assert node.attempt("health").returncode == 1
    second.kill()
    first.says("the cluster is healthy", "health")

    # A member that is unreachable must not hide the rival.
    first.admin("autopilot", "disable")
    spare = fleet.join()
    spare.kill()
    wait_for(lambda: f"node {spare.id}" in first.attempt("health").stdout, "the spare is missed", 30)
    second.start()
    first.says(f"the address of node {second.id} is used by cluster", "health")


@pytest.mark.full
def test_a_drill_at_a_members_address_fences_nothing_when_the_quorum_is_lost(fleet, tmp_path):
    first, second, drill = fleet.three()
    first.admin("autopilot", "disable")
    backup = first.admin("backup", "create", "--to", tmp_path / "store")["id"]
    drill.wipe()
    drill.config.write_text(drill.config.read_text().replace("enroll = true", "wait_for_init = true"))
    drill.environment = {"ARGOSY__NODE__ID": "9"}
    drill.start()
    drill.wait_answers()
    drill.admin("backup", "restore", backup, "--from", tmp_path / "store")
    for node in (first, second):
        wait_for(lambda node=node: "found a rival cluster" in node.log.read_text(), "the drill is seen", 20)
    first.says("the address of node 3 is used by cluster", "health")
    second.kill()
    first.says("a node of another cluster is at the address of node 3", "health")
    second.start()
    first.wait_ready()
    assert not fenced([first, second])
