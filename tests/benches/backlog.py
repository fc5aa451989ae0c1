"""A push on an old base while repair has a long backlog, beside a usual push and a transfer of that base."""

import random
import statistics
import time
from collections.abc import Callable
from typing import Any

from benches.tending import MIB, TICKS, argosy, missing_copies, say, until
from harness.http_raw import Client
from harness.registry import Registry, sha256

# Two thirds of them lose a copy.
BLOBS = 30_000
BASE_BYTES = 64 * MIB
ROUNDS = 5
SETTINGS = f"""{TICKS}[repair]
suspect_after_ms = 1000
down_after_ms = 2000
bytes_per_second = {MIB}
[replication]
copies = 2
write_copies = 2
"""


def seconds(action: Callable[..., object], *arguments: object) -> float:
    started = time.monotonic()
    action(*arguments)
    return time.monotonic() - started


def old_base(bench: Any) -> None:
    with argosy(bench, 3, SETTINGS) as server:
        first, second, doomed = (Registry(Client([f"http://{endpoint}"])) for endpoint in server.endpoints)
        bench.load(server, "push", clients=32, count=BLOBS, size=1024)
        bases = [random.randbytes(BASE_BYTES) for _ in range(2 * ROUNDS)]
        images = [doomed.image("bench/app", "old", [base]) for base in bases]
        usual = [seconds(first.push_manifest, "bench/app", "usual", image.body) for image in images[:ROUNDS]]
        # One of the two has no copy, and reads it from a holder.
        transfers = [
            max(seconds(node.blob, "bench/app", sha256(base)) for node in (first, second)) for base in bases[:ROUNDS]
        ]
        server.kill(2)
        until(lambda: missing_copies(server) > 0, "the node down", 60, 0.05)
        backlog = missing_copies(server)
        during = [seconds(first.push_manifest, "bench/app", "new", image.body) for image in images[ROUNDS:]]
        extra, transfer = statistics.median(during) - statistics.median(usual), statistics.median(transfers)
        say(f"push on a base of {BASE_BYTES // MIB} MiB", f"{extra:.2f} s longer than usual")
        say("  compared with its transfer", f"{extra / transfer:.2f}x of {transfer:.2f} s")
        say("  copies that await repair", f"{backlog:,} before, {missing_copies(server):,} after")


PARTS: dict[str, Callable[[Any], None]] = {"old-base": old_base}
