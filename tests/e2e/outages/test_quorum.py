"""Writes resume while a fault lasts, and a lost quorum is reported. Chaos also checks how soon they resume."""

import json
import random

import pytest

from harness.cluster import Cluster, wait_for
from harness.network import Network
from harness.probes import admin, readyz, samples
from harness.registry import OCI_MANIFEST, expect, sha256
from operating import clusterctl
from sick import roles

# Longer than any test may take: a refusal cannot come from this deadline.
NO_DEADLINE = '[limits]\nrequest_deadline_ms = "1h"\n[replication]\ncopies_timeout_ms = "1h"\n'


@pytest.fixture
def network():
    network = Network()
    yield network
    network.close()


def keeps_writing(node):
    """Several pushes in a row, which outlast a leader's lease."""
    wait_for(lambda: all(node.registry(10).image("team/app", f"v{number}") for number in range(3)), "pushes", 30)


def test_every_node_reports_a_lost_quorum():
    with Cluster(5, NO_DEADLINE) as cluster:
        leader, (follower, *dead) = roles(cluster)
        image = leader.registry().image("team/app", "v1")
        upload = follower.registry().start("team/app")
        wait_for(lambda: admin(leader, "health")["healthy"], "a healthy cluster", 20)
        for node in dead:
            node.kill()
        survivors = (leader, follower)
        wait_for(lambda: all(readyz(node) == 503 for node in survivors), "neither survivor is ready", 20)
        for node in survivors:
            # The first of these outlasts the leader's silence, so the follower hears it again.
            registry = node.registry()
            expect(registry.manifest("team/app", "v1"), 503)
            expect(registry.put_manifest("team/app", "v2", image.body, OCI_MANIFEST), 503)
            expect(registry.finish(upload, sha256(b"x"), b"x"), 503)
            assert (readyz(node), readyz(node, "?for=pull")) == (503, 503)
            metrics = samples(node)
            assert (metrics["argosy_consensus_has_quorum"], metrics["argosy_consensus_leader"]) == (0, 0)
            assert (admin(node, "status")["has_quorum"], admin(node, "status")["leader"]) == (False, None)
            health = clusterctl(node, "--output", "json", "health", check=False)
            assert (health.returncode, json.loads(health.stdout)["problems"][0]) == (1, "the cluster has no quorum")
            assert admin(node, "recover")["silent"] == [one.id for one in dead]
        dead[0].start()
        keeps_writing(follower)


@pytest.mark.usefixtures("stable_leader")
def test_a_stopped_peer_takes_two_log_lines():
    with Cluster() as cluster:
        leader, (stopped, _) = roles(cluster)
        start = len(leader.log.read_text())
        stopped.stop()
        wait_for(lambda: "peer is unreachable" in leader.log.read_text()[start:], "the outage is logged", 20)
        leader.registry().image("team/app", "v1")
        stopped.start()
        wait_for(lambda: "peer is reachable again" in leader.log.read_text()[start:], "its end is logged", 20)
        log = leader.log.read_text()[start:]
        assert (log.count("peer is unreachable"), log.count("openraft")) == (1, 0)


@pytest.mark.full
@pytest.mark.usefixtures("stable_leader")
def test_a_large_entry_crosses_a_link_of_one_megabit(network):
    with Cluster(network=network) as cluster:
        leader, (follower, _) = roles(cluster)
        image = leader.registry().image("team/app", push=False, annotations={"a": random.randbytes(1 << 20).hex()})
        network.bytes_per_second = 125_000
        # The write outlasts the request's deadline, and commits all the same.
        expect(leader.registry().put_manifest("team/app", "v1", image.body), 201, 503)
        wait_for(lambda: follower.registry().manifest("team/app", "v1").body == image.body, "the manifest", 30)
