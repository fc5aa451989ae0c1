"""Work per CPU second beside the last release. Both clusters are loaded at once, so a noisy machine slows both."""

import concurrent.futures
import json
import statistics
import urllib.request
from collections.abc import Callable
from typing import Any

from benches.table import ACCEPT, MIB, settle
from benches.tending import argosy, ask, say
from harness.logins import basic


def compare_cost(
    bench: Any, servers: list[Any], scenario: str, logins: dict[int, str] | None = None, **keys: object
) -> tuple[float, str]:
    """Loads both servers at once. Returns the first one's CPU time divided by the second's, and the pushed digest."""

    def cost(server: Any) -> tuple[float, str]:
        before = server.cpu_seconds()
        login = {"authorization": logins[id(server)]} if logins else {}
        result = bench.load(server, scenario, seed=1, **keys, **login)
        settle(server)
        return server.cpu_seconds() - before, result["digest"]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        (old, digest), (new, _) = pool.map(cost, servers)
    return old / new, digest


def one_round(bench: Any, servers: list[Any], origin: Any) -> dict[str, float]:
    """The first server's CPU time for each operation, divided by the second's."""
    ratios = {}

    def compare(title: str, scenario: str, **keys: object) -> str:
        ratios[title], digest = compare_cost(bench, servers, scenario, None, **keys)
        return digest

    digest = compare("push 128 MiB", "push", count=1, size=128 * MIB, repository="bench/large")
    blob = f"/v2/bench/large/blobs/{digest}"
    compare("pull 128 MiB", "pull", clients=8, count=48, path=blob)
    compare("push small images", "images", clients=8, count=120, repository="bench/images")
    compare("pull small images", "pull-images", clients=8, count=120, passes=50, repository="bench/images")
    compare("blob HEAD", "heads", clients=32, count=60_000, path=blob)
    for server in servers:
        bench.load(server, "tags", count=1, repository="bench/tags")
    tag = "/v2/bench/tags/manifests/tag-000000"
    compare("manifest GET", "manifests", clients=32, count=60_000, accept=ACCEPT, path=tag)

    bench.load(origin, "images", seed=1, clients=8, count=120, repository="bench/images")
    bench.load(origin, "tags", count=1, repository="bench/tags")
    for server in servers:
        ask(bench, server, "upstream", "add", "up", f"http://{origin.endpoints[0]}")
    images = {"clients": 8, "count": 120, "repository": "up/bench/images"}
    compare("fill the cache", "pull-images", **images)
    compare("pull cached images", "pull-images", passes=50, **images)
    tag = "/v2/up/bench/tags/manifests/tag-000000"
    compare("cached manifest GET", "manifests", clients=32, count=60_000, accept=ACCEPT, path=tag)
    return ratios


def log_in(bench: Any, server: Any) -> str:
    """Turns authentication on, and returns the Authorization header that Docker would send."""
    token = ask(bench, server, "robot", "add", "bench")["token"]
    ask(bench, server, "grant", "add", "robot:bench", "push", "bench/*")
    ask(bench, server, "auth", "enable")
    scopes = "&".join(f"scope=repository:bench/{name}:pull,push" for name in ("tags", "private"))
    url = f"http://{server.endpoints[0]}/v2/token?service=argosy&{scopes}"
    request = urllib.request.Request(url, headers={"Authorization": basic("bench", token)})
    with urllib.request.urlopen(request, timeout=10) as response:
        return f"Bearer {json.load(response)['token']}"


def with_logins(bench: Any, servers: list[Any]) -> dict[str, float]:
    logins = {id(server): log_in(bench, server) for server in servers}
    images: dict[str, object] = {"clients": 8, "count": 360, "repository": "bench/private"}
    tag = {"clients": 32, "count": 60_000, "accept": ACCEPT, "path": "/v2/bench/tags/manifests/tag-000000"}
    loads = {
        "push small images": ("images", images),
        "pull small images": ("pull-images", images | {"passes": 20}),
        "manifest GET": ("manifests", tag),
    }
    return {
        f"{title} with a login": compare_cost(bench, servers, scenario, logins, **keys)[0]
        for title, (scenario, keys) in loads.items()
    }


def previous(bench: Any) -> None:
    rounds = []
    # New clusters for each round, so that no choice of leader or of memory pages decides the result.
    for _ in range(bench.options.rounds):
        with (
            argosy(bench, 3, program=bench.options.previous) as old,
            argosy(bench, 3) as new,
            argosy(bench, 1) as origin,
        ):
            rounds.append(one_round(bench, [old, new], origin) | with_logins(bench, [old, new]))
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
