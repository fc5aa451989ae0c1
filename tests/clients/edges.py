"""Nodes that do not hold: an edge behind a long link, and a witness between two sites, both set up as the manual says."""

import contextlib
import os
import re
from pathlib import Path

from faults import patiently, whole
from harness.cluster import Cluster, wait_for
from harness.http_raw import Connection
from harness.network import Network
from harness.registry import check, expect, in_parallel, sha256
from healing import blob_files
from leaving import ctl, refused
from operating import clusterctl, complete, status
from scenarios import scenario

MANUAL = Path(__file__).resolve().parents[2] / "deploy/docs"
ONE_WAY_SECONDS = 0.025
MIB = 1 << 20
CACHE_BYTES = 12 * MIB
CLIENTS = 30
LOCAL = {"Argosy-Read": "local"}


def documented(page, title):
    """The settings in a section of the manual, in their order."""
    section = (MANUAL / page).read_text().split(f"## {title}\n", 1)[1].split("\n## ", 1)[0]
    return re.findall(r"```toml\n(.*?)```", section, re.S)


class WithEdge(Cluster):
    """Three nodes side by side, and a fourth one behind a long link, configured as the manual says."""

    def __init__(self, network):
        self.far = network
        super().__init__(4, start=False)

    def configuration(self, node, settings):
        *near, edge = self.nodes
        if node is not edge:
            members = "".join(f'    {{ id = {one.id}, grpc = "{one.grpc}" }},\n' for one in near)
            return (f'[node]\nid = {node.id}\ndata_dir = "{node.directory}/data"\n\n[http]\nlisten = "{node.host}"\n\n'
                    f'[grpc]\nlisten = "{node.grpc}"\n\n[cluster]\nmembers = [\n{members}]\n')
        text, = documented("manual-setup.md", "Add an edge")
        members = ", ".join(f'{{ id = {one.id}, grpc = "{one.grpc if one is edge else self.far.link(edge, one)}" }}'
                            for one in self.nodes)
        for key, value in (("secret_file", f"members = [{members}]"), ("cache_max_bytes", f"cache_max_bytes = {CACHE_BYTES}"),
                           ("data_dir", f'data_dir = "{node.directory}/data"'), ("listen", f'listen = "{node.grpc}"')):
            text, count = re.subn(rf"(?m)^{key} = .*", value, text)
            check(count == 1, f"the manual's edge has {count} lines with {key}")
        return f'{text}\n[http]\nlisten = "{node.host}"\n'


def metric(node, name):
    page = expect(node.registry().request("GET", "/metrics"), 200).body.decode()
    found = re.search(rf"^{name} (\d+)$", page, re.M)
    check(found, f"node {node.id} has no {name}")
    return int(found.group(1))


