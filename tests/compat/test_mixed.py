"""A cluster that mixes a release with this build. Version 0.3.0 runs another version of openraft, and has no plans."""

import re

import pytest

from compat.content import admin, stopped_cluster
from faults import whole
from harness import artifacts
from harness.cluster import wait_for
from harness.governance import refused
from harness.releases import binaries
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
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0"])
def test_each_version_follows_the_other(version, old):
    with stopped_cluster() as cluster:
        odd, second, third = cluster.nodes
        for node in cluster.nodes:
            node.program = binaries(version) / "argosy" if node.id in old else None
        cluster.start()
        assert re.search(rf"version {version}( \(\w+\))? on node", clusterctl(odd, "status"))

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
def test_an_old_node_never_takes_a_dry_run_for_the_change():
    with stopped_cluster() as cluster:
        old, new, _ = cluster.nodes
        old.program = binaries("0.3.0") / "argosy"
        cluster.start()
        lead(old)
        registry = old.registry()
        index = artifacts.index(registry, "app", "multi")
        registry.image("app", "v1")
        for flags in (["--dry-run"], ["--strict"], ["--plan", "0"]):
            assert "too old" in refused(old, "tag", "delete", "app:v1", *flags)
        plan = admin(new, "manifest", "delete", f"app@{index['digest']}", "--dry-run")["plan"]
        assert (plan["counts"], registry.tag_names("app")) == ({"delete-tag": 1, "delete-image": 3}, ["multi", "v1"])
        assert admin(new, "manifest", "delete", f"app@{index['digest']}", "--plan", plan["id"])["platforms"] == 2
        admin(old, "tag", "delete", "app:v1")
        assert registry.manifest("app", "v1").status == 404
        clusterctl(new, "check")


@pytest.mark.full
def test_a_plan_has_the_same_id_on_the_last_release():
    """A plan's ID covers the text of its warnings, so rewording one would break `--plan` during an upgrade."""
    with stopped_cluster() as cluster:
        old, new, _ = cluster.nodes
        old.program = binaries("0.5.0") / "argosy"
        cluster.start()
        old.registry().image("team/app", "v1")
        for command in (
            "grant add user:nobody pull team",
            "retention add team --keep-last 1",
            "route add 192.0.2.0/24 --region nowhere",
            "upstream add closed https://127.0.0.1:1",
        ):
            released, current = (admin(node, *command.split(), "--dry-run")["plan"] for node in (old, new))
            assert released["warnings"], command
            assert (current["warnings"], current["id"]) == (released["warnings"], released["id"])
