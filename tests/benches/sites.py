"""Thin and flapping links, routed clients, and image sets: against `skopeo sync`, and from a large pod list."""

import json
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

from benches.airgap import timed
from benches.tending import say
from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, peak_memory_mib
from harness.registry import expect, in_parallel, sha256
from harness.remotes import client, distribution
from harness.shell import run
from harness.thin_link import far_edge, thin_link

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


def flapping(_: Any) -> None:
    rate, sizes = 250_000, [[300_000] * 4] * 8 + [[4_000_000, 1_000_000]] * 2
    total = sum(map(sum, sizes))
    with Cluster(1) as public, Cluster(1) as site, thin_link() as link, TemporaryDirectory() as name:
        for number, layers in enumerate(sizes):
            public.registry().image(f"app{number}", "v1", [os.urandom(size) for size in layers])
        admin(site.nodes[0], "upstream", "add", "origin", f"http://{link.forward(public.nodes[0].host)}")
        (Path(name) / "images.txt").write_text("\n".join(f"origin/app{number}:v1" for number in range(len(sizes))))
        link.bytes_per_second, link.round_trip_seconds, ended = rate, 0.6, threading.Event()

        def flap() -> None:
            ended.wait(20)
            while not ended.is_set():
                link.down(3)
                ended.wait(23)

        threading.Thread(target=flap, daemon=True).start()
        started = time.monotonic()
        admin(site.nodes[0], "imageset", "apply", "bench", "-f", Path(name) / "images.txt", "--wait")
        share = total / (time.monotonic() - started) / rate
        ended.set()
        say("a set at 2 Mbit/s and 600 ms, down for 3 s in 23", f"{share:.2f} of the link")
        say("bytes that crossed", f"{link.carried / total:.3f}x the set")


def pod_list(_: Any) -> None:
    env = [{"name": f"SETTING_{number}", "value": "x" * 40} for number in range(40)]
    forms = {
        "JSON": ('{"items": [{}', ', {"kind": "Pod", "spec": %s}', "]}"),
        "YAML": ("items:\n", "- kind: Pod\n  spec: %s\n", ""),
    }
    with Cluster(1) as cluster, TemporaryDirectory() as name:
        path = Path(name) / "pods"
        for form, (start, pod, end) in forms.items():
            # In pieces, because a child's peak includes this process's memory.
            with path.open("w") as file:
                file.write(start)
                while file.tell() < 100 * MIB:
                    file.write(pod % json.dumps({"containers": [{"image": f"app:{file.tell() % 499}", "env": env}]}))
                file.write(end)
            words = ["--endpoints", cluster.nodes[0].grpc, "imageset", "apply", "pods", "-f", path]
            seconds, peak = timed(binary("clusterctl"), *words)
            say(f"a pod list of 100 MiB in {form}", f"{peak} MiB, {seconds:.1f} s")


PARTS: dict[str, Callable[[Any], None]] = {"thin": thin, "imagesets": sets, "flapping": flapping, "pods": pod_list}
