"""Disks that are full, and blobs that rot on one of them."""

import contextlib
import os
import time
from collections import Counter
from pathlib import Path

from harness.background import Background
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken
from harness.registry import OCI_CONFIG, OCI_LAYER, check, descriptor, encode, expect, in_parallel, sha256
from harness.shell import run
from operating import clusterctl
from scenarios import scenario

DISK_BYTES = 160 << 20
# The default reserve is larger than these disks.
FLOOR = "[storage]\nmin_free_bytes = 16777216\n"
BLOB_BYTES = 3 << 20
# A reserve is made where three times as much is free.
RESERVE_BYTES = 32 << 20
RESERVED = f"""
[raft]
tick_ms = 100

[gc]
interval_ms = 200
grace_ms = 5000
quarantine_ms = 500
undelete_ms = 1500
verify_interval_ms = 100

[storage]
min_free_bytes = {40 << 20}
reserve_bytes = {RESERVE_BYTES}
"""


class SmallDisks(Cluster):
    """A cluster whose data directories are small file systems in memory."""

    def __enter__(self):
        check(os.geteuid() == 0, "mounting a small disk needs root")
        for node in self.nodes:
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "argosy-test", node.directory / "data")
        return super().__enter__()

    def __exit__(self, kind, value, traceback):
        # Nodes first: a disk in use cannot be unmounted.
        self.kill(kind is not None)
        for node in self.nodes:
            run("umount", "--lazy", node.directory / "data", check=False)
        super().__exit__(kind, value, traceback)


def fill(node):
    """Takes every byte of the node's disk that is free now, and none that the node gives up meanwhile."""
    # Around the file: closing it writes what is left in its buffer, and fails, too.
    with contextlib.suppress(OSError), open(node.directory / "data/filler", "wb") as filler:
        disk = os.statvfs(node.directory / "data")
        for _ in range(disk.f_bavail):
            filler.write(b"\0" * disk.f_frsize)
        filler.flush()


