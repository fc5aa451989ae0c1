"""What a list costs as the registry grows, and what metrics and tracing cost a manifest GET."""

import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.logins import rate
from benches.servers import start_argosy
from harness import artifacts, pki, scanner
from harness.cluster import Cluster, wait_for
from harness.http_raw import Client
from harness.logins import add_user, caller
from harness.probes import admin
from harness.receiver import receiver
from harness.registry import OCI_CONFIG, Registry, expect, in_parallel, sha256
from harness.signatures import cosign, public_key

ROUNDS = 9
PAGES = [
    "/ui/",
    "/api/v1/repositories",
    "/api/v1/repositories?after=team5",
    "/api/v1/repositories?q=team",
    "/api/v1/repositories?q=nothing",
    "/ui/repositories/team1",
    "/ui/repositories/bench/many",
    "/api/v1/repositories/bench/many/-/tags",
]

LARGE_PAGES = [
    *(
        f"ui/{page}"
        for page in ("", "?sort=size", "?q=nothing", "teams", "usage", "vulnerabilities", "audit", "cluster")
    ),
    *(f"ui/repositories/team990/app0{tail}" for tail in ("", "?days=400", "/-/images/v1")),
    "ui/teams?pattern=team5/*",
    "ui/vulnerabilities?q=CVE-2026-1000",
    "ui/diff?from=team990/app0:v1&to=v2",
    "ui/?q=5feceb6",
    "api/v1/usage",
    "api/v1/usage?by=team",
    "api/v1/vulnerabilities",
]


def fill(registry: Registry, repositories: int) -> None:
    """Ten tags in each repository, and as many again in one."""
    image = registry.image("bench/many", "v1", layers=0)

    def tag(name: str, tags: range) -> None:
        query = "&".join(f"tag=v{number}" for number in tags)
        expect(registry.put_manifest(name, f"{image.digest}?{query}", image.body), 201)

    def create(number: int) -> None:
        mount = f"/v2/team{number}/blobs/uploads/?mount={sha256(image.config)}&from=bench/many"
        expect(registry.request("POST", mount), 201)
        tag(f"team{number}", range(10))
        tag("bench/many", range(10 * number, 10 * number + 10))

    in_parallel(create, range(repositories))


def milliseconds(registry: Registry, path: str) -> float:
    started = time.perf_counter()
    expect(registry.request("GET", path), 200)
    return 1000 * (time.perf_counter() - started)


def lists(bench: Any) -> None:
    with contextlib.ExitStack() as stack:
        home, registries = stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)), []
        for repositories in (1_000, 10_000):
            server = start_argosy(f"{home}/{repositories}", f"{bench.options.binaries}/argosy", 1)
            stack.callback(server.stop)
            registries.append(Registry(Client([f"http://{server.endpoints[0]}"])))
            fill(registries[-1], repositories)
        for path in PAGES:
            rounds = [[milliseconds(registry, path) for registry in registries] for _ in range(5 * ROUNDS)]
            small, large = (statistics.median(column) for column in zip(*rounds, strict=True))
            print(f"{path}: {small:.1f} ms, {large:.1f} ms ({large / small:.2f}x); first {rounds[0][1]:.0f} ms")


def commit(number: int) -> str:
    return str(sha256(str(number).encode()))[7:47]


def build_images(registry: Registry, repositories: int) -> None:
    """Ten images in each repository, and ten repositories in each team. Each image has a commit in a label."""

    def create(repository: int) -> None:
        for number in range(10 * repository, 10 * repository + 10):
            labels = {"org.opencontainers.image.revision": commit(number), "findings": "HIGH=5 LOW=20"}
            config = (OCI_CONFIG, {"os": "linux", "architecture": "amd64", "config": {"Labels": labels}})
            artifacts.push(registry, f"team{repository // 10}/app{repository % 10}", f"v{number % 10}", config, [])

    in_parallel(create, range(repositories))


