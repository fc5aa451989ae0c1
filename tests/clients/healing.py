"""Copies that are lost or rot on the disks of real nodes: pulls go on, and the copies come back."""

import json
import os
from pathlib import Path

from drivers import Skopeo, client
from harness.background import Background
from harness.cluster import Cluster, binary, wait_for
from harness.http_raw import Client
from harness.registry import check, sha256
from harness.shell import run
from operating import complete
from scenarios import scenario

SETTINGS = "[repair]\ninterval_ms = 500\ncheck_interval_ms = 3000\n"
BLOB_BYTES = 1 << 20
BLOBS = 24


def clusterctl(cluster, *arguments):
    endpoints = ",".join(node.grpc for node in cluster.nodes)
    return run(binary("clusterctl"), "--endpoints", endpoints, *arguments)


def asked(cluster, *arguments):
    return json.loads(clusterctl(cluster, "--output", "json", *arguments))["nodes"]


def blob_files(node):
    """The blob files of a node, without its quarantine and trash."""
    root = Path(node.directory / "data/blobs")
    kept = (root / "quarantine", root / "trash")
    return [path for path in root.rglob("*") if path.is_file() and len(path.name) == 64
            and not any(one in path.parents for one in kept)]


def flip_a_bit(path):
    """In the middle of a file, as a failing disk would."""
    with open(path, "r+b") as file:
        middle = path.stat().st_size // 2
        file.seek(middle)
        byte = file.read(1)[0]
        file.seek(middle)
        file.write(bytes([byte ^ 1]))


class Pulls(Background):
    """Pulls every blob again and again from the given nodes, until told to stop."""

    def __init__(self, nodes, blobs):
        super().__init__([self.pull])
        self.nodes, self.blobs, self.failures, self.count = nodes, blobs, [], 0

    def pull(self, _number):
        while not self.stopping.is_set():
            for node in self.nodes:
                for digest, data in self.blobs.items():
                    try:
                        node.registry().holds("team/app", digest, data)
                        self.count += 1
                    except Exception as error:
                        self.failures.append(f"node {node.id}, {digest}: {error}")

    def __exit__(self, kind, *_):
        super().__exit__()
        if kind is None:
            check(not self.failures, f"{len(self.failures)} pulls failed: {self.failures[:3]}")
            check(self.count > 0, "nothing was pulled meanwhile")


def pushed(cluster):
    blobs = [os.urandom(BLOB_BYTES) for _ in range(BLOBS)]
    for data in blobs:
        cluster.registry().push_blob("team/app", data)
    for node in cluster.nodes:
        wait_for(lambda: len(blob_files(node)) == BLOBS, f"node {node.id} holds every blob", 60)
    # A damaged copy that does not count yet is no loss, and would not be told of.
    wait_for(lambda: complete(cluster.nodes[0], len(cluster.nodes)), "every copy is counted", 60)
    return {sha256(data): data for data in blobs}


def is_whole(node, blobs):
    files = {path.name: path for path in blob_files(node)}
    return all(files.get(digest.split(":")[1]) is not None
               and files[digest.split(":")[1]].read_bytes() == data for digest, data in blobs.items())


@scenario("heal-lost-files", "the blob files of one node are deleted under load: pulls go on, the copies come back (F-29)")
def lost_files():
    with Cluster(3, SETTINGS) as cluster:
        blobs, victim = pushed(cluster), cluster.nodes[1]
        with Pulls(cluster.nodes, blobs):
            for path in blob_files(victim):
                path.unlink()
            wait_for(lambda: is_whole(victim, blobs), "every copy is back", 90)
        wait_for(lambda: all(one["missing_copies"] == 0 for one in asked(cluster, "repair", "status")),
                 "no copy is missing", 30)
        states = {one["state"] for node in asked(cluster, "repair", "status") for one in node["states"]}
        check(states == {"up"}, f"a node that lost files is not down: {states}")
        compared = [f"node {node.id}: blob directory checked " for node in cluster.nodes]
        wait_for(lambda: all(words in clusterctl(cluster, "repair", "status") for words in compared),
                 "every node tells of its checks", 30)
        lost = f"node {victim.id}: 0 suspect copies are being verified; since startup {BLOBS} were found damaged or missing"
        wait_for(lambda: lost in clusterctl(cluster, "repair", "status"), "the lost copies are told of", 30)
        page = Client([victim.url]).request("GET", "/metrics")
        check(page.status == 200 and b"argosy_heal_repairs_done" in page.body, f"no metrics: {page}")


