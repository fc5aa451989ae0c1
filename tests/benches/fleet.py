"""Measures forty edges in separate regions, large pulls over TLS, pulls during plans for 10,000 teams, and rescans."""

import contextlib
import json
import os
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches import table
from benches.crowds import watched
from benches.tending import argosy, ask, say
from harness.cluster import wait_for
from harness.engine import NAME, isolated_machine
from harness.fleet import Fleet, Member
from harness.probes import admin, wait_for_level
from harness.registry import in_parallel
from harness.remotes import client
from harness.shell import run
from harness.thin_link import far_edge

EDGES, IDLE_SECONDS, TEAMS = 40, 30, 10_000
RESCANS = 20


def sockets(node: Member) -> tuple[int, int]:
    """A node's TCP connections, and the bytes that they have carried in both directions."""
    assert node.process
    rows = re.findall(r"pid=(\d+),.*\n(.*)", run("ss", "-tipH", "state", "established"))
    own = [details for pid, details in rows if int(pid) == node.process.pid]
    return len(own), sum(int(count) for one in own for count in re.findall(r"bytes_(?:sent|received):(\d+)", one))


def idle(nodes: dict[str, Member], edges: int) -> None:
    time.sleep(15)
    before = {name: sockets(node)[1] for name, node in nodes.items()}
    time.sleep(IDLE_SECONDS)
    for name, node in nodes.items():
        count, carried = sockets(node)
        daily = (carried - before[name]) / IDLE_SECONDS * 86_400 / 1e6
        say(f"{name}, {edges} edges", f"{count} connections, {daily:,.0f} MB a day")


def timed(node: Member, *words: object) -> None:
    started = time.monotonic()
    code = node.attempt(*words).returncode
    say(f"`{words[0]}`, half of the edges silent", f"{time.monotonic() - started:.2f} s, exit code {code}")


