"""How many copies there are, and where."""

import random

import pytest

from harness.cluster import Cluster, wait_for
from harness.probes import admin
from harness.registry import in_parallel, sha256
from operating import clusterctl, complete
from recovering import configure

pytestmark = pytest.mark.usefixtures("stable_leader")
ONE_COPY = {
    "ARGOSY__REPLICATION__COPIES": "1",
    "ARGOSY__REPLICATION__WRITE_COPIES": "1",
    "ARGOSY__REPLICATION__ALLOW_WEAK_DURABILITY": "true",
}


def test_a_new_node_gets_its_share():
    with Cluster(4, start=False) as cluster:
        *old, new = cluster.nodes
        configure(cluster, *old)
        for node in cluster.nodes:
            node.environment = {"ARGOSY__REPAIR__TRIM_DELAY_MS": "0"}
            node.start()
        first = old[0]
        for node in old:
            node.wait_ready()
        blobs = [random.randbytes(10_000) for _ in range(60)]
        in_parallel(lambda data: first.registry().push_blob("team/app", data), blobs, 4)
        wait_for(lambda: complete(first, 3), "three copies", 30)
        clusterctl(first, "member", "add", f"4={new.grpc}")
        assert admin(first, "status")["nodes"][3]["blobs"] == 0

        # At this rate it cannot finish before the restart, after which it goes on by itself.
        new.environment["ARGOSY__REPAIR__REBALANCE_BYTES_PER_SECOND"] = "200kB"
        new.restart()
        new.wait_ready()
        assert admin(first, "rebalance", "start")["running"]
        wait_for(lambda: admin(first, "rebalance", "status")["nodes"][3]["moved_blobs"], "the first copy", 20)
        del new.environment["ARGOSY__REPAIR__REBALANCE_BYTES_PER_SECOND"]
        new.kill()
        new.start()
        new.wait_ready()

        def is_done():
            status = admin(first, "rebalance", "status")
            return not status["running"] and not status["surplus_copies"]

        wait_for(is_done, "rebalancing and trimming", 30)
        held = [node["blobs"] for node in admin(first, "status")["nodes"]]
        assert sum(held) == 3 * len(blobs)
        assert all(35 <= count <= 55 for count in held), held
        for data in blobs:
            new.registry().holds("team/app", sha256(data), data)
        clusterctl(first, "check")


@pytest.mark.full
def test_copies_fall_only_when_every_voter_asks_for_it():
    with Cluster() as cluster:
        first, *others = cluster.nodes
        first.environment = ONE_COPY
        first.restart()
        cluster.wait_ready()
        clusterctl(first, "leader", "transfer", 1)
        wait_for(lambda: "keeping more copies" in first.log.read_text(), "the leader's warning", 20)
        status = admin(first, "status")
        assert (status["copies"], status["write_copies"], status["replication_differs"]) == (3, 2, True)
        assert "node 1 asks for copies 1, write_copies 1" in clusterctl(first, "status")
        for node in others:
            node.environment = ONE_COPY
            node.restart()
            node.wait_ready()
        wait_for(lambda: admin(first, "status")["copies"] == 1, "one copy", 20)


def test_a_duplicate_upload_logs_no_failure():
    with Cluster() as cluster:
        node, data = cluster.nodes[0], random.randbytes(16 << 20)
        for _ in range(4):
            node.registry().push_blob("team/app", data)
        assert "staged bytes are gone" not in node.log.read_text()
