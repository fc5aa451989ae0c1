"""Work per CPU second beside the last release. Both clusters are loaded at once, so a noisy machine slows both."""

import concurrent.futures
import statistics
from collections.abc import Callable
from typing import Any

from benches.table import ACCEPT, MIB, settle
from benches.tending import argosy, ask, say


def compare_cost(bench: Any, servers: list[Any], scenario: str, **keys: object) -> tuple[float, str]:
    """Loads both servers at once. Returns the first one's CPU time divided by the second's, and the pushed digest."""

    def cost(server: Any) -> tuple[float, str]:
        before = server.cpu_seconds()
        result = bench.load(server, scenario, seed=1, **keys)
        settle(server)
        return server.cpu_seconds() - before, result["digest"]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        (old, digest), (new, _) = pool.map(cost, servers)
    return old / new, digest


def one_round(bench: Any, servers: list[Any], origin: Any) -> dict[str, float]:
    """The first server's CPU time for each operation, divided by the second's."""
    ratios = {}

    def compare(title: str, scenario: str, **keys: object) -> str:
        ratios[title], digest = compare_cost(bench, servers, scenario, **keys)
        return digest

    digest = compare("push 128 MiB", "push", count=1, size=128 * MIB, repository="bench/large")
    blob = f"/v2/bench/large/blobs/{digest}"
    compare("pull 128 MiB", "pull", clients=8, count=48, path=blob)
    compare("push small images", "images", clients=8, count=120, repository="bench/images")
    compare("pull small images", "pull-images", clients=8, count=120, repository="bench/images")
    compare("blob HEAD", "heads", clients=32, count=15_000, path=blob)
    for server in servers:
        bench.load(server, "tags", count=1, repository="bench/tags")
    tag = "/v2/bench/tags/manifests/tag-000000"
    compare("manifest GET", "manifests", clients=32, count=15_000, accept=ACCEPT, path=tag)

    bench.load(origin, "images", seed=1, clients=8, count=120, repository="bench/images")
    bench.load(origin, "tags", count=1, repository="bench/tags")
    for server in servers:
        ask(bench, server, "upstream", "add", "up", f"http://{origin.endpoints[0]}")
    images = {"clients": 8, "count": 120, "repository": "up/bench/images"}
    compare("fill the cache", "pull-images", **images)
    compare("pull cached images", "pull-images", **images)
    tag = "/v2/up/bench/tags/manifests/tag-000000"
    compare("cached manifest GET", "manifests", clients=32, count=15_000, accept=ACCEPT, path=tag)
    return ratios


def previous(bench: Any) -> None:
    rounds = []
    # New clusters for each round, so that no choice of leader or of memory pages decides the result.
    for _ in range(bench.options.rounds):
        with (
            argosy(bench, 3, program=bench.options.previous) as old,
            argosy(bench, 3) as new,
            argosy(bench, 1) as origin,
        ):
            rounds.append(one_round(bench, [old, new], origin))
        with (
            argosy(bench, 3, program=bench.options.previous, zones="abc") as old,
            argosy(bench, 3, zones="abc") as new,
        ):
            ratio, _ = compare_cost(bench, [old, new], "images", clients=8, count=360, repository="bench/images")
            rounds[-1]["push small images in three zones"] = ratio
    for title in rounds[0]:
        ratios = [one[title] for one in rounds]
        say(title, f"{statistics.median(ratios):.2f}x the last release ({min(ratios):.2f} to {max(ratios):.2f})")


PARTS: dict[str, Callable[[Any], None]] = {"previous": previous}
