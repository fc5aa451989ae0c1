"""The pull-through cache against a direct pull, and a bucket against docker-registry on the same MinIO."""

import contextlib
import hashlib
import http.client
import os
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.servers import Place, start_argosy, start_peer
from benches.tending import argosy, ask, say
from harness.network import Network
from harness.ports import free_ports
from harness.registry import expect, in_parallel
from harness.remotes import BUCKET, client, object_store, tap

MIB, ROUNDS = 1 << 20, 3


def pushed(endpoint: str, size: int) -> str:
    """The path of a new blob, after `/v2/`."""
    return f"bench/app/blobs/{client(f'http://{endpoint}').push_blob('bench/app', os.urandom(size))}"


def cache(bench: Any) -> None:
    with argosy(bench, 1) as origin, argosy(bench, 3) as server, contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Network(0.025, 40 * MIB)))
        link = network.link(Place(1, ""), Place(2, origin.endpoints[0]))
        counted = stack.enter_context(tap(f"http://{origin.endpoints[0]}"))
        ask(bench, server, "upstream", "add", "far", f"http://{link}")
        ask(bench, server, "upstream", "add", "counted", counted.url)

        def pull(path: str, **keys: object) -> float:
            return float(bench.load(server, "pull", path=f"/v2/{path}", **keys)["mbs"])

        cold, warm = [], []
        for _ in range(ROUNDS):
            path, own = pushed(origin.endpoints[0], 64 * MIB), pushed(server.endpoints[0], 64 * MIB)
            cold.append(pull(path, endpoints=link) / pull(f"far/{path}"))
            for _ in range(2):
                ratio = pull(f"far/{path}", clients=8, count=64) / pull(own, clients=8, count=64)
            warm.append(ratio)
        say("cold pull of 64 MiB, 40 MiB/s, 50 ms", f"{statistics.median(cold):.2f}x the time of a direct one")
        say("warm pulls, 8 clients", f"{statistics.median(warm):.2f}x the rate of a pushed blob")
        path = pushed(origin.endpoints[0], 8 * MIB)
        nodes = [client(f"http://{endpoint}") for endpoint in server.endpoints]
        in_parallel(lambda n: expect(nodes[n % 3].request("GET", f"/v2/counted/{path}"), 200).status, range(100), 100)
        say("100 clients on three nodes", f"{counted.count('GET', '/blobs/')} upstream GET")


def push_repeated(endpoint: str, piece: bytes, count: int) -> tuple[float, float]:
    """Seconds until the last byte is sent, and from then until the response."""
    digest = hashlib.sha256()
    for _ in range(count):
        digest.update(piece)
    target = f"{client(f'http://{endpoint}').start('bench/huge')}&digest=sha256:{digest.hexdigest()}"
    with contextlib.closing(http.client.HTTPConnection(endpoint)) as connection:
        target = target if "?" in target else target.replace("&", "?", 1)
        started = time.monotonic()
        connection.request("PUT", target, [piece] * count, {"Content-Length": str(count * len(piece))})
        sent = time.monotonic()
        if connection.getresponse().status != 201:
            raise RuntimeError("the push failed")
    return sent - started, time.monotonic() - sent


def bucket(bench: Any) -> None:
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        store = stack.enter_context(object_store(home, "minio"))
        peer = start_peer(f"{home}/peer", store.variables() | {"REGISTRY_STORAGE_REDIRECT_DISABLE": "true"})
        stack.callback(peer.stop)
        ours = start_argosy(f"{home}/ours", f"{bench.options.binaries}/argosy", 1, store.settings(prefix="ours"))
        stack.callback(ours.stop)
        paths = {server: f"/v2/{pushed(server.endpoints[0], 256 * MIB)}" for server in (peer, ours)}
        work: dict[str, Callable[[Any], float]] = {
            "push 256 MiB, MB/s": lambda server: bench.load(server, "push", count=2, size=256 * MIB)["mbs"],
            "push images of 5 x 64 KiB, 1/s": lambda server: bench.load(server, "images", clients=8, count=100)["ops"],
            "cached pull, MB/s": lambda server: bench.load(server, "pull", clients=8, count=8, path=paths[server])[
                "mbs"
            ],
        }
        for title, measure in work.items():
            rounds = [(measure(peer), measure(ours)) for _ in range(ROUNDS)]
            theirs, mine = (statistics.median(column) for column in zip(*rounds, strict=True))
            say(title, f"docker-registry {theirs:,.1f}, Argosy {mine:,.1f} ({mine / theirs:.2f}x)")
        sending, silence = push_repeated(ours.endpoints[0], os.urandom(MIB), 2 << 10)
        say("2 GiB blob", f"sent in {sending:.1f} s, response {silence:.2f} s later ({silence / sending:.3f}x)")
        say("peak memory, also with that blob", f"{ours.memory_mib('VmHWM'):.0f} MiB")