@scenario("heal-first-check", "files that go while a node is stopped are missed and made again soon after its start")
def first_check():
    # The next check would come after an hour.
    settings = "[repair]\ninterval_ms = 500\ncheck_first_ms = 2000\n"
    with Cluster(3, settings) as cluster:
        blobs, victim = pushed(cluster), cluster.nodes[2]
        victim.stop()
        for path in blob_files(victim):
            path.unlink()
        victim.start()
        victim.wait_ready()
        wait_for(lambda: is_whole(victim, blobs), "every copy is back", 60)
        counted = asked(cluster, "repair", "status")[2]
        check(counted["checks"] == 1 and counted["next_check_ms"] > 3_000_000, f"more than the first check: {counted}")


@scenario("heal-flipped-bits", "bits flip on all disks but one: no wrong byte, the scrub finds and repairs them (F-27, F-28)")
def flipped_bits():
    with Cluster(3, SETTINGS) as cluster:
        blobs = pushed(cluster)
        for node in cluster.nodes[:2]:
            for path in blob_files(node):
                flip_a_bit(path)
        with Pulls(cluster.nodes, blobs):
            clusterctl(cluster, "scrub", "start")
            for node in cluster.nodes[:2]:
                wait_for(lambda: is_whole(node, blobs), f"every copy of node {node.id} is whole", 120)
            wait_for(lambda: all(one["pass"] > 0 and not one["running"] for one in asked(cluster, "scrub", "status")),
                     "every scrub has ended", 60)
        for one in asked(cluster, "scrub", "status"):
            check(not one["unrecoverable"] and not one["damaged_manifests"], f"not repaired: {one}")
        kept = sum(one["quarantine_files"] for one in asked(cluster, "scrub", "status"))
        # Once the log has dropped a copy, the sweeper or repair may reach its file before the quarantine does.
        files = [path for node in cluster.nodes for path in (node.directory / "data/blobs/quarantine").glob("*")]
        check(0 < kept == len(files) <= 2 * BLOBS, f"{len(files)} files are in quarantine, the status says {kept}")
        check(not any(sha256(path.read_bytes()) in blobs for path in files), "an intact copy is in quarantine")
        clusterctl(cluster, "scrub", "status")
        clusterctl(cluster, "repair", "status")


@scenario("heal-push-again",
          "the only copy of a layer is damaged, and the node was restarted since: skopeo pushes the image again, and it is whole")
def push_again():
    with Cluster(1, SETTINGS) as cluster, client(Skopeo) as one:
        node, = cluster.nodes
        image, reference = one.make(), f"{node.host}/team/app:v1"
        one.push(image, reference)
        layer, = blob_files(node)
        flip_a_bit(layer)
        clusterctl(cluster, "scrub", "start")

        def unrecoverable():
            return asked(cluster, "scrub", "status")[0]["unrecoverable"]

        wait_for(lambda: unrecoverable() == [f"sha256:{layer.name}"], "the damage is found", 60)
        node.restart()
        node.wait_ready()
        check(unrecoverable() == [f"sha256:{layer.name}"], "the damage was forgotten")
        one.push(image, reference)
        check(one.pull(image, reference) == image, "another image came back")
        wait_for(lambda: not unrecoverable(), "nothing is damaged", 30)


@scenario("heal-down-node", "a node that stays away is down: its copies are made elsewhere, and trimmed when it is back",
          slow=True)
def down_node():
    settings = ("[raft]\ntick_ms = 200\n[replication]\ncopies = 3\nwrite_copies = 3\n"
                "[repair]\ninterval_ms = 500\nsuspect_after_ms = 1000\ndown_after_ms = 4000\ntrim_delay_ms = 3000\n")
    with Cluster(5, settings) as cluster:
        for _ in range(12):
            cluster.registry().push_blob("team/app", os.urandom(BLOB_BYTES))
        victim, others = cluster.nodes[4], cluster.nodes[:4]

        def copies(nodes):
            return sum(len(blob_files(node)) for node in nodes)

        wait_for(lambda: copies(cluster.nodes) == 36, "three copies each", 60)
        victim.stop()
        wait_for(lambda: copies(others) == 36, "three copies each on the nodes that are left", 90)
        victim.start()
        victim.wait_ready()
        wait_for(lambda: copies(cluster.nodes) == 36, "no copy too many", 90)
