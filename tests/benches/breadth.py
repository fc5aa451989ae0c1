"""The CPU time of every command, route and page on a seeded registry, and that of an idle cluster."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import urlencode

from benches import seeded, steps
from benches.namespace import in_own_network
from benches.servers import start_argosy
from benches.tending import argosy, say
from harness import pki
from harness.logins import PASSWORD, basic
from harness.ports import free_ports
from harness.receiver import receiver
from harness.registry import ALL_MANIFESTS
from harness.signatures import public_key

BIG, SCHEDULES = "team0/app0", "[retention]\ninterval_ms = 0\n"
# A node that takes less than this share of a core has finished its background work.
CALM = 0.03
IDLE_SECONDS = 60


class Survey:
    """Runs steps against two one-node clusters, and records the CPU seconds of the nodes and the command for each."""

    def __init__(self, programs: Path, home: Path, servers: list[Any]) -> None:
        self.programs, self.home, self.servers = programs, home, servers
        self.costs: dict[str, float] = {}
        places = [f"--{name}=127.0.0.1:{port}" for name, port in zip(("http", "grpc"), free_ports(2), strict=True)]
        self.names = {"big": BIG, "in": f"repositories/{BIG}", "home": str(home)}
        self.names["machine"] = " ".join(["--config=restored.toml", "--data=restored", *places])
        self.names["first"], self.names["second"] = (f"http://{server.endpoints[0]}" for server in servers)

    def spent(self) -> float:
        return float(sum(server.cpu_seconds() for server in self.servers))

    def settle(self, seconds: float) -> None:
        before = -1.0
        while self.spent() - before > CALM * seconds * len(self.servers):
            before = self.spent()
            time.sleep(seconds)

    def measure(self, title: str, work: Callable[[], float], pause: float = 0) -> None:
        """A step with a `pause` runs once. Others run up to three times, and the cheapest run counts."""
        runs: list[float] = []
        while not runs or (not pause and len(runs) < 3 and runs[0] < 1):
            before = self.spent()
            own = work()
            if pause:
                self.settle(pause)
            runs.append(self.spent() - before + own)
        self.costs[title] = min(runs)

    def command(self, marks: str, words: list[str]) -> float:
        """Returns the CPU time of the command itself."""
        program: list[str | Path] = [self.programs / "clusterctl", "--endpoints", self.servers["@" in marks].grpc[0]]
        if words[0] in ("argosy", "login", "logout"):
            program = [self.programs / words.pop(0)] if words[0] == "argosy" else program[:1]
        (self.home / "stdin").write_text(PASSWORD)
        with (self.home / "stdin").open() as stdin, (self.home / "stderr").open("w") as stderr:
            variables = os.environ | {"HOME": str(self.home)}
            streams: dict[str, Any] = {"stdin": stdin, "stdout": subprocess.DEVNULL, "stderr": stderr}
            process = subprocess.Popen([*program, *words], cwd=self.home, env=variables, **streams)
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode > ("?" in marks):
            raise SystemExit(f"{' '.join(words)}: {(self.home / 'stderr').read_text()}")
        return used.ru_utime + used.ru_stime

    def request(self, method: str, path: str, body: str | None = None, **headers: str) -> tuple[Any, str]:
        headers = headers or {"Authorization": basic("ann"), "Accept": f"{ALL_MANIFESTS}, */*"}
        if body:
            headers["Content-Type"] = "application/json" if body[0] == "{" else "application/x-www-form-urlencoded"
        with contextlib.closing(http.client.HTTPConnection(self.servers[0].endpoints[0], timeout=600)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 400:
            raise SystemExit(f"{method} {path}: {response.status} {text[:400]}")
        return response.headers, text

    def call(self, method: str, path: str, body: str | None = None, **headers: str) -> float:
        self.request(method, path, body, **headers)
        return 0

    def look_up(self, line: str) -> None:
        """Finds the values that earlier steps have made."""
        if "$token" in line:
            tokens = json.loads(self.request("GET", "/api/v1/tokens?q=robot:ci")[1])["items"]
            self.names["token"] = next(token["id"] for token in tokens if token["owner"] == "robot:ci")
        if "$backup" in line:
            self.names["backup"] = next(self.home.glob("store/backups/*")).name
        if "$revision" in line:
            history = self.request("GET", f"/api/v1/repositories/{BIG}/-/tags/rest/history")[1]
            self.names["revision"] = re.findall(r'"revision": ?(\d+)', history)[-1]

    def run(self, script: str, pause: float = 0.1) -> None:
        for line in steps.lines(script):
            self.look_up(line)
            marks, words = steps.split(Template(line).substitute(self.names))
            work = partial(self.command, marks, words)
            if words[1:] and words[1].isupper() and words[1].isalpha():
                work = partial(self.call, words[1], f"/api/v1/{words[2]}", *words[3:])
            if "+" in marks:
                work()
            else:
                self.measure(" ".join(steps.split(line)[1]), work, pause * ("!" in marks))

    def browse(self, user: str, pages: list[str]) -> None:
        form = urlencode({"user": user, "password": PASSWORD})
        cookie = self.request("POST", "/ui/login", form, Origin=self.names["first"])[0]["Set-Cookie"].split(";")[0]
        for page in pages:
            path = f"/ui/{Template(page).substitute(self.names)}"
            links = re.findall(
                r'href="/ui/((?!repositories|assets)[a-z/]*)"', self.request("GET", path, Cookie=cookie)[1]
            )
            pages += sorted(set(links) - set(pages))
            self.measure(f"/ui/{page} as {user}", partial(self.call, "GET", path, Cookie=cookie))


@contextlib.contextmanager
def surveyed(bench: Any, programs: Path, images: int) -> Iterator[Survey]:
    """Runs the bulk jobs, which fill the registry."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.options.dir)))
        names = seeded.write_repositories(home / "zot", images, bench.options.seed)
        (home / "rules.json").write_text(seeded.rules(names))
        (home / "images.txt").write_text("".join(f"{name}:v1.0.0\n" for name in names))
        tags = [{"source": f"{name}:v1.0.0", "target": f"{name}:stable"} for name in names]
        (home / "release.json").write_text(json.dumps({"name": "spring", "tag": tags}))
        (home / "users").write_text("".join(f"user{number}:$2y$05${'.' * 53}\n" for number in range(len(names))))
        public_key(pki.issue(home, "cosign"))
        servers = []
        for name in ("first", "second"):
            settings = SCHEDULES + seeded.scanner(home, bench.options.seed)
            servers.append(start_argosy(f"{home}/{name}", programs / "argosy", 1, settings))
            stack.callback(servers[-1].stop)
        survey = Survey(programs, home, servers)
        survey.run(steps.BULK, pause=1.5)
        yield survey