def fleet(bench: Any) -> None:
    os.environ["ARGOSY_BIN_DIR"] = bench.options.binaries
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        machine = stack.enter_context(isolated_machine())
        nodes = stack.enter_context(Fleet(home, address=machine.address))
        hub = nodes.init("--region", "hq")
        hub.start()
        hub.wait_ready()
        voters = [hub, nodes.join("--region", "hq"), nodes.join("--region", "hq")]
        hub.wait_members({1, 2, 3})
        edges: list[Member] = []
        for count in (EDGES // 4, EDGES):
            edges += [nodes.join("--edge", "--region", f"shop{number}") for number in range(len(edges), count)]
            if count < EDGES:
                hub.admin("route", "add", "10.4.0.0/16", "--region", "shop1")
            leader = voters[hub.admin("status")["leader"] - 1]
            idle({"an idle edge": edges[0], "a routed edge": edges[1], "the leader": leader}, count)

        host = edges[0].host.replace(machine.address, NAME)
        (machine.directory / "etc/certs.d" / host).mkdir(parents=True)
        (machine.directory / "etc/certs.d" / host / "ca.crt").write_bytes(nodes.ca.read_bytes())
        machine.docker("login", "-u", "admin", "--password-stdin", host, stdin=nodes.password)
        machine.docker_round_trip(f"{host}/bench/app:v1")
        say("docker", "has pushed and pulled through an edge")

        for edge in edges[EDGES // 2 :]:
            edge.pause()
        wait_for(lambda: sum(one["absent_ms"] is not None for one in hub.admin("edge", "list")) == EDGES // 2, "", 60)
        hub.admin("edge", "set", "--max-absence", "1h")
        timed(hub, "health")
        timed(hub, "status")
        timed(hub, "grant", "add", "anonymous", "pull", "public/*")
        timed(hub, "debug", "bundle", "--out", home / "bundle.tar.gz")
        timed(hub, "gc", "run", "--now", "--yes")


def tls(bench: Any) -> None:
    """Eight clients pull one blob of 256 MiB, in turn from each kind of server."""
    bench.options.columns = ["nginx", "argosy-1", "argosy-3", *["release-3"] * bool(bench.options.previous)]
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        columns = table.start_columns(bench, home, stack)
        for column in columns[1:]:
            pushed = bench.load(column.server, "push", size=table.LARGE, repository="bench/large", **column.keys)
            column.blob = pushed["digest"]
            table.settle(column.server)

        def pull(column: table.Column, clients: int) -> Any:
            path = f"/v2/bench/large/blobs/{column.blob or 'any'}"
            return bench.load(column.server, "pull", clients=clients, count=8, path=path, **column.keys)

        for column in columns:
            pull(column, 3)
        for clients in (8, 1):
            rounds = [[pull(column, clients) for column in columns] for _ in range(bench.options.rounds)]
            for number, column in enumerate(columns):
                ratio = statistics.median(one[number]["cpu"] / one[0]["cpu"] for one in rounds)
                rate = statistics.median(one[number]["mbs"] for one in rounds)
                say(f"{column.name}, {clients} clients", f"{rate:,.0f} MB/s, {ratio:.2f}x nginx's CPU for a byte")


def beside_plans(bench: Any) -> None:
    with argosy(bench, 3) as server:
        grants = [{"subject": f"group:t{n}", "role": "owner", "repositories": f"t{n}/*"} for n in range(TEAMS)]
        file = Path(server.home) / "teams.json"
        file.write_text(json.dumps({"grant": grants}))
        client(f"http://{server.endpoints[0]}").image("other", "v1")
        status = ask(bench, server, "status")
        leader = status["leader"] - 1
        server.endpoints.insert(0, server.endpoints.pop(leader))
        diff = (f"{bench.options.binaries}/clusterctl", "--endpoints", server.grpc[leader], "diff", "-f", file)
        costs: dict[str, tuple[float, float]] = {}
        with watched(server, costs, "plans"):
            errors = in_parallel(lambda _: run(*diff, check=False).stderr, range(4), 4)
        if not all("differ" in error for error in errors):
            raise SystemExit(errors)
        elections = ask(bench, server, "status")["term"] - status["term"]
        say(
            f"four plans of {TEAMS:,} teams", f"the longest pull takes {costs['plans'][1]:.2f} s; {elections} elections"
        )


def rescans(bench: Any) -> None:
    """Counts the bytes on an edge's link for each rescan of an image with 1,500 findings, without idle traffic."""
    os.environ["ARGOSY_BIN_DIR"] = bench.options.binaries
    findings = [
        {"VulnerabilityID": f"CVE-2026-{number}", "PkgName": "lib", "Severity": "LOW", "Title": os.urandom(50).hex()}
        for number in range(1500)
    ]
    with tempfile.TemporaryDirectory(dir=bench.options.dir) as home:
        report, scanner = Path(home, "report.json"), Path(home, "scanner")
        report.write_text(json.dumps({"SchemaVersion": 2, "Results": [{"Vulnerabilities": findings}]}))
        scanner.write_text(f'#!/bin/sh\ncp "{report}" report.json\necho {{}} > sbom.json\n')
        scanner.chmod(0o755)
        with far_edge(f'[scan]\ntrivy = "{scanner}"\n') as (hub, _, link):
            wait_for_level(hub, 7)
            hub.registry().image("bench/app", "v1")

            def carried(work: Callable[[], object]) -> tuple[int, float]:
                before, began = link.carried, time.monotonic()
                work()
                time.sleep(3)
                return link.carried - before, time.monotonic() - began

            def scan(count: int) -> list[Any]:
                return [admin(hub, "scan", "run", "bench/app:v1") for _ in range(count)]

            first, _ = carried(lambda: scan(1))
            busy, seconds = carried(lambda: scan(RESCANS))
            quiet, quiet_seconds = carried(lambda: time.sleep(seconds - 3))
            each = (busy - quiet * seconds / quiet_seconds) / RESCANS
            say("an edge's link", f"{first:,} bytes for the first scan, and {each:,.0f} for an unchanged rescan")


PARTS: dict[str, Callable[[Any], None]] = {
    "fleet": fleet,
    "tls": tls,
    "beside-plans": beside_plans,
    "rescans": rescans,
}
