"""An edge behind a thin link, routed clients, and image sets against `skopeo sync`."""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

from benches.tending import say
from harness.cluster import Cluster, wait_for
from harness.probes import admin, peak_memory_mib
from harness.registry import expect, in_parallel, sha256
from harness.remotes import client, distribution
from harness.shell import run
from harness.thin_link import far_edge

MIB = 1 << 20
RATE = 625_000


def thin(_: Any) -> None:
    with far_edge() as (hub, edge, link):
        cold, routed = ([os.urandom(size * MIB) for size in (9, 9, 2, 2)] for _ in range(2))
        hub.registry().image("app", "cold", cold)
        hub.registry().image("app", "routed", routed)
        admin(hub, "route", "add", "127.0.0.0/8", "--region", "far")
        wait_for(lambda: not admin(hub, "route", "explain", "127.0.0.1")["nodes"][0]["obstacle"], "the edge", 20)
        link.bytes_per_second, link.round_trip_seconds = RATE, 0.6
        before, started = link.carried, time.monotonic()
        expect(edge.registry().manifest("app", "cold"), 200)
        in_parallel(lambda layer: expect(edge.registry(300).blob("app", sha256(layer)), 200).status, cold, 3)
        say("cold pull at 5 Mbit/s and 600 ms", f"{22 * MIB / (time.monotonic() - started) / RATE:.2f} of the link")
        say("bytes that crossed", f"{(link.carried - before) / (22 * MIB):.3f}x the image")

        def pull(layer: bytes) -> int:
            response = hub.registry().blob("app", sha256(layer))
            if response.status == 200:
                return len(layer)
            url = urlsplit(response.header("Location"))
            expect(edge.registry(300).request("GET", f"{url.path}?{url.query}"), 200)
            return 0

        before = link.carried
        direct = sum(in_parallel(lambda _: sum(in_parallel(pull, routed, 3)), range(20), 20))
        say("20 routed clients", f"{(link.carried - before + direct) / (22 * MIB):.3f} images crossed")


def apply(url: str, images: list[str], directory: Path) -> tuple[float, int]:
    """The seconds that a new node takes, and its peak memory."""
    (directory / "images.txt").write_text("\n".join(f"origin.test/{image}" for image in images))
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        admin(node, "upstream", "add", "origin", url, "--namespace", "origin.test")
        started = time.monotonic()
        admin(node, "imageset", "apply", "bench", "-f", directory / "images.txt", "--wait")
        return time.monotonic() - started, peak_memory_mib(node)


def sets(_: Any) -> None:
    with TemporaryDirectory() as name, distribution(Path(name)) as url, Cluster(1) as other:
        directory, names = Path(name), [f"app{number}" for number in range(40)]
        in_parallel(lambda one: client(url).image(one, "v1", [os.urandom(MIB) for _ in range(3)]).digest, names, 4)
        wanted = {url.removeprefix("http://"): {"tls-verify": False, "images": {one: ["v1"] for one in names}}}
        (directory / "sync.yaml").write_text(json.dumps(wanted))
        started = time.monotonic()
        sync = ["sync", "--src=yaml", "--dest=docker", "--dest-tls-verify=false", "--preserve-digests"]
        run("skopeo", "--insecure-policy", *sync, directory / "sync.yaml", other.nodes[0].host)
        by_skopeo = time.monotonic() - started
        seconds, _ = apply(url, [f"{one}:v1" for one in names], directory)
        say("a set of 40 images of 3 MiB", f"{seconds / by_skopeo:.2f}x the time of skopeo sync")

        def push(number: int) -> None:
            image = other.registry().image(f"many{number}", push=False)
            for first in range(0, 100, 10):
                tags = "&".join(f"tag=v{tag}" for tag in range(first, first + 10))
                expect(other.registry().put_manifest(f"many{number}", f"{image.digest}?{tags}", image.body), 201)

        in_parallel(push, range(100), 8)
        images = [f"many{number}:v{tag}" for number in range(100) for tag in range(100)]
        (few, _), (many, peak) = (apply(other.nodes[0].url, images[:count], directory) for count in (1000, 10_000))
        say("10,000 references", f"{many / few:.1f}x the time of 1,000, {many:.0f} s, {peak} MiB")


PARTS: dict[str, Callable[[Any], None]] = {"thin": thin, "imagesets": sets}