def bulk(bench: Any) -> None:
    """Both versions run at once, so that a noisy machine slows both."""

    def costs(programs: Path) -> dict[str, float]:
        with surveyed(bench, programs, bench.options.images or 10_000) as survey:
            return survey.costs

    with ThreadPoolExecutor() as pool:
        old, new = pool.map(costs, [Path(bench.options.previous).parent, Path(bench.options.binaries)])
    for title, cost in new.items():
        say(title[:44], f"{cost:.2f} CPU s; the last release takes {old[title] / cost:.2f}x that")


def every_cost(bench: Any, images: int) -> dict[str, float]:
    with surveyed(bench, Path(bench.options.binaries), images) as survey, receiver() as hook:
        survey.names["hook"] = hook.url
        survey.run(steps.ACCOUNTS)
        headers, manifest = survey.request("GET", f"/v2/{BIG}/manifests/v1.0.2")
        survey.names["digest"] = headers["Docker-Content-Digest"]
        survey.names["layer"] = json.loads(manifest)["layers"][0]["digest"]
        survey.run(steps.READS)
        survey.browse("ann", ["", *steps.PAGES.split()])
        survey.browse("bob", [""])
        survey.names["start"] = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        survey.run(steps.CHANGES)
        return survey.costs


def breadth(bench: Any) -> None:
    images = bench.options.images or 10_000
    small, large = every_cost(bench, images // 10), every_cost(bench, images)
    print(f"| CPU ms | {images // 10:,} images | {images:,} images | Growth |\n|---|--:|--:|--:|")
    for title in sorted(small.keys() & large.keys(), key=lambda title: -large[title]):
        before, after = small[title] * 1e3, large[title] * 1e3
        print(f"| `{title}` | {before:,.1f} | {after:,.1f} | {after / before:.1f}x |")


def idle_costs(bench: Any, program: str) -> list[float]:
    """Returns the CPU time, the bytes written to disk and the bytes sent, for each second."""
    with argosy(bench, 3, program=program) as server:

        def totals() -> list[float]:
            counters = "".join(Path(f"/proc/{process.pid}/io").read_text() for process in server.processes)
            written = sum(map(int, re.findall(r"^write_bytes: (\d+)", counters, re.M)))
            sent = int(re.findall(r"lo: *(\d+)", Path("/proc/thread-self/net/dev").read_text())[0])
            return [server.cpu_seconds(), written, sent]

        bench.load(server, "images", clients=8, count=50)
        time.sleep(20)
        before = totals()
        time.sleep(IDLE_SECONDS)
        return [(now - then) / IDLE_SECONDS for now, then in zip(totals(), before, strict=True)]


def idle(bench: Any) -> None:
    programs = [bench.options.previous, f"{bench.options.binaries}/argosy"]
    with ThreadPoolExecutor() as pool:
        old, new = pool.map(in_own_network, [partial(idle_costs, bench, program) for program in programs])
    rows = [("CPU time", 1 / 60, "minutes"), ("disk writes", 1e-6, "MB"), ("traffic", 1e-6, "MB")]
    for (title, scale, unit), before, now in zip(rows, old, new, strict=True):
        say(
            f"{title} of three idle nodes",
            f"{now * 86_400 * scale:,.0f} {unit} a day, {now / before:.2f}x the last release",
        )


PARTS: dict[str, Callable[[Any], None]] = {"bulk": bulk, "breadth": breadth, "idle": idle}
