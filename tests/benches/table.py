"""The main table: docker-registry, nginx, the last release and this build, in interleaved rounds."""

import contextlib
import hashlib
import mmap
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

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
ACCEPT = "application/vnd.docker.distribution.manifest.v2+json"


@dataclass
class Column:
    name: str
    server: Any
    # For the load generator.
    keys: dict[str, object] = field(default_factory=dict)
    is_static: bool = False
    blob: str = ""


def start_nginx(home: Path, identity: pki.Identity | None) -> Any:
    """Serves the files `blob` and `manifest`, whatever the repository."""
    server, (port,) = Server("nginx", str(home)), free_ports(1)
    (home / "blob").write_bytes(os.urandom(LARGE))
    (home / "manifest").write_bytes(os.urandom(256))
    tls = f"ssl; ssl_certificate {identity.file}; ssl_certificate_key {identity.key_file}" if identity else ""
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
        if not bench.options.columns or name in bench.options.columns:
            columns.append(Column(name, start(f"{home}/{len(columns)}"), keys, name.startswith("nginx")))
            stack.callback(columns[-1].server.stop)

    def secured(where: str, nodes: int, program: str) -> Any:
        server = start_argosy(where, program, nodes, AT_LEVEL_TAGS + pki.tls_settings(identity), ca=ca.file)
        command = (f"{bench.options.binaries}/clusterctl", "--endpoints", server.grpc[0])
        run(*command, "user", "add", "ann", "--password-stdin", stdin=PASSWORD)
        ask(bench, server, "grant", "add", "user:ann", "admin", "*")
        ask(bench, server, "auth", "enable")
        return server

    add("docker-registry", start_peer, {})
    add("nginx", lambda where: start_nginx(Path(where), None), {})
    for nodes in (1, 3):
        if bench.options.previous:
            add(f"release-{nodes}", lambda where: start_argosy(where, bench.options.previous, nodes), {})  # noqa: B023
        add(f"argosy-{nodes}", lambda where: start_argosy(where, f"{bench.options.binaries}/argosy", nodes), {})  # noqa: B023
    add("tags-3", lambda where: start_argosy(where, f"{bench.options.binaries}/argosy", 3, AT_LEVEL_TAGS), {})
    tls = {"REGISTRY_HTTP_TLS_CERTIFICATE": str(identity.file), "REGISTRY_HTTP_TLS_KEY": str(identity.key_file)}
    # Without logins: it would hash the password for every request.
    add("docker-registry-tls", lambda where: start_peer(where, tls, ca.file), {"ca": ca.file})
    if bench.options.registry_3:
        add("registry-3-tls", lambda where: start_peer(where, tls, ca.file, bench.options.registry_3), {"ca": ca.file})
    add("nginx-tls", lambda where: start_nginx(Path(where), identity), secure)
    for nodes in (1, 3):
        add(f"secure-{nodes}", lambda where: secured(where, nodes, f"{bench.options.binaries}/argosy"), secure)  # noqa: B023
    if bench.options.previous:
        add("secure-release-3", lambda where: secured(where, 3, bench.options.previous), secure)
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


def one_round(bench: Any, column: Column, number: int) -> dict[str, float]:
    def load(scenario: str, **keys: object) -> Any:
        result = bench.load(column.server, scenario, **column.keys, **keys)
        settle(column.server)
        return result

    figures = {}

    def rate(title: str, scenario: str, **keys: object) -> None:
        result = load(scenario, **keys)
        figures[f"{title}, 1/s"] = result["ops"]
        if not column.is_static:
            figures[f"{title}, CPU µs"] = result["cpu_op"]

    if not column.is_static:
        before = column.server.cpu_seconds()
        pushed = load("push", count=2, size=LARGE, repository="bench/large")
        column.blob = pushed["digest"]
        figures["push 256 MiB, MB/s"] = pushed["mbs"]
        figures["its CPU, ns/byte"] = (column.server.cpu_seconds() - before) / (2 * LARGE) * 1e9
        figures["its first pull, MB/s"] = load("pull", path=f"/v2/bench/large/blobs/{column.blob}")["mbs"]
        images = {"clients": 8, "count": 200, "repository": f"bench/images{number}", "seed": 1_000_000 + number}
        rate("push small images", "images", **images)
        rate("pull small images", "pull-images", **images)
        load("tags", count=1, repository="bench/tags")
    path = f"/v2/bench/large/blobs/{column.blob or 'any'}"
    load("pull", clients=3, count=3, path=path)
    figures["pull 256 MiB, MB/s"] = load("pull", clients=8, count=16, path=path)["mbs"]
    gets = {"clients": 32, "count": 10**7, "seconds": 2, "accept": ACCEPT}
    rate("blob HEAD", "heads", path=path, **gets)
    rate("manifest GET", "manifests", path="/v2/bench/tags/manifests/tag-000000", **gets)
    return figures


def table(bench: Any) -> None:
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        columns, limits = start_columns(bench, home, stack), []
        rows: dict[str, dict[str, list[float]]] = {}
        for number in range(bench.options.rounds):
            limits.append(machine_limits(home))
            for column in columns:
                for title, figure in one_round(bench, column, number).items():
                    rows.setdefault(title, {}).setdefault(column.name, []).append(figure)
        rows["peak memory, MiB"] = {one.name: [one.server.memory_mib("VmHWM")] for one in columns if not one.is_static}
        print("| | " + " | ".join(column.name for column in columns) + " |\n|---|" + "--:|" * len(columns))
        for title, cells in rows.items():
            medians = [statistics.median(cells[one.name]) if one.name in cells else None for one in columns]
            shown = ["" if one is None else f"{one:,.{int(one < 20)}f}" for one in medians]
            print(f"| {title} | " + " | ".join(shown) + " |")
        disk, sha = (statistics.median(column) for column in zip(*limits, strict=True))
        print(f"direct writes {disk:,.0f} MB/s, SHA-256 {sha:,.0f} MB/s", flush=True)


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