def stores(bench: Any) -> None:
    """Pushes against the last release, and the check that `bucket restore` and `bucket claim` make."""
    if not bench.options.previous:
        raise SystemExit("stores needs --previous")
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        store, servers = stack.enter_context(object_store(home, "minio")), []
        for name, program in [("old", bench.options.previous), ("new", f"{bench.options.binaries}/argosy")]:
            servers.append(start_argosy(f"{home}/{name}", program, 1, store.settings(prefix=name)))
            stack.callback(servers[-1].stop)
        for title, scenario, figure, keys in [
            ("push 256 MiB, MB/s", "push", "mbs", {"count": 1, "size": 256 * MIB}),
            ("push images of 5 x 64 KiB, 1/s", "images", "ops", {"clients": 8, "count": 100}),
        ]:
            rounds = [[bench.load(server, scenario, **keys)[figure] for server in servers] for _ in range(ROUNDS)]
            old, new = (statistics.median(column) for column in zip(*rounds, strict=True))
            say(title, f"last release {old:,.1f}, now {new:,.1f} ({new / old:.2f}x)")
        ours = servers[1]
        bench.load(ours, "push", clients=16, count=5 * (bench.options.images or 20_000), size=64)

        def requests(operation: str) -> int:
            page = client(f"http://{ours.endpoints[0]}").request("GET", "/metrics").body.decode()
            pattern = rf'^argosy_bucket_request_duration_seconds_count{{operation="{operation}".* (\d+)$'
            return sum(map(int, re.findall(pattern, page, re.M)))

        operations = ("list", "(?:get|head)")
        before, started = [requests(one) for one in operations], time.monotonic()
        blobs = ask(bench, ours, "bucket", "claim", "--yes")["blobs"]
        listings, reads = (requests(one) - count for one, count in zip(operations, before, strict=True))
        say(f"check of {blobs:,} blobs", f"{listings} listings and {reads} reads in {time.monotonic() - started:.1f} s")
        say("peak memory", f"{ours.memory_mib('VmHWM'):.0f} MiB")


def backups(bench: Any) -> None:
    """A backup to MinIO and `init --restore` from it, in turn with the last release."""
    if not bench.options.previous:
        raise SystemExit("backups needs --previous")
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        reach, sides = os.environ | stack.enter_context(object_store(home, "minio")).reach(), {}
        for name, programs in [("old", Path(bench.options.previous).parent), ("new", Path(bench.options.binaries))]:
            server = start_argosy(f"{home}/{name}", f"{programs}/argosy", 1)
            stack.callback(server.stop)
            bench.load(server, "images", clients=8, count=200)
            for number in range(8):
                client(f"http://{server.endpoints[0]}").image("bench/large", f"v{number}", [os.urandom(32 * MIB)])
            sides[name] = (programs, server.grpc[0])

        def seconds(*command: object) -> float:
            started = time.monotonic()
            subprocess.run([str(word) for word in command], env=reach, check=True, capture_output=True)
            return time.monotonic() - started

        def there_and_back(name: str, number: int) -> tuple[float, float]:
            (programs, grpc), url = sides[name], f"s3://{BUCKET}/{name}-{number}"
            machine = home / f"machine-{name}-{number}"
            machine.mkdir()
            places = ["--config", machine / "argosy.toml", "--data", machine / "data"]
            for flag, port in zip(("--http", "--grpc"), free_ports(2), strict=True):
                places += [flag, f"127.0.0.1:{port}"]
            there = seconds(programs / "clusterctl", "--endpoints", grpc, "backup", "create", "--to", url)
            return there, seconds(programs / "argosy", "init", "--host", "localhost", "--restore", url, *places)

        rounds = [{name: there_and_back(name, number) for name in sides} for number in range(bench.options.rounds)]
        for column, title in enumerate(("backup", "init --restore")):
            old, new = (statistics.median(times[name][column] for times in rounds) for name in sides)
            say(f"{title}, 208 images", f"last release {old:.2f} s, now {new:.2f} s ({old / new:.2f}x the speed)")


PARTS: dict[str, Callable[[Any], None]] = {"mirror": cache, "bucket": bucket, "stores": stores, "backups": backups}
