"""Long jobs say how much they have left, and when they will end."""

import random

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.probes import admin, attempt, samples


def test_a_slow_scrub_shows_its_backlog_everywhere():
    with Cluster(1, '[scrub]\nbytes_per_second = "200kB"\n') as cluster:
        (node,) = cluster.nodes
        node.registry().image("app", "v1", [random.randbytes(100_000) for _ in range(40)])
        admin(node, "scrub", "start")
        wait_for(lambda: "expected to end in" in attempt(node, "scrub", "status").stdout, "an estimate", 30, 0.5)
        backlog = admin(node, "scrub", "status")["nodes"][0]["backlog"]
        assert 0 < backlog["left_bytes"] < 4_001_000
        assert "node 1: scrub: " in attempt(node, "job", "list").stdout
        assert samples(node)['argosy_job_backlog_bytes{name="scrub",work="scrub"}'] > 0


def test_due_scans_show_as_a_backlog(tmp_path):
    scanner = tmp_path / "slow"
    scanner.write_text("#!/bin/sh\nsleep 1\nexit 1\n")
    scanner.chmod(0o755)
    with Cluster(1, f'[scan]\ntrivy = "{scanner}"\nparallel = 1\n') as cluster:
        (node,) = cluster.nodes
        for number in range(20):
            artifacts.image(node.registry(), "app", f"v{number}")
        admin(node, "scan", "set", "app", "--every", "24h")
        wait_for(lambda: "scan of images: " in attempt(node, "job", "list").stdout, "a backlog", 30, 0.5)
