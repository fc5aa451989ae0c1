"""Mass changes on skewed states of two sizes, and a thousand clients that pull one layer."""

import contextlib
import datetime
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benches import table
from benches.tending import argosy, ask, metric, say
from harness.registry import in_parallel
from harness.remotes import client

FEW, CLIENTS, LAYER_BYTES = 5000, 1000, 32 << 20
BY_HAND = "[gc]\nenabled = false\nundelete_ms = 0\n"


@contextlib.contextmanager
def watched(server: Any, costs: dict[str, tuple[float, float]], title: str) -> Iterator[None]:
    """Records the CPU seconds, and the longest pull from another repository. One that fails counts as endless."""
    registry, stop, waits = client(f"http://{server.endpoints[0]}"), threading.Event(), [0.0]

    def pull() -> None:
        while not stop.wait(0.1):
            started = time.monotonic()
            status = registry.manifest("other", "v1").status
            waits.append(time.monotonic() - started if status == 200 else float("inf"))

    before, puller = server.cpu_seconds(), threading.Thread(target=pull)
    puller.start()
    try:
        yield
    finally:
        stop.set()
        puller.join()
    costs[title] = (server.cpu_seconds() - before, max(waits))


def mass_changes(bench: Any, home: Path, count: int) -> dict[str, tuple[float, float]]:
    """Each image has the same five layers. Before the rewind, all tags are on one image."""
    costs: dict[str, tuple[float, float]] = {}
    key, file = str(home / "key"), str(home / "snapshot.tar")
    with argosy(bench, 1, BY_HAND) as near, argosy(bench, 1, BY_HAND) as far:
        registry = client(f"http://{near.endpoints[0]}")
        for server in (near, far):
            client(f"http://{server.endpoints[0]}").image("other", "v1")
        image = registry.image("app", "bad", layers=5)

        def push(number: int) -> None:
            body = json.dumps({**json.loads(image.body), "annotations": {"build": str(number)}})
            registry.push_manifest("app", f"v{number}", body.encode())

        in_parallel(push, range(count))
        ask(bench, far, "snapshot", "keygen", "--out", key)
        ask(bench, far, "snapshot", "trust", "add", "bench", f"{key}.pub")
        ask(bench, near, "snapshot", "export", "--key", key, "--to", file, "--tags", "v*", "--repos", "app")
        with watched(far, costs, "import"):
            ask(bench, far, "snapshot", "import", file)
        ask(bench, far, "quota", "set", "app", "1TB")
        ask(bench, far, "retention", "add", "app", "*", "--keep-last", "0")
        with watched(far, costs, "retention under a quota"):
            deleted = ask(bench, far, "retention", "run", "app")["deleted_tags"]
        if deleted != count:
            sys.exit(f"retention deleted {deleted} of {count} tags")

        before = datetime.datetime.now(datetime.UTC).isoformat()
        in_parallel(lambda number: registry.push_manifest("app", f"v{number}", image.body), range(count))
        with watched(near, costs, "rewind"):
            ask(bench, near, "release", "rewind", "app", "--to", before)
        with watched(near, costs, "repo delete with collection"):
            ask(bench, near, "repo", "delete", "app", "--yes")
            while metric(near.endpoints[0], "argosy_gc_manifests_purged") <= count:
                ask(bench, near, "gc", "run")
    return costs


def skew(bench: Any) -> None:
    few, results = (bench.options.images or 10 * FEW) // 10, []
    for count in (few, 10 * few):
        with tempfile.TemporaryDirectory(prefix="argosy-bench-", dir=bench.options.dir) as home:
            results.append(mass_changes(bench, Path(home), count))
    for title, (small, _) in results[0].items():
        large, wait = results[1][title]
        say(title, f"CPU {small:.2f} s and {large:.2f} s: {large / small:.1f}x; another pull waits up to {wait:.2f} s")


def crowd(bench: Any) -> None:
    bench.options.columns = ["nginx", "argosy-1"]
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        nginx, node = table.start_columns(bench, home, stack)
        os.truncate(f"{nginx.server.home}/blob", LAYER_BYTES)
        digest = bench.load(node.server, "push", size=LAYER_BYTES, repository="bench/crowd", **node.keys)["digest"]
        # The first login is not remembered any more.
        node.server.kill(0)
        node.server.revive(0)
        node.server.wait("/readyz", node.keys["ca"])
        for column in (nginx, node):
            keys = {"clients": CLIENTS, "count": CLIENTS, "path": f"/v2/bench/crowd/blobs/{digest}", **column.keys}
            result = bench.load(column.server, "pull", **keys)
            say(column.name, f"{result['mbs']:,.0f} MB/s, {result['cpu']:.2f} ns of CPU for a byte")
        say("peak memory of the node", f"{node.server.memory_mib('VmHWM'):.0f} MiB")


PARTS: dict[str, Callable[[Any], None]] = {"skew": skew, "crowd": crowd}
