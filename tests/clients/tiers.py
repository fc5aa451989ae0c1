"""Which scenarios each tier runs, and under which timeouts."""

import importlib
import os
import sys
import traceback
from pathlib import Path

from harness.repeatable import STABLE_LEADER, TimedOut, seed, time_limit
from scenarios import TABLE, Scenario

# One scenario for each feature. The longest come first, so that the workers finish together.
GATE = (
    "consistency-edge",
    "edge",
    "witness",
    "regions-rules",
    "recover",
    "versions",
    "secret-rotated",
    "docker",
    "skopeo",
    "backup-s3",
    "gc",
    "gc-operator",
    "heal-flipped-bits",
    "repair-replace",
    "restart-upload",
    "graceful-stop",
    "leader-transfer",
    "join-token",
    "own-authority",
    "balanced-password",
    "nginx",
    "grow",
    "init",
    "status",
    "socket",
    "read-only",
    "uploads-max",
    "config",
    "guide-requests",
)
# These need an election within a deadline of their own.
OWN_ELECTION_TIMEOUTS = ("witness",)


def all_scenarios() -> dict[str, Scenario]:
    """From every module in this directory, so that a new one cannot be forgotten."""
    for path in sorted(Path(__file__).parent.glob("*.py")):
        if "@scenario(" in path.read_text() and path.stem != __name__:
            importlib.import_module(path.stem)
    return {name: TABLE[name] for name in (*GATE, *TABLE)}


def marks(scenario: Scenario) -> list[str]:
    """Its pytest markers."""
    applies = {
        "full": scenario.name not in GATE,
        "thorough": scenario.thorough,
        "alone": scenario.alone,
    }
    return [mark for mark in applies if applies[mark]]


def timeout_of(scenario: Scenario) -> int:
    """Seconds after which it counts as hung."""
    return 3600 if scenario.slow or scenario.thorough else 600


def run_and_exit(scenario: Scenario, seconds: float) -> None:
    """Runs it in an environment that is the same in every tier. It needs a process of its own."""
    if scenario.name in GATE and scenario.name not in OWN_ELECTION_TIMEOUTS:
        os.environ.update(STABLE_LEADER)
    seed(scenario.name)
    try:
        with time_limit(seconds):
            scenario.function()
    except (Exception, TimedOut):
        sys.stdout.flush()
        traceback.print_exc()
        # A normal exit would wait for threads that hang.
        os._exit(1)
    sys.exit(0)
