"""The main table: this build, Docker's registry on a disk and on MinIO, and nginx, in interleaved rounds."""

import contextlib
import hashlib
import mmap
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from benches import minio
from benches.namespace import in_own_network
from benches.servers import Server, start_argosy, start_peer
from benches.tending import ask
from harness import pki
from harness.logins import PASSWORD, basic
from harness.network import Network
from harness.ports import free_ports
from harness.shell import run

MIB = 1 << 20
LARGE, ROUND_TRIP_SECONDS = 256 * MIB, 0.05
AT_LEVEL_TAGS = '[registry]\nread_level = "tags"\n'
# The comparisons that the README makes, as ours and theirs.
RATIOS = [("argosy-3", "registry-minio"), ("argosy-3", "registry"), ("argosy-1", "registry")]
COLUMNS = ["argosy-3", "registry-minio", "argosy-1", "registry", "nginx"]
ACCEPT = "application/vnd.docker.distribution.manifest.v2+json"
# The figures of each round, by the row's title and the column's name.
Rows = dict[str, dict[str, list[float]]]


@dataclass
class Column:
    name: str
    server: Any
    # For the load generator.
    keys: dict[str, object] = field(default_factory=dict)
    is_static: bool = False
    blob: str = ""


def start_nginx(home: Path, identity: pki.Identity) -> Any:
    """Serves the files `blob` and `manifest`, whatever the repository."""
    server, (port,) = Server("nginx", str(home)), free_ports(1)
    (home / "blob").write_bytes(os.urandom(LARGE))
    (home / "manifest").write_bytes(os.urandom(256))
    tls = f"ssl; ssl_certificate {identity.file}; ssl_certificate_key {identity.key_file}"
    temporary = "".join(f"{name}_temp_path {home};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (home / "nginx.conf").write_text(
        f"daemon off; user root; worker_processes auto; pid {home}/pid; error_log stderr;"
        "worker_rlimit_nofile 8192; events { worker_connections 4096; }"
        f"http {{ access_log off; sendfile on; keepalive_requests 1000000000; {temporary}"
        f"server {{ listen 127.0.0.1:{port} backlog=4096 reuseport {tls}; ssl_protocols TLSv1.3; root {home};"
        "location ~ /manifests/ { try_files /manifest =404; } location ~ /blobs/ { try_files /blob =404; } } }"
    )
    server.endpoints = [f"127.0.0.1:{port}"]
    server.spawn(["nginx", "-e", "stderr", "-c", str(home / "nginx.conf")])
    return server


def start_columns(bench: Any, home: Path, stack: contextlib.ExitStack) -> list[Column]:
    ca = pki.issue(home, "ca")
    identity = pki.issue(home, "server", ca, ("127.0.0.1",))
    columns: list[Column] = []
    secure: dict[str, object] = {"ca": ca.file, "authorization": basic("ann")}

    def add(name: str, start: Callable[[str], Any], keys: dict[str, object]) -> None:
        if name in (bench.options.columns or COLUMNS):
            columns.append(Column(name, start(f"{home}/{len(columns)}"), keys, name == "nginx"))
            stack.callback(columns[-1].server.stop)

    def secured(where: str, nodes: int, program: str) -> Any:
        server = start_argosy(where, program, nodes, AT_LEVEL_TAGS + pki.tls_settings(identity), ca=ca.file)
        command = (f"{bench.options.binaries}/clusterctl", "--endpoints", server.grpc[0])
        run(*command, "user", "add", "ann", "--password-stdin", stdin=PASSWORD)
        ask(bench, server, "grant", "add", "user:ann", "admin", "*")
        ask(bench, server, "auth", "enable")
        return server

    def peer(where: str, variables: dict[str, str]) -> Any:
        tls = {"REGISTRY_HTTP_TLS_CERTIFICATE": str(identity.file), "REGISTRY_HTTP_TLS_KEY": str(identity.key_file)}
        return start_peer(where, tls | variables, ca.file, bench.options.registry_3 or "docker-registry")

    def peer_on_minio(where: str) -> Any:
        nodes, store = minio.start_cluster(f"{where}-minio")
        stack.callback(nodes.stop)
        server = peer(where, store.variables() | {"REGISTRY_STORAGE_REDIRECT_DISABLE": "true"})
        server.processes += nodes.processes
        return server

    add("nginx", lambda where: start_nginx(Path(where), identity), secure)
    for nodes in (1, 3):
        add(f"argosy-{nodes}", partial(secured, nodes=nodes, program=f"{bench.options.binaries}/argosy"), secure)
        add(f"release-{nodes}", partial(secured, nodes=nodes, program=bench.options.previous), secure)
    # The registry has no logins, because it would hash the password for every request.
    add("registry", lambda where: peer(where, {}), {"ca": ca.file})
    add("registry-minio", peer_on_minio, {"ca": ca.file})
    return columns


