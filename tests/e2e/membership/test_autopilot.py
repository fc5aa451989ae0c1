"""Autopilot on real nodes. The planner's choices are tested beside it."""

import re
import shutil

import pytest

from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, attempt, readyz
from harness.shell import run


@pytest.mark.full
def test_a_wiped_disk_and_a_dead_voter_that_returns(fleet):
    first, second, third = fleet.three()
    fleet.push(first)
    first.admin("autopilot", "disable")
    first.wipe()
    first.start()
    second.wait_members({1, 2, 3}, (4,))
    second.says(
        "this node replaces a former node at the same address, which has not been removed from the voters yet", "health"
    )
    assert [readyz(first), readyz(first, "?for=pull")] == [503, 503]
    second.admin("autopilot", "enable")
    second.wait_members({2, 3, 4})

    third.kill()
    second.says("no stable spare", "health")
    spare = fleet.join()
    second.wait_members({2, 4, 5})
    third.start()
    second.wait_members({2, 4, 5}, (6,))
    wait_for(lambda: spare.admin("health"), "the cluster is healthy", 20)
    assert fleet.pull_all(third)
    for text in ("node 1 is", "remove node 3; node 3 is dead", "rebalance blobs onto node 6"):
        spare.says(text, "audit", "list", "--principal=autopilot")


def test_a_removal_waits_for_the_vote_to_move_only_if_there_is_a_spare(fleet):
    first, second, _ = fleet.three()
    drained = second.attempt("member", "drain", "1").stderr
    assert ("pushes stop if one fails" in drained, "member drain 1 --undo" in drained) == (True, True)
    wait_for(lambda: "node 1 is draining" in second.attempt("autopilot", "status").stderr, "the note on the drain", 10)
    second.says("--allow-few", "member", "remove", "1")
    # The new node then needs 10 s to become stable.
    second.admin("autopilot", "enable", "--replace-after=10m")
    fleet.join()
    second.says("node 4 is not stable yet", "autopilot", "status")
    assert second.admin("member", "remove", "1")["removed"] == 1
    second.wait_members({2, 3, 4})
    first.says("this node was removed", "autopilot", "status")
    first.says("ask a member", "health")


@pytest.mark.full
def test_a_drain_names_the_unreachable_node_that_it_waits_for(fleet):
    first, *_ = fleet.three()
    fleet.push(first)
    first.admin("autopilot", "disable")
    wait_for(lambda: first.admin("status")["missing_copies"] == 0, "every node has the blobs", 20)
    fleet.join().kill()
    stalled = first.attempt("member", "drain", "3", "--timeout=12")
    assert (stalled.returncode, "node 4 is unreachable" in stalled.stderr) == (1, True), stalled.stderr
    first.admin("member", "drain", "4")
    assert first.admin("member", "drain", "3")["needed_blobs"] == 0


@pytest.mark.full
def test_an_even_number_of_voters_is_left_to_autopilot(fleet):
    first, *_ = fleet.three()
    first.admin("autopilot", "disable")
    fleet.join()
    first.wait_members({1, 2, 3}, (4,))
    first.says("member demote 4", "member", "promote", "4")
    first.admin("member", "demote", "4")
    first.admin("autopilot", "enable")
    promoted = first.attempt("member", "promote", "4")
    assert (promoted.returncode, "member demote" in promoted.stderr) == (0, False), promoted.stderr


@pytest.mark.full
def test_an_empty_majority_waits_for_a_recovery(fleet):
    *lost, survivor = fleet.three()
    fleet.push(survivor)
    wait_for(lambda: survivor.admin("status")["missing_copies"] == 0, "every node has the blobs", 20)
    for node in lost:
        node.wipe()
    for node in lost:
        node.start()
    for node in fleet.nodes:
        node.says("voters 1, 2 came back with empty disks", "health")
    assert [readyz(node) for node in fleet.nodes] == [503] * 3
    survivor.says("--without 1,2", "recover")
    survivor.stop()
    run(binary(), "recover", "--config", survivor.config, "--without=1,2")
    survivor.start()
    survivor.wait_members({3, 4, 5})
    assert fleet.pull_all(lost[0])


@pytest.mark.full
def test_the_leader_moves_to_its_region_and_an_operators_removal_is_final(fleet):
    first, second, _ = fleet.three()
    fleet.join("--region=eu")
    first.admin("member", "drain", "2")
    first.wait_members({1, 3, 4}, (2,))
    first.admin("autopilot", "enable", "--leader-region=eu")
    first.says("leader node 4", "status")
    first.admin("member", "remove", "2")
    wait_for(lambda: "an operator removed node 2" in second.log.read_text(), "it stays out", 20)
    assert "node 2\n" in (second.directory / "data/raft/IDENTITY").read_text()


