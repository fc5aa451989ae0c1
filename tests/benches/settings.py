"""How long a change of a cluster setting takes to hold on three nodes."""

import statistics
import time
from collections.abc import Callable
from typing import Any

from benches.tending import argosy, ask, say

CHANGES = 20


def settings(bench: Any) -> None:
    seconds = []
    with argosy(bench, 3) as server:
        for number in range(CHANGES):
            started = time.monotonic()
            # The command returns once every node has activated the value.
            change = ask(bench, server, "config", "set", f"auth.requests_per_second={10_000 + number}")
            seconds.append(time.monotonic() - started)
            if change["unconfirmed_nodes"]:
                raise SystemExit(f"the nodes {change['unconfirmed_nodes']} did not confirm a change")
    median_ms, longest_ms = statistics.median(seconds) * 1000, max(seconds) * 1000
    say("config set on three nodes", f"{median_ms:.0f} ms, at most {longest_ms:.0f} ms")


PARTS: dict[str, Callable[[Any], None]] = {"settings": settings}
