"""Measures a very large registry: how fast a node refills, how fast long jobs run, and what a large state costs."""

import concurrent.futures
import contextlib
import os
import resource
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from typing import Any

from benches.large import QUIET
from benches.tending import MIB, TICKS, argosy, ask, blob_files, missing_copies, say, until

LAYERS_PER_IMAGE = 5
BLOBS = 130
BLOB_BYTES = 16 * MIB
PULLED_BYTES = 256 << 10
CHECKING = f"{TICKS}[repair]\ncheck_interval_ms = 1000\n[storage]\ntrash_ttl_ms = 0\n"


def versions(bench: Any) -> dict[str, str]:
    return {"this version": f"{bench.options.binaries}/argosy", "the last release": bench.options.previous}


def refill_rate(server: Any, clients: Callable[[], object]) -> float:
    """Deletes the third node's blobs, and returns the bytes per second at which it gets them back.

    `clients` is called repeatedly meanwhile.
    """
    files = blob_files(server, 2)
    server.kill(2)
    for path, _ in files:
        os.remove(path)
    server.revive(2)
    server.wait("/healthz")

    def held_bytes() -> int:
        return sum(size for _, size in blob_files(server, 2))

    all_bytes = sum(size for _, size in files)

    def measure() -> float:
        until(lambda: held_bytes() > 0, "the first copy", 120, 0.05)
        first_bytes = held_bytes()
        seconds: float = until(lambda: held_bytes() == all_bytes, "all copies", 600, 0.1)
        return (all_bytes - first_bytes) / seconds

    with concurrent.futures.ThreadPoolExecutor() as pool:
        rate = pool.submit(measure)
        while not rate.done():
            clients()
    until(lambda: missing_copies(server) == 0, "all copies count")
    return rate.result()


def refill_with(bench: Any, version: str, program: str) -> None:
    with argosy(bench, 3, CHECKING, program=program) as server:
        bench.load(server, "push", clients=4, count=BLOBS, size=BLOB_BYTES)
        digest = bench.load(server, "push", count=1, size=PULLED_BYTES, repository="bench/pulled")["digest"]
        path = f"/v2/bench/pulled/blobs/{digest}"
        until(lambda: missing_copies(server) == 0, "three copies of each")
        latencies = []

        def pull_once() -> None:
            for endpoint in server.endpoints[:2]:
                with urllib.request.urlopen(f"http://{endpoint}{path}", timeout=30) as response:
                    response.read()
            time.sleep(1)

        def pull_hard() -> None:
            keys = {"endpoints": ",".join(server.endpoints[:2]), "clients": 8, "count": 10**8, "seconds": 5}
            latencies.append(bench.load(server, "pull", path=path, **keys)["p99"])

        idle, trickle = refill_rate(server, lambda: time.sleep(0.2)), refill_rate(server, pull_once)
        say(f"refill on {version}", f"{idle / 1e6:,.0f} MB/s without clients")
        say("  beside one pull a second", f"{trickle / 1e6:,.0f} MB/s, {trickle / idle:.2f}x")
        for _ in range(3):
            pull_hard()
        usual = statistics.median(latencies)
        latencies.clear()
        loaded = refill_rate(server, pull_hard)
        typical, worst = statistics.median(latencies) / usual, max(latencies) / usual
        say("  beside pulls that load the machine", f"{loaded / 1e6:,.0f} MB/s")
        say("  p99 of those pulls", f"{typical:.2f}x the usual {usual:.1f} ms, {worst:.2f}x in the worst period")


def refill(bench: Any) -> None:
    for version, program in versions(bench).items():
        refill_with(bench, version, program)


def long_jobs(bench: Any) -> None:
    """Measures the rates from which deploy/docs/sizing.md calculates the durations of long jobs."""

    def report(title: str, action: Callable[[], object]) -> None:
        started = time.monotonic()
        action()
        say(title, f"{BLOBS * BLOB_BYTES / (time.monotonic() - started) / 1e6:,.0f} MB/s")

    with (
        tempfile.TemporaryDirectory(prefix="argosy-store-", dir=bench.options.dir) as store,
        argosy(bench, 1, CHECKING) as server,
    ):
        bench.load(server, "images", clients=4, count=BLOBS // LAYERS_PER_IMAGE, size=BLOB_BYTES)
        report("back up to a directory", lambda: ask(bench, server, "backup", "create", "--to", store))
        report("verify that backup", lambda: ask(bench, server, "backup", "verify", "--from", store))
        server.kill(0)
        for path, _ in blob_files(server, 0):
            os.remove(path)
        server.revive(0)
        server.wait("/readyz")
        until(lambda: ask(bench, server, "status")["lost_blobs"] == BLOBS, "all blobs are lost")
        report("fill a node from it", lambda: ask(bench, server, "backup", "fill", "--from", store))


def fill_cpu_seconds(bench: Any, server: Any, images: int) -> float:
    def spent() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    server.kill(0)
    before = spent()
    command = [f"{bench.options.binaries}/collect", "--images", str(images), "--fill", f"{server.home}/data-1"]
    subprocess.run(command, check=True)
    return spent() - before


def state_costs(bench: Any, images: int) -> dict[str, float]:
    """Returns the CPU seconds that filling and checking a state of this many images take."""
    costs = {}
    # The last release creates the cluster, so that both versions can open its state.
    with argosy(bench, 1, QUIET, program=bench.options.previous) as server:
        costs["fill"] = fill_cpu_seconds(bench, server, images)
        for version, program in reversed(versions(bench).items()):
            server.kill(0)
            server.commands[0][0] = program
            server.revive(0)
            server.wait("/readyz")
            time.sleep(5)
            before = server.cpu_seconds()
            ask(bench, server, "check")
            costs[f"check on {version}"] = server.cpu_seconds() - before
            say(f"peak memory of {version}", f"{server.memory_mib('VmHWM'):.0f} MiB with {images:,} manifests")
    return costs


def large_state(bench: Any) -> None:
    images = bench.options.images or 300_000
    small, large = state_costs(bench, images // 10), state_costs(bench, images)
    for title, seconds in large.items():
        say(title, f"{small[title]:.1f} and {seconds:.1f} CPU seconds: {seconds / small[title]:.1f}x")
    with contextlib.ExitStack() as stack:
        for version, program in versions(bench).items():
            server = stack.enter_context(argosy(bench, 1, program=program))
            bench.load(server, "images", clients=8, count=1000, size=1024)
            say(f"peak memory of {version}", f"{server.memory_mib('VmHWM'):.0f} MiB with 1,000 images")


PARTS: dict[str, Callable[[Any], None]] = {"refill": refill, "long-jobs": long_jobs, "large-state": large_state}