def pages(bench: Any) -> None:
    """The pages of an administrator at 100,000 manifests in 10,000 repositories, of which 1,100 are scanned."""
    os.environ["ARGOSY_BIN_DIR"] = str(bench.options.binaries)
    with tempfile.TemporaryDirectory() as home, Cluster(1, settings=scanner.settings(Path(home))) as cluster:
        node = cluster.nodes[0]
        build_images(cluster.registry(), 10_000)
        admin(node, "scan", "set", "team99*")
        registry = caller(add_user(node, "root", "admin"), node)
        admin(node, "auth", "enable")

        def is_settled() -> bool:
            notes = registry.request("GET", f"/api/v1/images?q={commit(99_999)}").json()["notes"]
            found = registry.request("GET", "/api/v1/vulnerabilities?q=team99").json()
            return not notes and found["worst"]["high"] == 1100

        wait_for(is_settled, "the scans and the index of commits", 900, pause=5)
        for path in LARGE_PAGES:
            times = [milliseconds(registry, f"/{path}") for _ in range(ROUNDS)]
            print(f"/{path}: {statistics.median(times):.0f} ms; first {times[0]:.0f} ms")


def ruled_tags(registry: Registry, name: str, count: int, key: pki.Identity) -> None:
    """Each tag has an image of its own, with a signature and 30 findings."""

    def push(number: int) -> None:
        cosign(registry, name, artifacts.image(registry, name, f"v{number}", text="MEDIUM=10 LOW=20"), key)

    in_parallel(push, range(count))


def tag_states(bench: Any) -> None:
    """A page of 100 tags with and without their states. The first view has no verdict cached."""
    os.environ["ARGOSY_BIN_DIR"] = str(bench.options.binaries)
    with tempfile.TemporaryDirectory() as home, Cluster(1, settings=scanner.settings(Path(home))) as cluster:
        node, registry, key = cluster.nodes[0], cluster.registry(), pki.issue(Path(home), "key")
        admin(node, "scan", "set", "ruled/*", "--block", "high")
        admin(node, "signature", "set", "ruled/*", "--key", public_key(key), "--require")
        names = [(f"{kind}/n{count}", count) for kind in ("free", "ruled") for count in (100, 1000)]
        for name, count in names:
            ruled_tags(registry, name, count, key)
        wait_for(
            lambda: registry.request("GET", "/api/v1/vulnerabilities").json()["worst"]["medium"] == 1100,
            "the scans",
            900,
        )
        for name, _ in names:
            path = f"/api/v1/repositories/{name}/-/tags?q=v&sort=pushed&state="
            rounds = [[milliseconds(registry, path + flag) for flag in ("false", "true")] for _ in range(5 * ROUNDS)]
            plain, full = (statistics.median(column) for column in zip(*rounds, strict=True))
            print(
                f"{name}: {plain:.1f} ms, with states {full:.1f} ms ({full / plain:.2f}x); first {rounds[0][1]:.0f} ms"
            )


def telemetry(bench: Any) -> None:
    """ARGOSY_BENCH_BASELINE names a binary without request metrics, which cannot be turned off."""
    binary = str(Path(bench.options.binaries) / "argosy")
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir))
        tracing = f'[telemetry]\notlp_endpoint = "{stack.enter_context(receiver()).url}"\ntrace_sample_ratio = 0.01\n'
        variants = {"baseline": (os.environ.get("ARGOSY_BENCH_BASELINE"), "")}
        variants |= {"metrics": (binary, ""), "metrics, OTLP and 1 % tracing": (binary, tracing)}
        servers = {}
        for number, (name, (program, settings)) in enumerate(variants.items()):
            if program:
                servers[name] = start_argosy(f"{home}/{number}", program, 1, settings)
                stack.callback(servers[name].stop)
                Registry(Client([f"http://{servers[name].endpoints[0]}"])).image("bench/app", "v1")
        rounds = [[rate(server.endpoints, None) for server in servers.values()] for _ in range(ROUNDS)]
        for number, name in enumerate(servers):
            ratio = statistics.median(one[number] / one[0] for one in rounds)
            print(f"{name}: {statistics.median(one[number] for one in rounds):,.0f}/s ({ratio:.2f}x)")


PARTS: dict[str, Callable[[Any], None]] = {
    "web-lists": lists,
    "pages": pages,
    "tag-states": tag_states,
    "telemetry": telemetry,
}
