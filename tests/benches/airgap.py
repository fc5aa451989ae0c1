"""Export and import of snapshots: against `skopeo sync`, with a 5 GiB blob, and as tags grow."""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benches.servers import start_argosy
from harness.registry import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, descriptor, encode
from harness.shell import environment, run

MIB = 1 << 20


def timed(*command: object) -> tuple[float, int]:
    """Seconds, including the flush of what it wrote, and peak MiB."""
    os.sync()
    started = time.monotonic()
    process = subprocess.Popen(
        [str(word) for word in command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment()
    )
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise RuntimeError(f"{command} failed")
    os.sync()
    return time.monotonic() - started, usage.ru_maxrss >> 10


def write_images(directory: Path, count: int, layer_mib: int) -> None:
    """An OCI layout of images that share nothing. Without layers they share their config."""
    blobs = directory / "blobs/sha256"
    blobs.mkdir(parents=True)

    def store(media_type: str, data: bytes) -> dict[str, Any]:
        entry: dict[str, Any] = descriptor(media_type, data)
        (blobs / entry["digest"][7:]).write_bytes(data)
        return entry

    def layer() -> dict[str, Any]:
        digest, piece = hashlib.sha256(), b"\x1f\x8b\x08" + os.urandom(MIB - 3)
        with (blobs / "new").open("wb") as file:
            for _ in range(layer_mib):
                digest.update(piece)
                file.write(piece)
        (blobs / "new").rename(blobs / digest.hexdigest())
        return {"mediaType": OCI_LAYER, "digest": f"sha256:{digest.hexdigest()}", "size": layer_mib * MIB}

    # Streamed: a child starts with this process's memory in its peak.
    with (directory / "index.json").open("w") as index:
        for number in range(count):
            layers = [layer()] if layer_mib else []
            rootfs = {"type": "layers", "diff_ids": [one["digest"] for one in layers]}
            config = store(OCI_CONFIG, encode({"architecture": "amd64", "os": "linux", "rootfs": rootfs}))
            manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers}
            entry = store(OCI_MANIFEST, encode({**manifest, "annotations": {"number": str(number)}}))
            entry["annotations"] = {"org.opencontainers.image.ref.name": f"v{number}"}
            index.write(("," if number else '{"schemaVersion":2,"manifests":[') + json.dumps(entry))
        index.write("]}")


class Gap:
    def __init__(self, binaries: Path, home: Path) -> None:
        self.binaries, self.home = binaries, home
        # The peak of the largest node of the last cluster.
        self.node_mib = 0
        self.key, self.tar = home / "key", home / "snapshot.tar"
        run(binaries / "clusterctl", "snapshot", "keygen", "--out", self.key)

    @contextmanager
    def cluster(self, nodes: int = 1) -> Iterator[tuple[list[object], str]]:
        """The start of its clusterctl commands, and its host."""
        server = start_argosy(str(self.home / "nodes"), str(self.binaries / "argosy"), nodes)
        try:
            clusterctl: list[object] = [self.binaries / "clusterctl", "--endpoints", server.grpc[0]]
            run(*clusterctl, "snapshot", "trust", "add", "bench", f"{self.key}.pub")
            yield clusterctl, server.endpoints[0]
            self.node_mib = server.memory_mib("VmHWM")
        finally:
            server.stop()

    def cross(self, title: str, count: int, layer_mib: int, nodes: int = 1, skopeo: bool = False) -> float:
        """Prints the figures, and returns the seconds of export and import."""
        layout, synced, theirs = self.home / "layout", self.home / "synced", 0.0
        write_images(layout, count, layer_mib)
        with self.cluster() as (clusterctl, host):
            run(*clusterctl, "import", layout, "--repository", "app")
            shutil.rmtree(layout)
            out = timed(*clusterctl, "snapshot", "export", "--key", self.key, "--to", self.tar)
            if skopeo:
                theirs = timed(
                    "skopeo", "sync", "--src-tls-verify=false", "--src=docker", "--dest=dir", f"{host}/app", synced
                )[0]
        with self.cluster(nodes) as (clusterctl, _):
            before = json.loads(run(*clusterctl, "--output", "json", "status"))["term"]
            back = timed(*clusterctl, "snapshot", "import", self.tar)
            elections = json.loads(run(*clusterctl, "--output", "json", "status"))["term"] - before
        self.tar.unlink()
        figures = f"export {out[0]:.1f} s, {out[1]} MiB; import {back[0]:.1f} s, {back[1]} MiB"
        print(f"{title}: {figures}, a node {self.node_mib:.0f} MiB; {elections} elections", flush=True)
        if skopeo:
            with self.cluster() as (_, host):
                pushed = timed("skopeo", "sync", "--dest-tls-verify=false", "--src=dir", "--dest=docker", synced, host)[
                    0
                ]
            shutil.rmtree(synced)
            together = (theirs + pushed) / (out[0] + back[0])
            ratios = f"{theirs / out[0]:.1f}x and {pushed / back[0]:.1f}x, together {together:.1f}x"
            print(f"  skopeo sync: out {theirs:.1f} s, in {pushed:.1f} s; snapshots are {ratios}", flush=True)
        return out[0] + back[0]


def airgap(bench: Any) -> None:
    with tempfile.TemporaryDirectory(prefix="argosy-bench-", dir=bench.options.dir) as home:
        gap = Gap(Path(bench.options.binaries), Path(home))
        gap.cross("200 images of 10 MiB", 200, 10, skopeo=True)
        few, many = (gap.cross(f"{count:,} tags, to three nodes", count, 0, nodes=3) for count in (10_000, 100_000))
        print(f"  ten times the tags take {many / few:.1f}x the time", flush=True)
        gap.cross("one blob of 5 GiB", 1, 5 << 10)


PARTS: dict[str, Callable[[Any], None]] = {"airgap": airgap}
