"""What rules cost a push and a pull, and how retention and plans grow with the tags and teams."""

import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches.airgap import write_images
from benches.logins import rate
from benches.tending import argosy, ask, say
from harness.registry import OCI_INDEX, OCI_MANIFEST, in_parallel
from harness.remotes import client

ROUNDS = 7
PLANNED = (
    "retention add bench/* --keep-last 0",
    "immutable add bench/*",
    "scan set bench/* --block high",
    "repo delete bench/app",
)
KINDS: dict[str, dict[str, object]] = {
    "immutable": {"tags": "v*"},
    "quota": {"limit": "1TiB"},
    "retention": {"keep_last": 1_000_000},
    "scan": {},
}


def rules(bench: Any) -> None:
    """One rule of each kind covers the repositories that are measured."""
    with argosy(bench, 1) as plain, argosy(bench, 1) as ruled:
        patterns = ["bench/*", *(f"bench{number}/*" for number in range(249))]
        file = Path(ruled.home, "rules.json")
        file.write_text(
            json.dumps({k: [{"repositories": one, **keys} for one in patterns] for k, keys in KINDS.items()})
        )
        ask(bench, ruled, "apply", "-f", str(file))
        for server in (plain, ruled):
            client(f"http://{server.endpoints[0]}").image("bench/app", "v1")
        work: dict[str, Callable[[Any], float]] = {
            "push images": lambda server: bench.load(server, "images", clients=8, count=300)["ops"],
            "manifest GET": lambda server: rate(server.endpoints, None),
        }
        for title, measure in work.items():
            ratio = statistics.median(measure(ruled) / measure(plain) for _ in range(ROUNDS))
            say(f"{title} with 1,000 rules", f"{ratio:.2f}x the rate without")


def plan_seconds(bench: Any, server: Any) -> dict[str, float]:
    seconds = {}
    for command in PLANNED:
        started = time.monotonic()
        ask(bench, server, *command.split(), "--dry-run")
        seconds[command] = time.monotonic() - started
    return seconds


def retention(bench: Any) -> None:
    """Each tag has a manifest of its own, in one repository, and all are deleted."""
    first: dict[str, float] = {}
    for tags in (10_000, 100_000):
        with argosy(bench, 1) as server:
            write_images(Path(server.home, "layout"), tags, 0)
            ask(bench, server, "import", f"{server.home}/layout", "--repository", "bench/app")
            # The import's peak would hide that of the plans.
            server.kill(0)
            server.revive(0)
            server.wait("/readyz")
            plans = plan_seconds(bench, server)
            ask(bench, server, "retention", "add", "bench/*", "--keep-last", "0")
            for title, flags in (("dry run", ["--dry-run"]), ("run", [])):
                started = time.monotonic()
                deleted = ask(bench, server, "retention", "run", *flags)["deleted_tags"]
                seconds = time.monotonic() - started
                say(
                    f"retention, {title}, {deleted:,} tags",
                    f"{seconds:.2f} s ({seconds / first.setdefault(title, seconds):.1f}x)",
                )
                if flags:
                    for command, took in plans.items():
                        say(f"plan of {command}", f"{took:.2f} s, {took / seconds:.2f}x that dry run")
                    say("peak memory of the plans", f"{server.memory_mib('VmHWM'):.0f} MiB")
            say("peak memory", f"{server.memory_mib('VmHWM'):.0f} MiB")


def run_seconds(bench: Any, server: Any, digit: int) -> dict[str, float]:
    """Deletes the tags that end in `digit`, after a dry run."""
    ask(bench, server, "retention", "add", "bench/*", f"v*{digit}", "--keep-last", "0", "--yes")
    seconds = {}
    for command in ("retention run --dry-run", "retention run"):
        started = time.monotonic()
        ask(bench, server, *command.split())
        seconds[command] = time.monotonic() - started
    return seconds


def compare(title: str, rounds: list[tuple[dict[str, float], dict[str, float]]]) -> None:
    for command in rounds[0][0]:
        seconds = statistics.median(now[command] for _, now in rounds)
        ratio = statistics.median(now[command] / before[command] for before, now in rounds)
        say(f"{title}{command}", f"{seconds:.2f} s, {ratio:.2f}x the last release")


def plans(bench: Any) -> None:
    """Times plans and retention runs over 100,000 tags, alternating between this build and the last release."""
    tags, count = bench.options.images or 100_000, bench.options.rounds
    with argosy(bench, 1, program=bench.options.previous) as old, argosy(bench, 1) as new:
        layout = Path(new.home, "layout")
        write_images(layout, tags, 0)
        for server in (old, new):
            ask(bench, server, "import", str(layout), "--repository", "bench/app")
            # The import's peak would hide that of the plans.
            server.kill(0)
            server.revive(0)
            server.wait("/readyz")
        compare("plan of ", [(plan_seconds(bench, old), plan_seconds(bench, new)) for _ in range(count)])
        say("peak memory", f"{new.memory_mib('VmHWM'):.0f} MiB, and {old.memory_mib('VmHWM'):.0f} MiB before")
        # Each round deletes a tenth of the tags. `--keep-last` cannot select them, because they are equally new.
        digits = range(min(count, 10))
        compare("", [(run_seconds(bench, old, digit), run_seconds(bench, new, digit)) for digit in digits])


def team_seconds(bench: Any, count: int) -> dict[str, float]:
    """Each team has an owner and two rules of its own, and as many indexes list one platform."""
    teams = [f"t{number}/*" for number in range(count)]
    document = {
        "grant": [{"subject": f"user:u{one[:-2]}", "role": "owner", "repositories": one} for one in teams],
        "retention": [{"repositories": one, "tags": "pr-*", "keep_last": 5, "by_owner": True} for one in teams],
        "immutable": [{"repositories": one, "tags": "v*", "by_owner": True} for one in teams],
    }
    seconds = {}
    with argosy(bench, 1) as server:
        file = Path(server.home, "teams.json")
        file.write_text(json.dumps(document))
        registry = client(f"http://{server.endpoints[0]}")
        platform = registry.image("ci/app", "platform")
        listed = {"mediaType": OCI_MANIFEST, "digest": platform.digest, "size": len(platform.body)}

        def push(number: int) -> None:
            index = {
                "schemaVersion": 2,
                "mediaType": OCI_INDEX,
                "manifests": [listed],
                "annotations": {"n": str(number)},
            }
            registry.push_manifest("ci/app", f"b{number}", json.dumps(index).encode(), OCI_INDEX)

        def measure(title: str, *command: str) -> None:
            before = server.cpu_seconds()
            for _ in range(ROUNDS):
                ask(bench, server, *command)
            seconds[title] = (server.cpu_seconds() - before) / ROUNDS

        in_parallel(push, range(count))
        measure("plan of the teams", "apply", "-f", str(file), "--dry-run")
        ask(bench, server, "apply", "-f", str(file))
        measure("get", "get")
        measure("grant list", "grant", "list")
        ask(bench, server, "retention", "add", "ci/*", "--keep-last", "0")
        measure("dry run of retention", "retention", "run", "--dry-run")
    return seconds


def teams(bench: Any) -> None:
    small, large = team_seconds(bench, 900), team_seconds(bench, 9000)
    for title, seconds in large.items():
        say(title, f"CPU {small[title]:.3f} s for 900, and {seconds:.3f} s for 9,000: {seconds / small[title]:.1f}x")


PARTS: dict[str, Callable[[Any], None]] = {"rules": rules, "retention": retention, "plans": plans, "teams": teams}