def leave_early(node, digest):
    """A client that goes away after the first bytes."""
    host, port = node.host.split(":")
    with Connection((host, int(port))) as connection:
        connection.send(f"GET /v2/team/app/blobs/{digest} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        connection.socket.recv(1000)
        connection.abort()


@scenario("edge", "an edge behind a long link: one transfer for 30 clients, a full cache, a restart, prefetch, the others away")
def edge():
    with contextlib.closing(Network(ONE_WAY_SECONDS)) as network, WithEdge(network) as cluster:
        *near, far = cluster.nodes
        first = near[0]
        for node in near:
            node.start()
        cluster.wait_ready()
        large, small, other = os.urandom(8 * MIB), os.urandom(3 * MIB), os.urandom(3 * MIB)
        for data in (large, small, other):
            first.registry().push_blob("team/app", data)
        far.start()
        far.wait_answers()
        said = clusterctl(first, "member", "add", f"4={network.link(first, far)}")
        check("node 4 is a learner and is ready" in said, f"member add said {said!r}")
        refused(first, "and cannot be a voter", "member", "promote", "4")
        member = ctl(first, "member", "list")[3]
        check((member["duty"], member["region"], member["voter"]) == ("cache", "asia", False), f"{member}")
        one_transfer(network, far, large)
        full_cache(far, large, small, other)
        restarted(network, far, other)
        prefetched(first, far)
        sent = far.registry().image("team/sent", "v1")
        whole(first.registry(), "team/sent", sent, "v1")
        wait_for(lambda: complete(first, 3), "a push through the edge has its copies", 30)
        cut_off(network, far, sent, large)


def one_transfer(network, far, data):
    """However many clients come, whenever they come, and whatever part they want."""
    digest, before = sha256(data), network.carried(far)
    leave_early(far, digest)

    def pull(number):
        if number % 3:
            return far.registry().holds("team/app", digest, data)
        headers = {"Range": f"bytes={number * 1000}-{number * 1000 + 99_999}"}
        answer = expect(far.registry().blob("team/app", digest, headers=headers), 206)
        check(answer.body == data[number * 1000:number * 1000 + 100_000], "a range has other bytes")

    in_parallel(pull, range(CLIENTS), CLIENTS)
    carried = network.carried(far) - before
    check(metric(far, "argosy_replication_transfers") == 1, "more than one transfer")
    check(carried < 1.2 * len(data), f"the link carried {carried} bytes for a blob of {len(data)}")
    wait_for(lambda: metric(far, "argosy_cache_bytes") == len(data), "the blob is in the cache", 20)


def full_cache(far, large, small, other):
    """The third blob is one too many: the first one goes."""
    for data, bytes_after in ((small, len(large) + len(small)), (other, len(small) + len(other))):
        far.registry().holds("team/app", sha256(data), data)
        wait_for(lambda: metric(far, "argosy_cache_bytes") == bytes_after, f"{bytes_after} bytes in the cache", 20)
    check(metric(far, "argosy_cache_evictions") == 1, "more than one blob was evicted")
    check(sum(path.stat().st_size for path in blob_files(far)) == len(small) + len(other), "other files are on the disk")


def restarted(network, far, data):
    far.restart()
    far.wait_ready()
    wait_for(lambda: metric(far, "argosy_cache_blobs") == 2, "the edge knows again what is in its cache", 30)
    before = network.carried(far)
    far.registry().holds("team/app", sha256(data), data)
    check(metric(far, "argosy_replication_transfers") == 0, "the cache did not survive a restart")
    check(network.carried(far) - before < len(data) / 10, "the blob came over the link again")


def prefetched(first, far):
    """A tag in a chosen repository brings its image, before anybody asks."""
    blobs, misses = metric(far, "argosy_cache_blobs"), metric(far, "argosy_cache_misses")
    image = first.registry().image("team/ahead", "v1", layers=3)
    first.registry().image("elsewhere/app", "v1")
    wait_for(lambda: metric(far, "argosy_cache_blobs") == blobs + 4, "the image is fetched, and no other", 20)
    whole(far.registry(), "team/ahead", image, "v1")
    check(metric(far, "argosy_cache_misses") == misses, "a client waited for the link")


def cut_off(network, far, kept, gone):
    """What is in the cache is served as the read level allows, the rest is refused."""
    network.cut(far)
    registry = far.registry()
    for reference in (kept.digest, "v1"):
        answer = expect(registry.manifest("team/sent", reference, headers=LOCAL), 200)
        check(answer.body == kept.body, "the manifest has other bytes")
    for data in (kept.config, *kept.layers):
        check(expect(registry.blob("team/sent", sha256(data), headers=LOCAL), 200).body == data, "a blob has other bytes")
    expect(registry.blob("team/app", sha256(gone), headers=LOCAL), 503)
    network.heal()


@scenario("witness", "a third node becomes a witness; with one of two sites lost pulls go on, and pushes as the manual says")
def witness():
    duty, = documented("manual-setup.md", "Add a witness")
    weak = documented("edges.md", "Add a witness")[-1]
    with Cluster(3, start=False) as cluster:
        first, second, third = cluster.nodes
        for node in cluster.nodes:
            node.environment = {"ARGOSY__REPLICATION__COPIES_TIMEOUT_MS": "2000", "ARGOSY__REPAIR__INTERVAL_MS": "200"}
        cluster.start()
        # With so little time for copies a disk that stands still is a 503 now and then.
        image = patiently(lambda: first.registry().image("team/app", "v1", layers=2))
        wait_for(lambda: complete(first, 3), "three copies of every blob", 30)
        becomes_witness(cluster, re.search(r"blobs = .*\n", duty).group())
        check(blob_files(third) == [], "a witness has blobs")
        sent = patiently(lambda: third.registry().image("team/app", "sent"))
        for node in cluster.nodes:
            whole(node.registry(), "team/app", image, "v1")
            whole(node.registry(), "team/app", sent, "sent")
        wait_for(lambda: complete(first, 2), "two copies of every blob", 30)
        second.kill()
        wait_for(lambda: status(first)["leader"] in (1, 3), "somebody leads", 30)
        for node in (first, third):
            whole(node.registry(), "team/app", image, "v1")
            registry, data = node.registry(), os.urandom(100)
            expect(registry.finish(registry.start("team/app"), sha256(data), data), 503)
        for node in (third, first):
            with open(node.directory / "config.toml", "a") as file:
                file.write(weak)
            node.restart()
            node.wait_ready()
        wait_for(lambda: status(first)["write_copies"] == 1, "one copy is enough", 30)
        alone = patiently(lambda: third.registry().image("team/app", "alone"))
        second.start()
        cluster.wait_ready()
        wait_for(lambda: complete(first, 2), "two copies of every blob", 60)
        whole(second.registry(), "team/app", alone, "alone")


def becomes_witness(cluster, duty):
    """A node with copies says what is missing, goes on as before, and changes by itself."""
    first, _, third = cluster.nodes
    config = third.directory / "config.toml"
    config.write_text(config.read_text().replace("[node]\n", f"[node]\n{duty}"))
    third.restart()

    def waits():
        answer = third.registry().request("GET", "/readyz")
        return answer.status == 503 and b"drain it first (member drain 3)" in answer.body

    wait_for(waits, "node 3 says why it waits", 30)
    check(ctl(first, "member", "list")[2]["duty"] == "hold", "a node with copies is a witness")
    ctl(first, "member", "drain", "3")
    third.wait_ready()
    wait_for(lambda: ctl(first, "member", "list")[2]["duty"] == "none", "node 3 is a witness", 30)
    ctl(first, "member", "drain", "3", "--undo")