def leave_a_little(node):
    """Fills the disk into its reserve: too little for uploads, enough for the log at any moment."""
    disk = os.statvfs(node.directory / "data")
    with open(node.directory / "data/filler", "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, disk.f_bavail * disk.f_frsize - (8 << 20))


def empty(node):
    (node.directory / "data/filler").unlink()


def refused_cleanly(registry, data):
    """A blob that finds no room: an error with a body, nothing stored, and the connection in order."""
    digest = sha256(data)
    response = registry.request("POST", "/v2/team/app/blobs/uploads/")
    if response.status == 202:
        response = registry.finish(response.location(), digest, data)
    check(response.status in (429, 503, 507), f"wanted 429, 503 or 507, got {response}")
    check(response.codes(), f"no error body: {response.body[:100]!r}")
    registry.absent("team/app", digest)


@scenario("disk-full-one", "a full disk on one node: the others go on, it serves reads, and it comes back", slow=True)
def one_disk_full():
    with SmallDisks(3, FLOOR) as cluster:
        before = cluster.registry().image("team/app", "before")
        data = os.urandom(BLOB_BYTES)
        digest = cluster.registry().push_blob("team/app", data)
        for node in cluster.nodes:
            others = [one for one in cluster.nodes if one is not node]
            leave_a_little(node)
            goes_on(others, f"low{node.id}")
            node.registry().holds("team/app", digest, data)
            check(node.registry().manifest("team/app", "before").body == before.body, "other bytes")
            expect(node.registry().request("DELETE", f"/v2/team/app/manifests/low{node.id}-0"), 202)
            # Now without room even for the log: this node may stop, but it has to come back.
            fill(node)
            goes_on(others, f"full{node.id}")
            empty(node)
            wait_for(lambda: revived(node), f"node {node.id} is ready", 60)
            cluster.wait_ready()
            node.registry().holds("team/app", digest, data)
            check(node.registry().manifest("team/app", f"full{node.id}-1").status == 200, "it missed what happened")


def revived(node):
    """Whether it is ready. One that ended is started, as its service manager does."""
    if node.process.poll() is not None:
        node.kill()
        node.start()
    return node.registry(5).request("GET", "/readyz").status == 200


def goes_on(nodes, tag):
    """Images are pushed through each of these nodes and readable from each of them."""
    for number, node in enumerate(nodes):
        image = node.registry().image("team/app", f"{tag}-{number}")
        for other in nodes:
            check(other.registry().manifest("team/app", image.digest).body == image.body, "other bytes")
            other.registry().holds("team/app", sha256(image.layers[0]), image.layers[0])


@scenario("disk-full-all", "full disks: uploads fail cleanly, reads and deletes go on, it heals", slow=True)
def all_disks_full():
    with SmallDisks(3, FLOOR) as cluster:
        data, other = os.urandom(BLOB_BYTES), os.urandom(BLOB_BYTES)
        digest = cluster.registry().push_blob("team/app", data)
        image = cluster.registry().image("team/app", "v1")
        cluster.registry().push_manifest("team/app", "v2", image.body)
        for node in cluster.nodes:
            leave_a_little(node)
        for node in cluster.nodes:
            refused_cleanly(node.registry(), other)
        for node in cluster.nodes:
            node.registry().holds("team/app", digest, data)
            check(node.registry().manifest("team/app", "v1").body == image.body, "other bytes")
        # Deletes are how room is made: they must not need the room they make.
        expect(cluster.registry().request("DELETE", "/v2/team/app/manifests/v2"), 202)
        expect(cluster.registry().request("DELETE", f"/v2/team/app/manifests/{image.digest}"), 202)
        for node in cluster.nodes:
            empty(node)
        wait_for(lambda: cluster.registry().push_blob("team/app", other), "uploads work again", 60)


def has_reserve(node):
    """Its blocks are there."""
    path = node.directory / "data/raft/reserve"
    return path.exists() and path.stat().st_size == RESERVE_BYTES


class Tagging(Background):
    """Sets tags through every node, as quickly as they are taken, and counts the answers."""

    def __init__(self, nodes, body):
        super().__init__([self.tag] * len(nodes))
        self.nodes, self.body, self.answers = nodes, body, Counter()

    def tag(self, number):
        registry, count = self.nodes[number].registry(), 0
        while not self.stopping.is_set():
            count += 1
            try:
                answer = registry.put_manifest("team/app", f"n{number}-{count}", self.body).status
            except (Broken, OSError) as error:
                answer = f"node {number + 1}: {error}"
            self.answers[answer] += 1


@contextlib.contextmanager
def uncollected(node):
    """No garbage is collected meanwhile: on a busy machine a push may take longer than a short grace."""
    clusterctl(node, "gc", "pause")
    yield
    clusterctl(node, "gc", "resume")


def push_large(registry):
    """An image that takes up as much as the reserve; the path of its manifest."""
    layers, config = [os.urandom(BLOB_BYTES) for _ in range(RESERVE_BYTES // BLOB_BYTES)], encode({})
    for data in (config, *layers):
        registry.push_blob("team/large", data)
    body = encode({"schemaVersion": 2, "config": descriptor(OCI_CONFIG, config),
                   "layers": [descriptor(OCI_LAYER, data) for data in layers]})
    return f"/v2/team/large/manifests/{registry.push_manifest('team/large', 'v1', body)}"


def heals(cluster, large):
    """A delete makes room for uploads."""
    expect(cluster.registry().request("DELETE", large), 202)
    data = os.urandom(BLOB_BYTES)

    def works():
        """No manifest keeps the blob: it may be gone before a busy machine has read it everywhere."""
        digest = cluster.registry().push_blob("team/app", data)
        for node in cluster.nodes:
            node.registry().holds("team/app", digest, data)
        return True

    wait_for(works, "uploads work again", 60)


@scenario("disk-full-reserve", "disks without a free byte: the reserve keeps the log going, deletes make room, nobody restarts",
          slow=True, alone=True)
def reserve():
    with SmallDisks(3, RESERVED) as cluster:
        registry = cluster.registry()
        with uncollected(cluster.nodes[0]):
            small, large = registry.image("team/app", "small"), push_large(registry)
        wait_for(lambda: all(map(has_reserve, cluster.nodes)), "a reserve on every node", 20)
        with Tagging(cluster.nodes, small.body) as tagging:
            in_parallel(fill, cluster.nodes)
            # At once, and not when the reserve has been given up.
            expect(registry.request("DELETE", "/v2/team/app/manifests/small"), 202)
            wait_for(lambda: not any(map(has_reserve, cluster.nodes)), "no reserve is kept on a full disk", 10)
            wait_for(lambda: tagging.answers[507], "a manifest is refused", 20)
        # Manifests are refused like uploads: what is left is for deletes.
        check(tagging.answers.keys() <= {201, 507}, f"tags were answered {tagging.answers}")
        refused_cleanly(registry, os.urandom(BLOB_BYTES))
        heals(cluster, large)
        check(all(node.process.poll() is None for node in cluster.nodes), "a node ended")
        for node in cluster.nodes:
            empty(node)
        wait_for(lambda: all(map(has_reserve, cluster.nodes)), "the reserve is made again", 20)


@scenario("disk-full-busy", "disks fill while the log grows by megabytes: a node that stops has room when it is started again",
          slow=True)
def busy():
    with SmallDisks(3, RESERVED) as cluster:
        registry = cluster.registry()
        with uncollected(cluster.nodes[0]):
            body = registry.image("team/app", "first", annotations={"a": "b" * 100_000}).body
            large = push_large(registry)
        wait_for(lambda: all(map(has_reserve, cluster.nodes)), "a reserve on every node", 20)
        with Tagging(cluster.nodes, body) as tagging:
            # A database writes its buffers to new files now and then, and takes nothing more when one does not fit.
            wait_for(lambda: tagging.answers[201] > 50, "the log grows", 20)
            in_parallel(fill, cluster.nodes)
            time.sleep(0.5)
        wait_for(lambda: served(cluster), "every node is ready", 60)
        heals(cluster, large)


def served(cluster):
    """Starts the nodes that ended, as their service manager does, and says whether all serve pulls."""
    for node in cluster.nodes:
        if node.process.poll() is not None:
            said = node.tail(12)
            check("No space left on device" in said and "to repair the data" not in said, f"node {node.id} ended: {said}")
            node.kill()
            node.start()
    return all(node.registry(5).request("GET", "/readyz?for=pull").status == 200 for node in cluster.nodes)


def files_holding(node, data):
    """The files under the node's data directory that hold this blob."""
    probe, found = data[300_000:300_064], []
    for path in Path(node.directory / "data").rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # Some go while they are looked at.
            if path.is_file() and path.stat().st_size >= len(data) and probe in path.read_bytes():
                found.append(path)
    return found


@scenario("damaged-blob", "a blob that rots on one disk: no client notices, its bytes come from another node")
def damaged_blob():
    with Cluster() as cluster:
        for damage in ("flip", "truncate", "remove"):
            data = os.urandom(BLOB_BYTES)
            digest = cluster.registry().push_blob("team/app", data)
            for node in cluster.nodes:
                wait_for(lambda: files_holding(node, data), f"node {node.id} holds its copy", 30)
            victim = cluster.nodes[0]
            spoil(files_holding(victim, data), damage, data)
            ranges = ((0, BLOB_BYTES - 1), (1_000_000, 1_000_063), (299_900, 300_100), (3_000_000, 3_000_001))
            for first, last in ranges:
                part = expect(victim.registry().blob("team/app", digest, headers={"Range": f"bytes={first}-{last}"}), 206)
                check(part.body == data[first:last + 1], f"{damage}, bytes={first}-{last}: wrong bytes were sent")
            victim.registry().holds("team/app", digest, data)


def spoil(paths, damage, data):
    for path in paths:
        if damage == "remove":
            path.unlink()
            continue
        at = path.read_bytes().index(data[300_000:300_064])
        with open(path, "r+b") as file:
            if damage == "truncate":
                file.truncate(at)
            else:
                file.seek(at)
                file.write(bytes([data[300_000] ^ 1]))


@scenario("lost-disk-read", "a node without its copy fetches it once for many clients at the same time", slow=True)
def fetch_on_miss():
    with Cluster(3, "[replication]\ncopies = 2\nwrite_copies = 2\n") as cluster:
        data = os.urandom(24 << 20)
        digest = cluster.nodes[0].registry().push_blob("team/app", data)
        missing = [node for node in cluster.nodes if not files_holding(node, data)]
        check(missing, "every node holds the blob although two copies were asked for")
        in_parallel(lambda _: missing[0].registry().holds("team/app", digest, data), range(12), threads=12)
