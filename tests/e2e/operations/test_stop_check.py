"""`health --wait` passes only while any one node may stop."""

import contextlib
import random
import re
import shutil
import time

import pytest

from faults import whole
from harness.cluster import Cluster, binary, wait_for
from harness.network import Network
from harness.probes import admin, attempt, readyz
from harness.shell import run
from operating import clusterctl, complete

pytestmark = pytest.mark.usefixtures("stable_leader")
SLOW_REPAIR = {"ARGOSY__REPAIR__BYTES_PER_SECOND": "1000"}


def refusal(node, seconds=1):
    """What `health --wait` says if it fails, or else nothing."""
    done = attempt(node, "health", "--wait", f"{seconds}s")
    return done.stdout + done.stderr if done.returncode else ""


def replace_blob_disk(node):
    """Follows the repair that the node prints."""
    node.stop()
    shutil.rmtree(node.directory / "data/blobs")
    (node.directory / "data/blobs").mkdir(0o700)
    refused = run(binary(), "serve", "--config", node.directory / "config.toml", check=False)
    (command,) = re.findall(r"^ +(cp [^#\n]*)", refused.stderr, re.M)
    run(*command.split())


def test_an_empty_blob_disk_counts_no_copy_and_is_refilled():
    with Cluster() as cluster:
        first, second, third = cluster.nodes
        image = first.registry().image("app", "v1", [random.randbytes(300_000) for _ in range(4)])
        wait_for(lambda: complete(first, 3), "three copies", 30)
        for node in (second, third):
            replace_blob_disk(node)
            node.environment = SLOW_REPAIR
            node.start()
            node.wait_answers()
        wait_for(lambda: "only one copy so far" in refusal(first), "the check counts the real copies", 30)
        assert readyz(third) == 503
        for node in (second, third):
            node.environment = {}
            node.restart()
        assert refusal(first, 120) == ""
        replace_blob_disk(first)
        whole(second.registry(), "app", image, "v1")


def test_an_outdated_copy_of_the_blob_disk_is_compared_before_it_counts():
    with Cluster() as cluster:
        registry = cluster.nodes[0].registry()
        registry.image("app", "old", [random.randbytes(300_000) for _ in range(20)])
        wait_for(lambda: complete(cluster.nodes[0], 3), "three copies", 30)
        for node in cluster.nodes:
            node.stop()
            run("cp", "-a", node.directory / "data/blobs", node.directory / "outdated")
        cluster.start()
        image = registry.image("app", "new", [random.randbytes(300_000)])
        for node in cluster.nodes:
            wait_for(lambda: complete(cluster.nodes[0], 3), "three copies", 30)
            node.stop()
            shutil.rmtree(node.directory / "data/blobs")
            (node.directory / "outdated").rename(node.directory / "data/blobs")
            node.start()
            assert refusal(node, 120) == ""
        whole(registry, "app", image, "new")


def test_a_node_that_bridges_a_cut_link_may_not_stop():
    with contextlib.closing(Network()) as network, Cluster(network=network) as cluster:
        first, second, third = cluster.nodes
        clusterctl(first, "leader", "transfer", 3)
        assert refusal(third, 60) == ""
        network.cut_link(first, second)
        wait_for(lambda: "loses quorum if node 3 stops" in refusal(third), "the check knows of the link", 30)
        wait_for(lambda: "cannot reach each other" in attempt(third, "health").stdout, "a warning", 30)
        network.heal()
        assert refusal(third, 120) == ""
        wait_for(lambda: "cannot reach each other" not in attempt(third, "health").stdout, "no warning", 30)


def test_one_copy_by_choice_fails_at_once():
    with Cluster(settings="[replication]\ncopies = 1\nwrite_copies = 1\nallow_weak_durability = true\n") as cluster:
        node = cluster.nodes[0]
        node.registry().image("app", "v1")
        started = time.monotonic()
        assert "kept on only one node" in refusal(node, 600)
        assert time.monotonic() - started < 300


def test_two_holders_and_a_witness_pass_with_a_warning():
    with Cluster(start=False) as cluster:
        first, _, witness = cluster.nodes
        witness.environment = {"ARGOSY__NODE__BLOBS": "none"}
        cluster.start()
        wait_for(lambda: admin(first, "status")["copies"] == 2, "two copies", 30)
        first.registry().image("app", "v1")
        done = attempt(first, "health", "--wait", "120s")
        assert done.returncode == 0
        assert "pushes" in done.stdout + done.stderr