@pytest.mark.full
def test_a_backup_is_restored_after_every_disk_was_lost(fleet, tmp_path):
    first, *others = fleet.three()
    fleet.push(first)
    first.admin("backup", "create", "--to", tmp_path / "store")
    (backup,) = re.findall(r"\d{8}T\d{6}Z-\w+", first.attempt("backup", "list", "--from", tmp_path / "store").stdout)
    for step in ("wipe", "start"):
        for node in fleet.nodes:
            getattr(node, step)()
    first.says("no known peer has the cluster's data", "health")
    for node in others:
        node.stop()
    enrolling = first.config.read_text()
    first.config.write_text(enrolling.replace("enroll = true", "wait_for_init = true"))
    first.restart()
    first.wait_answers()
    first.admin("backup", "restore", backup, "--from", tmp_path / "store")
    first.config.write_text(enrolling)
    for node in fleet.nodes:
        node.restart()
    first.wait_members({1, 2, 3})
    assert fleet.pull_all(others[0])


@pytest.mark.full
def test_a_last_copy_on_a_wiped_disk_is_reported_and_filled(fleet, tmp_path):
    first, *_ = fleet.three()
    holder = fleet.join("--region=eu")
    (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "app"\nregions = ["eu"]\ncopies = 1\n')
    first.admin("placement", "set", tmp_path / "rules.toml")
    fleet.push(holder)
    first.admin("backup", "create", "--to", tmp_path / "store")
    first.admin("autopilot", "disable")
    holder.kill()
    old = (holder.directory / "data").rename(tmp_path / "old")
    holder.start()
    holder.wait_ready()
    fill = ["backup", "fill", "--from", tmp_path / "store"]
    assert "only on unreachable nodes" in holder.attempt(*fill).stderr
    salvage = run(binary(), "salvage", "--config", holder.config, "--data", old, "--to", holder.grpc, check=False)
    assert (salvage.returncode, "only on unreachable nodes" in salvage.stderr) == (1, True)
    assert "node ID mismatch" in first.attempt("check").stderr
    first.admin("autopilot", "enable")
    first.says("have no reachable copy", "autopilot", "status")
    holder.says("image app:0 needs unavailable blobs", "health")
    holder.says("autopilot: ", "health")
    assert holder.admin(*fill)["restored_blobs"] == 2
    first.wait_members({1, 2, 3}, (5,))
    for finding in ("unavailable blobs", "autopilot: "):
        wait_for(lambda text=finding: text not in holder.attempt("health").stdout, f"the end of '{finding}'", 60)
    assert fleet.pull_all(holder)
    assert first.attempt("audit", "list").stdout.count("mark node 4 down") == 1


@pytest.mark.parametrize("size", [1, 3])
def test_listed_members_bootstrap_only_once(monkeypatch, size):
    monkeypatch.setenv("ARGOSY__CLUSTER__ENROLL", "true")
    monkeypatch.setenv("ARGOSY__CLUSTER__PEERS_FILE", "peers")
    cluster = Cluster(size)
    cluster.members = True
    for node in cluster.nodes:
        (node.directory / "config.toml").write_text(cluster.configuration(node, ""))
    with cluster:
        first = cluster.nodes[0]
        wait_for(lambda: admin(first, "autopilot", "status")["settings"]["enabled"], "autopilot is on", 10)
        wait_for(lambda: all((node.directory / "peers").read_text() for node in cluster.nodes), "they know peers", 10)
        for node in cluster.nodes:
            node.kill()
            shutil.rmtree(node.directory / "data")
        for node in cluster.nodes:
            node.start()
        wait_for(lambda: "no known peer" in attempt(first, "health").stderr, "no second cluster forms", 10)


def test_it_is_off_in_a_configured_cluster_whose_drained_nodes_fail_the_pull_probe(stable_leader):
    with Cluster(3) as cluster:
        node = cluster.nodes[2]
        assert not admin(node, "autopilot", "status")["settings"]["enabled"]
        for flag in ("--max-voters=4", "--replace-after=6M", "--replace-after=1ms", "--leader-region=nowhere"):
            assert attempt(node, "autopilot", "enable", flag).returncode != 0
        admin(node, "member", "drain", "3")
        wait_for(lambda: (readyz(node), readyz(node, "?for=pull")) == (200, 503), "it leaves the Service", 10)
        admin(node, "member", "drain", "3", "--undo")
        wait_for(lambda: readyz(node, "?for=pull") == 200, "it is back", 10)
