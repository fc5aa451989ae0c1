"""Far sites: throughput over real TCP with delay, crossings of the long link, and round trips."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benches.tending import say
from harness.cluster import Node
from harness.contents import Contents
from harness.logins import add_user, bearer, caller, ping
from harness.long_link import NETWORK, long_link
from harness.machines import Apart, Machines
from harness.probes import admin, leader_of, peak_memory_mib
from harness.regions import FAR_APART, form, regions
from harness.registry import OCI_CONFIG, OCI_LAYER, descriptor, encode, expect, in_parallel, sha256
from harness.shell import run
from harness.world import World, wait_votes

MIB, NAME = 1 << 20, "bench/far"
LINK_BYTES_PER_SECOND, ROUND_TRIP = 125e6, 0.15
# Long, so that CPU time does not pass for round trips.
COUNTED_ROUND_TRIP = 0.4


class Linked(Apart):
    def way(self, node: Node, other: Node) -> str:
        return node.grpc if node is other else f"{NETWORK}.{other.id}:5100"


@contextlib.contextmanager
def hub_and_edge(congestion: str, settings: str = "") -> Iterator[list[Node]]:
    with Machines("198.19.254", [1, 2]) as machines, long_link(machines, ROUND_TRIP, LINK_BYTES_PER_SECOND, congestion):
        machines.plug_this_process(9)
        with Linked(machines, FAR_APART + settings) as cluster:
            for node in cluster.nodes:
                node.environment = {"ARGOSY__GRPC__LISTEN": "0.0.0.0:5100", "ARGOSY__GRPC__ADVERTISE": node.grpc}
            form(cluster, ["hub"], ["far"])
            yield cluster.nodes
        run("ip", "link", "delete", machines.prefix)


def seconds(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def curl(*words: object) -> None:
    run("curl", "--noproxy", "*", "--fail", "--silent", "--show-error", "--output", os.devnull, *words)


def pull(node: Node, digest: str) -> None:
    curl(f"{node.url}/v2/{NAME}/blobs/{digest}")


def push(node: Node, mib: int) -> tuple[str, float]:
    """The digest of a new blob, and the seconds of its upload."""
    data, file = os.urandom(MIB) * mib, node.directory / os.urandom(8).hex()
    file.write_bytes(data)
    digest = sha256(data)
    took = seconds(partial(curl, "--upload-file", file, f"{node.url}{node.registry().start(NAME)}?digest={digest}"))
    file.unlink()
    return digest, took


def throughput(title: str, mib: int, congestion: str, settings: str = "") -> None:
    with hub_and_edge(congestion, settings) as (hub, edge):
        to_edge = seconds(partial(pull, edge, push(hub, mib)[0]))
        rates = [mib * MIB / took for took in (to_edge, push(edge, mib)[1])]
        shown = [f"{rate / 1e6:.0f} MB/s, {rate / LINK_BYTES_PER_SECOND:.2f}x of the link" for rate in rates]
        say(f"{mib} MiB, {title}", "to an edge {}; from it {}".format(*shown))


def memory() -> None:
    with hub_and_edge("cubic") as (hub, edge):
        digests = [push(hub, 96)[0] for _ in range(16)]
        took = seconds(lambda: in_parallel(partial(pull, edge), digests))
        in_parallel(partial(push, edge), [96] * 16)
        peaks = f"peak {peak_memory_mib(hub)} MiB at the hub, {peak_memory_mib(edge)} at the edge"
        say("16 pulls, then 16 pushes at once", f"{peaks}; pulls {16 * 96 * MIB / took / 1e6:.0f} MB/s")


def region() -> None:
    with regions(["hub"], ["far"] * 3) as cluster:
        hub, *edges = cluster.nodes
        small, shared, large = (hub.registry().push_blob(NAME), push(hub, 32)[0], push(hub, 96)[0])
        in_parallel(lambda edge: pull(edge, small), edges)
        cluster.network.delay_seconds, before = (COUNTED_ROUND_TRIP / 2, cluster.crossed())
        in_parallel(lambda edge: pull(edge, shared), edges)
        say("crossings, three edges at once", f"{(cluster.crossed() - before) / 32 / MIB:.2f}")
        took = seconds(lambda: expect(edges[0].registry().blob(NAME, large, headers={"Range": "bytes=-1000"}), 206))
        say("last bytes of an uncached 96 MiB blob", f"{took / COUNTED_ROUND_TRIP:.1f} round trips")


def docker(node: Node, login: str) -> tuple[float, float]:
    """The round trips of docker's requests for a push and for a pull, one after another."""
    blobs = [os.urandom(4096), os.urandom(4096)]
    config, layer = descriptor(OCI_CONFIG, blobs[0]), descriptor(OCI_LAYER, blobs[1])
    body, started = (encode({"schemaVersion": 2, "config": config, "layers": [layer]}), time.monotonic())
    ping(None, node)
    registry = caller(bearer(login, node, f"repository:{NAME}:pull,push"), node)
    for data in blobs:
        expect(registry.blob(NAME, sha256(data), "HEAD"), 404)
        expect(registry.finish(registry.patch(registry.start(NAME), data).location(), sha256(data)), 201)
    registry.push_manifest(NAME, "v1", body)
    pushed = time.monotonic()
    expect(node.registry().manifest(NAME, "v1", "HEAD"), 401)
    registry = caller(bearer(login, node, f"repository:{NAME}:pull"), node)
    expect(registry.manifest(NAME, "v1", "HEAD"), 200)
    expect(registry.manifest(NAME, sha256(body)), 200)
    for data in blobs:
        expect(registry.blob(NAME, sha256(data)), 200)
    return (pushed - started) / COUNTED_ROUND_TRIP, (time.monotonic() - pushed) / COUNTED_ROUND_TRIP