def machine_limits(home: Path) -> tuple[float, float]:
    """MB/s of direct writes with a final sync, and of SHA-256."""
    with mmap.mmap(-1, 4 * MIB) as buffer:
        buffer.write(os.urandom(len(buffer)))
        started, file = time.monotonic(), os.open(home / "direct", os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
        for _ in range(LARGE // len(buffer)):
            os.write(file, buffer)
        os.fdatasync(file)
        os.close(file)
        written = time.monotonic()
        for _ in range(LARGE // len(buffer)):
            hashlib.sha256(buffer)
        hashed = time.monotonic()
    (home / "direct").unlink()
    return LARGE / 1e6 / (written - started), LARGE / 1e6 / (hashed - written)


def settle(server: Any) -> None:
    """Waits until the server is idle, so that third copies are paid for by their own column."""
    for _ in range(100):
        before = server.cpu_seconds()
        time.sleep(0.2)
        if server.cpu_seconds() - before < 0.03:
            break
    os.sync()


def one_round(bench: Any, columns: list[Column], number: int, rows: Rows) -> None:
    """Runs each workload on all servers in turn, so that a ratio compares measurements taken close together."""
    writable = [column for column in columns if not column.is_static]

    def load(column: Column, scenario: str, **keys: object) -> Any:
        before = column.server.cpu_seconds()
        result = bench.load(column.server, scenario, **column.keys, **keys)
        settle(column.server)
        return result | {"cpu": (column.server.cpu_seconds() - before) / result["operations"]}

    def measure(title: str, column: Column, scenario: str, **keys: object) -> Any:
        result = load(column, scenario, **keys)
        rate = result["mbs" if title.endswith("MB/s") else "ops"]
        rows.setdefault(title, {}).setdefault(column.name, []).append(rate)
        rows.setdefault(f"{title.rpartition(',')[0]}, CPU µs each", {}).setdefault(column.name, []).append(
            result["cpu"] * 1e6
        )
        return result

    def blob(column: Column) -> str:
        return f"/v2/bench/large/blobs/{column.blob or 'any'}"

    for column in writable:
        pushed = measure("push 256 MiB, 1 client, MB/s", column, "push", count=2, size=LARGE, repository="bench/large")
        column.blob = pushed["digest"]
    for column in writable:
        measure("push 128 MiB, 8 clients, MB/s", column, "push", clients=8, count=8, size=LARGE // 2)
    images = {"clients": 8, "repository": f"bench/images{number}", "seed": 1_000_000 + number}
    counts = {}
    for column in writable:
        pushed = measure("push small images, 1/s", column, "images", count=400, seconds=8, **images)
        counts[column.name] = pushed["operations"]
    for column in writable:
        measure("pull small images, 1/s", column, "pull-images", count=counts[column.name], seconds=4, **images)
        load(column, "tags", count=1, repository="bench/tags")
    for column in columns:
        load(column, "pull", clients=3, count=3, path=blob(column))
        measure("pull 256 MiB, 8 clients, MB/s", column, "pull", clients=8, count=16, path=blob(column))
    gets = {"clients": 32, "count": 10**7, "seconds": 2, "accept": ACCEPT}
    for column in columns:
        measure("blob HEAD, 1/s", column, "heads", path=blob(column), **gets)
    for column in columns:
        measure("manifest GET, 1/s", column, "manifests", path="/v2/bench/tags/manifests/tag-000000", **gets)


def cells(figures: dict[str, list[float]], names: list[str], ratios: list[tuple[str, str]]) -> Iterator[str]:
    for name in names:
        yield f"{statistics.median(figures[name]):,.0f}" if name in figures else ""
    for ours, theirs in ratios:
        each = [mine / other for mine, other in zip(figures[ours], figures[theirs], strict=True)]
        yield f"{statistics.median(each):.2f}x ({min(each):.2f} to {max(each):.2f})"


def measure_table(bench: Any) -> None:
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        columns, limits = start_columns(bench, home, stack), []
        rows: Rows = {}
        for number in range(bench.options.rounds):
            limits.append(machine_limits(home))
            one_round(bench, columns, number, rows)
        rows["peak memory of a process, MiB"] = {one.name: [one.server.memory_mib("VmHWM")] for one in columns}
    names = [column.name for column in columns]
    ratios = [pair for pair in RATIOS if set(pair) <= set(names)]
    titles = [*names, *(" / ".join(pair) for pair in ratios)]
    print("| | " + " | ".join(titles) + " |\n|---|" + "--:|" * len(titles))
    for title, figures in rows.items():
        print(f"| {title} | " + " | ".join(cells(figures, names, ratios)) + " |")
    print("registry:", run(bench.options.registry_3 or "docker-registry", "--version").strip())
    disk, sha = (statistics.median(column) for column in zip(*limits, strict=True))
    print(f"direct writes {disk:,.0f} MB/s, SHA-256 {sha:,.0f} MB/s", flush=True)


def table(bench: Any) -> None:
    in_own_network(partial(measure_table, bench))


def regions(bench: Any) -> None:
    """One client pushes small images to three nodes that are 50 ms apart."""
    programs = {"release": bench.options.previous, "argosy": f"{bench.options.binaries}/argosy"}
    for name, program in programs.items():
        if not program:
            continue
        with contextlib.ExitStack() as stack:
            home = stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir))
            network = stack.enter_context(contextlib.closing(Network(ROUND_TRIP_SECONDS / 2)))
            server = start_argosy(f"{home}/nodes", program, 3, network=network)
            stack.callback(server.stop)
            leader = ask(bench, server, "status")["leader"] - 1
            for role, node in (("leader", leader), ("follower", (leader + 1) % 3)):
                for clients in (1, 8):
                    keys = {"clients": clients, "count": 4 * clients, "endpoints": server.endpoints[node]}
                    trips = bench.load(server, "images", **keys)["p50"] / 1000 / ROUND_TRIP_SECONDS
                    print(f"{name}, at the {role}, {clients} clients: {trips:.1f} round trips an image", flush=True)


PARTS: dict[str, Callable[[Any], None]] = {"table": table, "regions": regions}
