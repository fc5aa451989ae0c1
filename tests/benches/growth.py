"""How a cluster grows: with its manifests, and with its edges."""

import contextlib
import http.client
import random
import statistics
import subprocess
import time
from collections.abc import Callable
from typing import Any

from benches.large import QUIET, allocated_mib
from benches.members import start_waiting
from benches.table import ACCEPT
from benches.tending import argosy, ask, say

# As `collect --fill` names them.
IMAGES_PER_REPOSITORY = 1000
EDGES = 10


def latency(endpoint: str, path: Callable[[], str], count: int = 2000) -> str:
    millis = []
    with contextlib.closing(http.client.HTTPConnection(endpoint, timeout=60)) as connection:
        for _ in range(count):
            target, started = path(), time.monotonic()
            connection.request("GET", target, headers={"Accept": "*/*"})
            response = connection.getresponse()
            response.read()
            millis.append((time.monotonic() - started) * 1000)
            if response.status != 200:
                raise RuntimeError(f"{target}: {response.status}")
    return f"p50 {statistics.median(millis):.2f} ms, p99 {statistics.quantiles(millis, n=100)[98]:.2f} ms"


def pushes(bench: Any, server: Any) -> str:
    result = bench.load(server, "images", clients=8, count=400)
    times = f"p50 {result['p50']:.0f} ms, p99 {result['p99']:.0f} ms, CPU {result['cpu_op'] / 1000:.1f} ms"
    return f"{result['ops']:.0f}/s, {times}"


def with_manifests(bench: Any, images: int) -> None:
    chance = random.Random(1)

    def any_tag() -> str:
        image = chance.randrange(images)
        return f"/v2/bench/{image // IMAGES_PER_REPOSITORY:04}/manifests/image-{image}"

    with argosy(bench, 1, QUIET) as server:
        data, endpoint = f"{server.home}/data-1", server.endpoints[0]
        server.kill(0)
        subprocess.run([f"{bench.options.binaries}/collect", "--images", str(images), "--fill", data], check=True)
        started = time.monotonic()
        server.revive(0)
        server.wait("/readyz")
        say(f"{images:,} manifests", f"ready after {time.monotonic() - started:.1f} s")
        say("  state", f"{allocated_mib(f'{data}/state'):,.0f} MiB")
        say("  GET of a random tag", latency(endpoint, any_tag))
        say("  push small images", pushes(bench, server))
        say("  peak memory", f"{server.memory_mib('VmHWM'):.0f} MiB")


def manifests(bench: Any) -> None:
    for images in [bench.options.images] if bench.options.images else [100_000, 1_000_000]:
        with_manifests(bench, images)


def add_edge(bench: Any, server: Any) -> str:
    number = start_waiting(bench, server, blobs="cache")
    time.sleep(1)
    ask(bench, server, "member", "add", f"{number}={server.waiting}", "--timeout", "60")
    return str(server.waiting_http)


def edges(bench: Any) -> None:
    with argosy(bench, 3) as server:
        bench.load(server, "tags", count=1, repository="bench/tags")
        readers, path = server.endpoints, "/v2/bench/tags/manifests/tag-000000"
        for count in (0, EDGES):
            readers = [add_edge(bench, server) for _ in range(count)] or readers
            time.sleep(2)
            before = server.cpu_seconds()
            time.sleep(5)
            say(f"3 voters and {count} edges", f"idle {(server.cpu_seconds() - before) / 5:.1%} of a core, together")
            say("  push small images", pushes(bench, server))
            say("  GET of a tag", latency(readers[-1], lambda: path))
            keys = {"clients": 30, "count": 10**7, "seconds": 2, "accept": ACCEPT, "path": path}
            rate = bench.load(server, "manifests", endpoints=",".join(readers), **keys)["ops"]
            say("  the same, 30 clients", f"{rate:,.0f}/s")
            say("  peak memory of a node", f"{server.memory_mib('VmHWM'):.0f} MiB")


PARTS: dict[str, Callable[[Any], None]] = {"growth": manifests, "many-edges": edges}
