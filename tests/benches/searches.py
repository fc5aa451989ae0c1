"""Measures searches in a large registry, and the explanation of an image in a repository with many tags."""

import concurrent.futures
import statistics
from collections.abc import Callable
from typing import Any

from benches.tending import argosy, ask, say
from benches.web import milliseconds
from harness.http_raw import Client
from harness.registry import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, Registry, descriptor, encode, in_parallel, sha256

MANIFESTS = 100_000
TAGS_IN_LARGE = 30_000
TAGS_IN_OTHERS = 35
CONFIG, BASE = b"{}", b"the layer that every image shares"
ROUNDS = 5


def fill(registry: Registry, name: str, numbers: range) -> str:
    """Pushes one tagged manifest for each number, and returns the digest of the last."""
    fields = {"config": descriptor(OCI_CONFIG, CONFIG), "layers": [descriptor(OCI_LAYER, BASE)]}
    for blob in (CONFIG, BASE):
        registry.push_blob(name, blob)
    for number in numbers:
        annotations = {"image": f"{name} {number}"}
        body = encode({"schemaVersion": 2, "mediaType": OCI_MANIFEST, **fields, "annotations": annotations})
        registry.push_manifest(name, f"1.{number}", body)
    return str(sha256(body))


def median_ms(registry: Registry, path: str) -> float:
    return statistics.median(milliseconds(registry, path) for _ in range(ROUNDS))


def pull_p99_ms(registry: Registry, is_over: Callable[[int], bool]) -> float:
    times: list[float] = []
    while not is_over(len(times)):
        times.append(milliseconds(registry, "/v2/large/manifests/1.0"))
    return statistics.quantiles(times, n=100)[98]


def searches(bench: Any) -> None:
    with argosy(bench, 1) as server:
        registry = Registry(Client([f"http://{server.endpoints[0]}"]))
        others = (MANIFESTS - TAGS_IN_LARGE) // TAGS_IN_OTHERS
        in_parallel(lambda start: fill(registry, "large", range(start, start + 1000)), range(0, TAGS_IN_LARGE, 1000))
        in_parallel(lambda number: fill(registry, f"team{number}/app", range(TAGS_IN_OTHERS)), range(others))
        digest = fill(registry, "zoo/last", range(1))
        texts = ["team77/app", "app:1.7", "nothing", "1.29999", digest[7:19], sha256(BASE)]
        for text in texts:
            say(f"search for {text:.19}", f"{median_ms(registry, f'/api/v1/images?q={text}'):.0f} ms")
        say("the UI's search, without a match", f"{median_ms(registry, '/ui/?q=nothing'):.0f} ms")
        alone = pull_p99_ms(registry, lambda count: count == 2000)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            searching = pool.submit(lambda: [median_ms(registry, f"/api/v1/images?q={text}") for text in texts])
            beside = pull_p99_ms(registry, lambda count: count > 100 and searching.done())
        say("p99 of a manifest GET beside searches", f"{beside:.1f} ms, against {alone:.1f} ms alone")
        for rule in ("without a retention rule", "with one"):
            for title, path in (
                ("explain", "/api/v1/repositories/large/-/images/1.7/explanation"),
                ("image page", "/ui/repositories/large/-/images/1.7"),
            ):
                say(f"{title}, 30,000 tags, {rule}", f"{median_ms(registry, path):.0f} ms")
            ask(bench, server, "retention", "add", "large", "--keep-last", "10", "--pulled-within", "30d")


PARTS: dict[str, Callable[[Any], None]] = {"searches": searches}
