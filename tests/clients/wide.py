"""Nodes far apart: 150 ms between each two, with the settings that deploy/docs/placement.md gives for that."""

import contextlib
import os
import re
import time
from pathlib import Path

from faults import whole
from harness.background import Background
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken
from harness.network import Network
from harness.registry import Unexpected, check, in_parallel, sha256
from operating import complete, status
from scenarios import scenario
from sick import roles

MANUAL = Path(__file__).resolve().parents[2] / "deploy/docs/placement.md"
ONE_WAY_MS = 75
QUIET_SECONDS = 30
LAYER_BYTES = 8 << 20


def documented():
    """The settings of the manual."""
    section = MANUAL.read_text().split("## Wide-area clusters", 1)[1].split("\n## ", 1)[0]
    settings = re.search(r"```toml\n(.*?)```", section, re.S).group(1)
    return settings


class Work(Background):
    """Images pushed through one node and pulled whole through the next, until the end. Nothing may fail."""

    def __init__(self, cluster):
        super().__init__([self.work] * 3)
        self.cluster, self.images, self.failures = cluster, {}, []

    def work(self, number):
        count, nodes = 0, self.cluster.nodes
        while not self.stopping.is_set():
            count += 1
            key = (f"team/app{number}", f"v{count}")
            try:
                self.images[key] = nodes[number].registry().image(*key, layers=2)
                whole(nodes[(number + 1) % 3].registry(), key[0], self.images[key], key[1])
            except (Unexpected, Broken, OSError) as error:
                self.failures.append(f"{key}: {error}")


def reign(node):
    """Who leads, and since which election."""
    facts = status(node)
    return facts["leader"], facts["term"]


@scenario("wide-area", "150 ms between the nodes: no election under load, a dead leader is replaced, images are whole (F-43)",
          slow=True, alone=True)
def wide_area():
    settings = documented()
    with contextlib.closing(Network(ONE_WAY_MS / 1000)) as network, Cluster(3, settings, network=network) as cluster:
        first, second, third = cluster.nodes
        check_delay(cluster)
        before, layer = reign(first), os.urandom(LAYER_BYTES)
        with Work(cluster) as work:
            second.registry().push_blob("team/large", layer)
            third.registry().holds("team/large", sha256(layer), layer)
            time.sleep(QUIET_SECONDS)
            wait_for(lambda: len(work.images) > 15, "enough images are pushed", 60)
        check(not work.failures, f"{len(work.failures)} failures: {work.failures[:3]}")
        check(reign(first) == before, f"an election: {before} became {reign(first)}")
        print(f"      {len(work.images)} images pushed and pulled", flush=True)
        replaced(cluster)
        for node in cluster.nodes:
            in_parallel(lambda item: whole(node.registry(), item[0][0], item[1], item[0][1]), work.images.items(), 8)
        wait_for(lambda: complete(first, 3), "three copies of every blob", 120)


def check_delay(cluster):
    """The links are as long as they should be: a write needs two round trips, whoever leads."""
    leader = reign(cluster.nodes[0])[0]
    follower = next(node for node in cluster.nodes if node.id != leader)
    started = time.monotonic()
    follower.registry().push_blob("team/app", b"far")
    took = time.monotonic() - started
    check(took >= 4 * ONE_WAY_MS / 1000, f"a push through a follower took {took:.3f} s")


def replaced(cluster):
    """Kills the leader, which comes back. `tests/bench --only failover-wide` measures the outage."""
    dead, (other, _) = roles(cluster)
    dead.kill()
    started = time.monotonic()

    def written():
        other.registry().push_blob("team/app", os.urandom(64))
        return True

    wait_for(written, "a write after the death of the leader", 60)
    took = time.monotonic() - started
    print(f"      the leader died, writes went on after {took:.1f} s", flush=True)
    dead.start()
    cluster.wait_ready()
