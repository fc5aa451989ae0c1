"""Clusters of `init` and `join` in the zones of one region, under the default goal."""

import pytest

from harness.cluster import wait_for
from harness.shell import run
from harness.world import health


def votes(node):
    voters = [one for one in node.admin("autopilot", "status")["nodes"] if one["role"] != "spare"]
    return " ".join(sorted(voter["zone"] for voter in voters))


def test_a_cluster_that_grows_in_one_zone_survives_its_loss(world):
    first, contents = world.found("eu/a")
    assert health(first)["zone_survival"]["unexpected_risks"] == []
    assert world.risks(first, "zone") == {"chosen": 1, "unexpected": 0}
    (second,) = world.grow("eu/b")
    first.says("warning: losing zone eu/a stops the quorum; add a node or a witness in a third zone", "health")
    assert world.risks(first, "zone")["unexpected"]

    _, *later = world.grow("eu/c eu/a eu/a")
    wait_for(
        lambda: {node["health"] for node in first.admin("autopilot", "status")["nodes"]} == {"stable"},
        "all are stable",
        30,
    )
    wait_for(lambda: health(first)["zone_survival"]["can_lose_any_zone"], "any zone can be lost", 30)
    first.admin("autopilot", "enable", "--replace-after=10m")
    assert (votes(first), first.admin("status")["copies"], health(first)["survival"]) == ("a b c", 3, None)
    assert world.risks(first, "zone") == {"chosen": 0, "unexpected": 0}
    for words in (["health"], ["status"], ["autopilot", "status"]):
        first.says("any one zone can be lost", *words)
    page = ["curl", "-sS", "--cacert", world.ca, "-u", f"admin:{world.password}", f"https://{first.host}/ui/cluster"]
    wait_for(lambda: "The cluster can survive the loss of any one zone" in run(*page), "the page says so", 10)

    contents.push(first, "before")
    for node in (first, *later):
        node.kill()
    assert not health(second)["zone_survival"]["can_lose_any_zone"]
    assert not second.admin("status")["zone_survival"]["can_lose_any_zone"]
    wait_for(lambda: contents.push(second, "during"), "a push without zone a", 40)
    assert not contents.failures(second)


@pytest.mark.full
def test_two_zones_and_a_witness_take_pushes_without_one_zone(world):
    first, contents = world.found("eu/a")
    second, third, _, _ = world.grow("eu/a eu/b eu/b eu/c?")
    wait_for(
        lambda: votes(first) == "a a b b c" and health(first)["zone_survival"]["can_lose_any_zone"], "five voters", 40
    )
    first.admin("autopilot", "enable", "--replace-after=10m")
    contents.push(first, "before")
    for node in (first, second):
        node.kill()
    wait_for(lambda: contents.push(third, "during"), "a push without zone a", 40)
    assert not contents.failures(third)
    assert health(third)["zone_survival"]["lost_zones"] == ["eu/a"]
    for node in (first, second):
        node.start()
    wait_for(lambda: health(third)["zone_survival"]["can_lose_any_zone"], "zone a is back", 60)


@pytest.mark.full
def test_manual_votes_keep_zones_in_mind(world):
    first, _ = world.found("eu/a")
    first.admin("autopilot", "disable")
    second, third, fourth = world.grow("eu/a eu/b eu/c")
    for node in (3, 4):
        first.admin("member", "promote", str(node))
    wait_for(lambda: health(first)["zone_survival"]["can_lose_any_zone"], "any zone can be lost", 30)
    promoted = first.attempt("member", "promote", "2")
    assert promoted.returncode == 0, promoted.stderr
    assert "member demote 2" in promoted.stderr
    assert "warning: losing zone eu/a stops the quorum" in promoted.stderr

    for node in (second, third, fourth):
        node.kill()
    wait_for(lambda: not first.admin("status")["has_quorum"], "the quorum is lost", 30)
    assert "losing zone" not in first.attempt("status").stdout
