"""Every way to copy images, with ten times as many in one repository."""

import json
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.servers import start_argosy
from benches.tending import argosy, ask, say, until
from harness.registry import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, descriptor, encode, expect, in_parallel
from harness.remotes import client

FEW = 100


def write_storage(root: Path, count: int) -> None:
    """As Docker's registry leaves it. Each image has a layer of its own."""

    def write(path: str, data: bytes) -> None:
        file = root / "docker/registry/v2" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)

    def store(media_type: str, data: bytes) -> dict[str, Any]:
        entry: dict[str, Any] = descriptor(media_type, data)
        write(f"blobs/sha256/{entry['digest'][7:9]}/{entry['digest'][7:]}/data", data)
        return entry

    config = store(OCI_CONFIG, b"{}")
    for number in range(count):
        layers = [store(OCI_LAYER, os.urandom(4096))]
        digest = store(OCI_MANIFEST, encode({"schemaVersion": 2, "config": config, "layers": layers}))["digest"]
        for link in (f"tags/v{number}/current", f"revisions/sha256/{digest[7:]}"):
            write(f"repositories/app/_manifests/{link}/link", digest.encode())


def measure(bench: Any, home: Path, count: int) -> dict[str, float]:
    """Seconds by path."""
    seconds, storage, key, file = {}, home / "storage", home / "key", home / "snapshot.tar"
    write_storage(storage, count)
    started = time.monotonic()
    first = start_argosy(
        f"{home}/first", f"{bench.options.binaries}/argosy", 1, f'[storage]\nimport_from = "{storage}"\n'
    )
    seconds["first start"] = time.monotonic() - started

    def timed(title: str, server: Any, *words: object) -> None:
        started = time.monotonic()
        ask(bench, server, *map(str, words))
        seconds[title] = time.monotonic() - started

    def rule(title: str, server: Any, name: str, *words: str) -> None:
        ask(bench, server, "sync", "add", name, "--repos", "app", *words)
        timed(title, server, "sync", "run", name)

    try:
        source = f"http://{first.endpoints[0]}"
        with argosy(bench, 1) as far:
            timed("import", far, "import", storage)
        with argosy(bench, 1) as far:
            rule("pull rule", far, "in", "--from", source)
            timed("sync verify", far, "sync", "verify", "in")
        with argosy(bench, 1) as far:
            rule("push rule", first, "out", "--to", f"http://{far.endpoints[0]}", "--no-events")
        with argosy(bench, 1) as far:
            ask(bench, far, "upstream", "add", "up", source)
            registry, started = client(f"http://{far.endpoints[0]}"), time.monotonic()
            in_parallel(lambda number: expect(registry.manifest("up/app", f"v{number}"), 200), range(count), 4)
            until(lambda: ask(bench, far, "upstream", "list")[0]["cached_manifests"] == count, "all is cached")
            seconds["cache"] = time.monotonic() - started
        with argosy(bench, 1) as far:
            ask(bench, far, "snapshot", "keygen", "--out", str(key))
            ask(bench, far, "snapshot", "trust", "add", "bench", f"{key}.pub")
            timed("snapshot export", first, "snapshot", "export", "--key", key, "--to", file, "--tags", "v*")
            timed("snapshot import", far, "snapshot", "import", file)
        # A release has at most 500 tags.
        tags = [{"source": f"app:v{number}", "target": f"released:v{number}"} for number in range(count // 2)]
        (home / "release.json").write_text(json.dumps({"name": "r", "tag": tags}))
        timed("release", first, "release", "apply", home / "release.json")
    finally:
        first.stop()
    return seconds


def copies(bench: Any) -> None:
    results = []
    for count in (FEW, 10 * FEW):
        with tempfile.TemporaryDirectory(prefix="argosy-bench-", dir=bench.options.dir) as home:
            results.append(measure(bench, Path(home), count))
    for title, few in results[0].items():
        many = results[1][title]
        say(title, f"{FEW:,} images {few:.2f} s, {10 * FEW:,} images {many:.2f} s: {many / few:.1f}x")


PARTS: dict[str, Callable[[Any], None]] = {"copies": copies}