def round_trips() -> None:
    with regions(["a", "b", "c"], []) as cluster:
        leader = leader_of(cluster.nodes)
        login = add_user(leader, "ci", "admin")
        admin(leader, "auth", "enable")
        cluster.network.delay_seconds = COUNTED_ROUND_TRIP / 2
        for title, node in (("the leader", leader), ("a follower", cluster.nodes[leader.id % 3])):
            medians = [sorted(runs)[2] for runs in zip(*[docker(node, login) for _ in range(5)], strict=True)]
            say(f"round trips at {title}", "push {:.1f}, pull {:.1f}".format(*medians))


def blob_times(world: World, contents: Contents) -> list[float]:
    """The median seconds of a blob's push through each region, and then of its pull there."""

    def request(node: Node, method: str, path: str, body: bytes | None = None) -> None:
        status, text = contents.request(node, method, path, body)
        assert status in (200, 201), (status, text)

    pushes, pulls = [], []
    for region in ("eu", "us", "asia"):
        node, blobs = world.of(region)[0], [os.urandom(4096) for _ in range(15)]
        paths = [(f"blobs/uploads/?digest={sha256(data)}", data) for data in blobs]
        pushes.append(median(seconds(partial(request, node, "POST", *path)) for path in paths))
        pulls.append(median(seconds(partial(request, node, "GET", f"blobs/{sha256(data)}")) for data in blobs))
    return pushes + pulls


def goals(bench: Any) -> None:
    """What the survival goal costs with the same voters, at round trips of 90, 150 and 250 ms."""
    os.environ["ARGOSY_BIN_DIR"] = str(bench.options.binaries)
    for voters in (3, 5):
        rows = {}
        # A fleet prints the logs of its machines when it ends.
        with contextlib.redirect_stdout(None), TemporaryDirectory() as directory, World(Path(directory)) as world:
            first, *_ = world.grow("eu us asia eu us asia eu")
            first.admin("autopilot", "enable", f"--max-voters={voters}", "--leader-region=eu")
            wait_votes(first, "eu us asia" if voters == 3 else "eu eu us us asia")
            first.admin("autopilot", "disable")
            contents = Contents(world.ca, first.admin("token", "create", "admin")["token"])
            world.routes.is_far = True
            for goal in ("zone", "region"):
                first.admin("placement", "goal", goal)
                times = [f"{took * 1000:.0f}" for took in blob_times(world, contents)]
                rows[goal] = f"push {', '.join(times[:3])} ms; pull {', '.join(times[3:])} ms"
        for goal, shown in rows.items():
            say(f"{voters} voters, goal {goal}: a blob in eu, us, asia", shown)


def distance(bench: Any) -> None:
    """1 Gbit/s at 150 ms. Needs root."""
    os.environ["ARGOSY_BIN_DIR"] = str(bench.options.binaries)
    throughput("one connection", 256, "cubic", "[replication]\nstripe_memory_bytes = 0\n")
    throughput("cubic", 256, "cubic")
    throughput("cubic", 2048, "cubic")
    throughput("bbr", 2048, "bbr")
    memory()
    region()
    round_trips()


PARTS = {"distance": distance, "goals": goals}
