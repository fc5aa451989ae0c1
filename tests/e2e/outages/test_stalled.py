"""A node that has a quorum and cannot apply the log says so, and goes on serving pulls."""

import json
import time

import pytest

from harness.cluster import binary, wait_for
from harness.logins import add_robot, caller, token_response
from harness.probes import admin, attempt, readyz, wait_for_level
from harness.registry import expect
from harness.shell import run
from sick import SickDisks, roles, sicken

STALL = "apply_before_command=pause"


@pytest.fixture
def cluster():
    with SickDisks('[registry]\nread_level = "tags"\n[limits]\nrequest_deadline_ms = "7s"\n') as cluster:
        yield cluster


def assert_skipped(node, other):
    listed = run(binary("clusterctl"), "--endpoints", f"{node.grpc},{other.grpc}", "robot", "list", check=False)
    assert (listed.returncode, f"node {node.id} lags; trying the next" in listed.stderr) == (0, True), listed


def test_a_stalled_node_serves_pulls_and_nothing_else(cluster):
    leader, (node, _) = roles(cluster)
    login = add_robot(leader, "ci", "push", "app")
    add_robot(leader, "leaked", "pull", "app")
    admin(leader, "auth", "enable")
    old = caller(login, leader).image("app", "v1")
    registry = caller(login, node)
    wait_for(lambda: not expect(registry.manifest("app", "v1"), 200).header("Argosy-Lag"), "a linearizable read", 20)

    sicken(node, STALL)
    new = caller(login, leader).image("app", "v1")
    # Before the stall has lasted long enough to fail its readiness.
    assert_skipped(node, leader)
    stale = expect(registry.manifest("app", "v1"), 200)
    assert (stale.body, bool(stale.header("Argosy-Lag"))) == (old.body, True)
    assert (readyz(node), readyz(node, "?for=pull")) == (503, 200)
    # Within its bounds, a token is unmarked as on a healthy node.
    wait_for(lambda: token_response(login, node, "repository:app:pull").header("Argosy-Lag"), "a marked token", 20)
    wait_for(lambda: "stalled while applying a log entry" in node.log.read_text(), "the stall is logged", 10)
    assert admin(leader, "robot", "remove", "leaked")["unconfirmed_nodes"] == [node.id]
    for asked in (leader, node):
        problems = json.loads(attempt(asked, "--output=json", "health").stdout)["problems"]
        assert f"node {node.id} is not ready: this node lags: a read has waited" in str(problems)
    expect(registry.request("GET", "/v2/app/tags/list"), 503)
    assert_skipped(node, leader)

    sicken(node)
    wait_for(lambda: readyz(node) == 200, "it has caught up", 30)
    assert registry.manifest("app", "v1").body == new.body
    assert "slow log entry log_index=" in node.log.read_text()


def test_the_status_of_a_slow_node_shows_the_change_that_it_has_forwarded(cluster):
    _, (node, other) = roles(cluster)
    # The entries of a new cluster must not queue up in front of the drain.
    wait_for_level(node, 5)
    sicken(node, "apply_before_command=return(delay 150)")
    admin(node, "member", "drain", other.id, "--no-wait")
    states = {member["id"]: member["state"] for member in admin(node, "status")["nodes"]}
    assert states[other.id] == "draining"


@pytest.mark.full
def test_it_stops_after_a_minute(cluster):
    leader, (node, _) = roles(cluster)
    leader.registry().image("app", "v1")
    expect(node.registry().manifest("app", "v1"), 200)
    sicken(node, STALL)
    leader.registry().image("app", "v1")
    expect(node.registry().manifest("app", "v1"), 200)
    time.sleep(60)
    expect(node.registry().manifest("app", "v1"), 503)
    assert readyz(node, "?for=pull") == 503
    # A short outage gives it no new time.
    node.pause()
    time.sleep(3)
    node.resume()
    time.sleep(3)
    expect(node.registry().manifest("app", "v1"), 503)
    # Nor does the end of the hang, while it is still catching up.
    for number in range(20):
        leader.registry().image("app", "v1", layers=number % 2 + 1)
    sicken(node, "apply_before_command=return(delay 1000)")
    for _ in range(5):
        time.sleep(1)
        assert readyz(node, "?for=pull") == 503
    sicken(node)


@pytest.mark.full
def test_a_stalled_leader_hands_over_unless_all_are_stalled(cluster):
    leader, others = roles(cluster)
    # The leader stalls last, because a follower that applied one more entry would look healthy to it.
    for node in (*others, leader):
        sicken(node, STALL)
    attempt(leader, "gc", "pause")
    assert admin(others[0], "status")["leader"] == leader.id
    sicken(others[1])
    wait_for(lambda: admin(others[1], "status")["leader"] == others[1].id, "the healthy voter leads", 30)
    others[1].registry().image("app", "v1")
    for node in cluster.nodes:
        sicken(node)
