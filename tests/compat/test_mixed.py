"""A cluster that mixes the last release with this build."""

import re

import pytest

from compat.content import admin, stopped_cluster
from faults import whole
from harness.cluster import Cluster, wait_for
from harness.governance import refused
from harness.releases import VERSION, binaries
from operating import clusterctl

# Raft snapshots are taken every 100 entries.
TAGS = 230
ABSENCES_MAX = 5


def lead(node):
    wait_for(lambda: admin(node, "leader", "transfer", node.id), f"node {node.id} leads", 20)


def catch_up_by_snapshot(leader, behind):
    """The leader purges its log in the background, and reports nothing. Until then a node catches up from the log."""
    installed = behind.log.read_text().count("installed a snapshot")
    for absence in range(ABSENCES_MAX):
        behind.stop()
        name = f"for/node{behind.id}/{absence}"
        image = leader.registry().image(name)
        for number in range(TAGS):
            leader.registry().push_manifest(name, f"v{number}", image.body)
        behind.start()
        behind.wait_ready()
        whole(behind.registry(), name, image, f"v{TAGS - 1}")
        if behind.log.read_text().count("installed a snapshot") > installed:
            return
    pytest.fail(f"node {behind.id} installed no snapshot")


@pytest.mark.full
@pytest.mark.parametrize("old", [{1}, {2, 3}], ids=["one-old", "one-new"])
def test_each_version_follows_the_other(old):
    with stopped_cluster() as cluster:
        odd, second, third = cluster.nodes
        for node in cluster.nodes:
            node.program = binaries() / "argosy" if node.id in old else None
        cluster.start()
        assert re.search(rf"version {VERSION}( \(\w+\))? on node", clusterctl(odd, "status"))

        # A successor wins its first election only if the voters accept that the leader hands over.
        lead(odd)
        for successor in (second, odd, third, odd):
            term = admin(odd, "status")["term"]
            admin(odd, "leader", "transfer", successor.id)
            status = admin(successor, "status")
            assert (status["leader"], status["term"]) == (successor.id, term + 1)

        for leader, behind in ((odd, second), (second, odd)):
            lead(leader)
            catch_up_by_snapshot(leader, behind)

        # The survivors run different versions. The one with the longer log must win, with the other's vote.
        for winner, voter in ((odd, third), (third, odd)):
            lead(second)
            voter.stop()
            image = winner.registry().image("elected", f"node{winner.id}")
            second.kill()
            voter.start()
            voter.wait_ready()
            assert admin(voter, "status")["leader"] == winner.id
            whole(voter.registry(), "elected", image, f"node{winner.id}")
            second.start()
            second.wait_ready()
        clusterctl(odd, "check")


@pytest.mark.full
def test_an_old_node_is_not_sent_a_rule_that_it_would_misread(tmp_path):
    cluster = Cluster(1)
    (node,) = cluster.nodes
    node.program = binaries() / "argosy"
    rules = tmp_path / "rules.toml"
    rules.write_text('[[retention]]\nrepositories = "ci/*"\nkeep_last = 5\npulled_within = "0"\n')
    with cluster:
        added = ("retention", "add", "ci/*", "--keep-last", "5", "--pulled-within", "0")
        for command in (added, ("apply", "-f", rules), ("diff", "-f", rules)):
            assert "needs feature level 8" in refused(node, *command)
        assert admin(node, "retention", "list") == []
