"""Selects and runs stages, and sums up their results. tests/run installs their tools first."""

import argparse
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

if not __package__:
    sys.path[0] = str(Path(__file__).resolve().parents[1])

from gate.process import ROOT, background, execute
from gate.results import SLOWEST, Result, source_tree
from gate.stages import LEFT_OUT, TIERS, Stage

# Of the start and of the end of a failure's explanation.
EXCERPT_LINES = 15


@dataclass
class Tier:
    """Stages, and the directory with their logs and results."""

    stages: Sequence[Stage]
    logs: Path
    root: Path = ROOT

    def result(self, stage: Stage) -> Result | None:
        return Result.load(self.logs / stage.name / "result.json")

    def unfinished(self) -> list[str]:
        return [stage.name for stage in self.stages if (result := self.result(stage)) is None or result.failures]

    def with_needs(self, names: Sequence[str]) -> list[Stage]:
        """Builds always run again, because the source may have changed."""
        wanted = set(names)
        for stage in reversed(self.stages):
            if stage.name in wanted:
                wanted.update(stage.needs)
        return [stage for stage in self.stages if stage.name in wanted]

    def run(self, chosen: Sequence[Stage]) -> None:
        # First, so that an interrupted run leaves no older pass behind.
        for stage in chosen:
            shutil.rmtree(self.logs / stage.name, ignore_errors=True)
        tree = source_tree(self.root)
        with background() as lane:
            for number, stage in enumerate(chosen, 1):
                title = f"{number}/{len(chosen)} {stage.name}: {stage.about}"
                if stage.in_background:
                    lane.submit(stage, partial(self.run_stage, stage, f"{title} (background)", tree, lane.execute))
                else:
                    for name in stage.needs:
                        lane.wait_for(name)
                    self.run_stage(stage, title, tree, execute)

    def run_stage(self, stage: Stage, title: str, tree: str, execute: Callable[[Stage, Path], int]) -> None:
        if not set(stage.needs).isdisjoint(self.unfinished()):
            return
        print(f"\n=== {title}", flush=True)
        home = self.logs / stage.name
        home.mkdir(parents=True)
        started = time.monotonic()
        code = execute(stage, home)
        # An edit since the run began may or may not have been built.
        result = Result(tree if source_tree(self.root) == tree else "", time.monotonic() - started)
        if stage.has_tests:
            result.read_junit(home / "junit.xml")
        elif code == 0:
            result.passed = 1
        if code != 0 and not result.failures:
            result.failures.append((f"exit code {code}", (home / "log").read_text(errors="replace")))
        result.save(home / "result.json")
        print(f"--- {stage.name}: {describe(result)}", flush=True)

    def summary(self, chosen: Sequence[Stage], also: Sequence[Stage], left_out: str) -> bool:
        """Counts `chosen`, and what passed on this source tree among `also`. Returns whether nothing failed."""
        tree, counted, omitted = source_tree(self.root), {}, []
        for stage in self.stages:
            result = self.result(stage)
            if result and (stage in chosen or (stage in also and result.tree == tree)):
                counted[stage.name] = result
            elif stage in chosen:
                omitted.append(f"{stage.name}, because a build that it needs failed")
            elif stage in also:
                omitted.append(f"{stage.name}, which passed before the source changed")
        if others := [stage.name for stage in self.stages if stage not in (*chosen, *also)]:
            omitted.append(f"not selected: {', '.join(others)}")
        print("\n=== left out", *(f"- {line}" for line in (*omitted, left_out)), sep="\n")
        slowest = [(seconds, name) for result in counted.values() for seconds, name in result.slowest]
        if slowest:
            print("\n=== slowest tests")
            for seconds, name in sorted(slowest, reverse=True)[:SLOWEST]:
                print(f"{seconds:7.1f} s  {name}")
        failures = [(stage, *failure) for stage, result in counted.items() for failure in result.failures]
        for stage_name, name, explanation in failures:
            lines = explanation.strip().splitlines()
            if len(lines) > 2 * EXCERPT_LINES:
                lines[EXCERPT_LINES:-EXCERPT_LINES] = ["..."]
            print(f"\n=== failed in {stage_name}: {name}", *(line[:400] for line in lines), sep="\n")
        if failures:
            print("\n`tests/run --failed` repeats the stages that failed or did not run.")
        if any(result.tree != tree for result in counted.values()):
            print("\nThe source changed during this run.")
        print(f"\n{sum(result.seconds for result in counted.values()):.0f} s in all stages; logs in {self.logs}")
        print(f"{sum(result.passed for result in counted.values())} passed, {len(failures)} failed")
        return not failures

    def show(self) -> None:
        tree = source_tree(self.root)
        for stage in self.stages:
            result = self.result(stage)
            note = (
                " [not run]"
                if result is None
                else f" [{describe(result)}{'' if result.tree == tree else ', outdated'}]"
            )
            print(f"{stage.name:14} {stage.about}{note}")


def describe(result: Result) -> str:
    return f"{result.passed} passed, {len(result.failures)} failed, {result.seconds:.0f} s"


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="tests/run",
        description="Installs what is missing and runs one tier of the tests. The default tier has the Rust tests, "
        "the HTTP behaviours on three nodes and the tutorials.",
        epilog="A test that cannot run fails. See node/docs/testing.md.",
        allow_abbrev=False,
    )
    tiers = made.add_mutually_exclusive_group()
    for tier, about in {
        "gate": "also lints, the simulator, and each feature with real clients; needs docker or root",
        "full": "also the release build, upgrades, all regular scenarios, chaos and soak",
        "thorough": "also the longest scenarios and fault runs, and fuzzing",
    }.items():
        tiers.add_argument(f"--{tier}", dest="tier", action="store_const", const=tier, help=about)
    actions = made.add_mutually_exclusive_group()
    actions.add_argument("--list", action="store_true", help="print the tier's stages with their last results")
    actions.add_argument(
        "--only", metavar="STAGE", action="append", help="run this stage and the builds that it needs; may be repeated"
    )
    actions.add_argument(
        "--failed",
        action="store_true",
        help="run the stages that failed or did not run; without a tier, those of the last whole run",
    )
    made.add_argument("--print-tier", action="store_true", help=argparse.SUPPRESS)
    return made


def main() -> int:
    arguments = parser()
    options = arguments.parse_args()
    logs = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/argosy/target") / "test-logs"
    last = logs / "last-tier"
    name = options.tier or (last.read_text() if options.failed and last.exists() else "default")
    tier = Tier(TIERS[name], logs / name)
    names = [stage.name for stage in tier.stages]
    only = [one for given in options.only or () for one in given.split(",")]
    for unknown in (one for one in only if one not in names):
        others = [f"; --{other} has it" for other, stages in TIERS.items() if unknown in (one.name for one in stages)]
        hint = others[0] if others else ""
        arguments.error(f"the tier {name} has no stage {unknown!r}{hint}. Its stages: {', '.join(names)}")
    if options.print_tier:
        print(name)
        return 0
    if options.list:
        tier.show()
        return 0
    logs.mkdir(parents=True, exist_ok=True)
    if not only:
        last.write_text(name)
    chosen = tier.with_needs(tier.unfinished() if options.failed else only or names)
    tier.run(chosen)
    return 0 if tier.summary(chosen, tier.stages if options.failed else (), LEFT_OUT[name]) else 1


if __name__ == "__main__":
    # By default these signals would end the process before it has stopped its background stage.
    for number in (signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\ninterrupted; `tests/run --failed` continues")
