"""What a login costs a manifest GET."""

import re
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.servers import start_argosy
from harness.http_raw import Client
from harness.logins import PASSWORD, AuthorizedClient, basic
from harness.registry import Registry
from harness.shell import run

ROUNDS, SECONDS, MANY = 5, 2, 10_000
TARGET = "/v2/bench/app/manifests/v1"


def rate(endpoints: list[str], authorization: str | None) -> float:
    """Requests a second at the last node."""
    header = ["-H", f"Authorization: {authorization}"] if authorization else []
    report = run("wrk", "-t1", "-c32", f"-d{SECONDS}s", *header, f"http://{endpoints[-1]}{TARGET}")
    found = re.search(r"Requests/sec:\s+(\S+)", report)
    if not found or "Non-2xx" in report:
        raise RuntimeError(report)
    return float(found[1])


def measure(binaries: Path, home: Path, nodes: int, access_log: str) -> None:
    settings = f'[telemetry]\naccess_log = "{access_log}"\n[auth]\ntoken_lifetime_ms = "1h"\n'
    server = start_argosy(str(home), str(binaries / "argosy"), nodes, settings)

    def clusterctl(*words: str, stdin: str = "") -> None:
        run(binaries / "clusterctl", "--endpoints", server.grpc[0], *words, stdin=stdin)

    def compare(title: str) -> None:
        rates: dict[str, list[float]] = {name: [] for name in ("open", *callers)}
        for _ in range(ROUNDS):
            clusterctl("auth", "disable")
            rates["open"].append(rate(server.endpoints, None))
            clusterctl("auth", "enable")
            for name, authorization in callers.items():
                rates[name].append(rate(server.endpoints, authorization))
        medians = {name: statistics.median(values) for name, values in rates.items()}
        cells = "   ".join(f"{name} {value:,.0f}/s ({value / medians['open']:.2f}x)" for name, value in medians.items())
        print(f"{nodes} nodes, access log {access_log}, {title}: {cells}", flush=True)

    try:
        urls = [f"http://{endpoint}" for endpoint in server.endpoints]
        Registry(Client(urls)).image("bench/app", "v1")
        clusterctl("user", "add", "ann", "--password-stdin", stdin=PASSWORD)
        clusterctl("grant", "add", "anonymous", "pull", "bench/*")
        clusterctl("auth", "enable")
        issued = AuthorizedClient(urls, basic("ann")).request("GET", "/v2/token?scope=repository:bench/app:pull")
        callers = {"anonymous": None, "token": f"Bearer {issued.json()['token']}", "Basic": basic("ann")}
        compare("1 user")
        line = run("htpasswd", "-BbnC4", "", PASSWORD)
        clusterctl("user", "import", "-", stdin="".join(f"user{number}{line}\n" for number in range(MANY)))
        # The worst case: the caller holds every grant.
        clusterctl("grant", "add", "user:ann", "push", *(f"team{number}/*" for number in range(MANY)))
        compare(f"{MANY:,} users and grants")
    finally:
        server.stop()


def logins(bench: Any) -> None:
    with tempfile.TemporaryDirectory(prefix="argosy-bench-", dir=bench.options.dir) as home:
        for nodes, access_log in [(1, "off"), (1, "auto"), (3, "auto")]:
            measure(Path(bench.options.binaries), Path(home) / "nodes", nodes, access_log)


PARTS: dict[str, Callable[[Any], None]] = {"logins": logins}
