"""What `clusterctl usage` costs in a large state."""

import concurrent.futures
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.large import QUIET, memory_mib
from benches.logins import TARGET
from benches.tending import argosy, ask, say
from benches.web import milliseconds
from harness.http_raw import Client
from harness.registry import Registry

IMAGES = 100_000
ROUNDS = 7


def with_image(server: Any) -> Registry:
    registry = Registry(Client([f"http://{server.endpoints[0]}"]))
    registry.image("bench/app", "v1")
    return registry


def usage(bench: Any) -> None:
    images = bench.options.images or IMAGES
    with argosy(bench, 1, QUIET) as server, concurrent.futures.ThreadPoolExecutor(1) as pool:
        server.kill(0)
        collect = Path(bench.options.binaries) / "collect"
        subprocess.run([collect, "--images", str(images), "--fill", f"{server.home}/data-1"], check=True)
        server.revive(0)
        server.wait("/readyz")
        registry, seconds, during = with_image(server), [], []
        alone = [milliseconds(registry, TARGET) for _ in range(5000)]

        def timed() -> float:
            started = time.monotonic()
            ask(bench, server, "usage")
            return time.monotonic() - started

        for _ in range(ROUNDS):
            report = pool.submit(timed)
            while not report.done():
                during.append(milliseconds(registry, TARGET))
            seconds.append(report.result())
        say(f"usage of {images:,} manifests", f"{statistics.median(seconds):.2f} s; the first {seconds[0]:.2f} s")
        say("  memory of the node", f"{memory_mib(server.processes[0], 'VmHWM'):.0f} MiB at its peak")
        for title, times in (("alone", alone), ("meanwhile", during)):
            p99 = statistics.quantiles(times, n=100)[-1]
            say(f"  manifest GET {title}", f"p99 {p99:.1f} ms, the slowest {max(times):.0f} ms")


PARTS: dict[str, Callable[[Any], None]] = {"usage": usage}
