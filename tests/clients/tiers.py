"""Which scenarios the short tiers run, and under which timeouts."""

import os
from collections.abc import Callable

from harness.repeatable import STABLE_LEADER
from harness.report import TIMEOUT_SECONDS
from scenarios import Scenario

# One scenario for each feature. The longest come first, so that the workers finish together.
GATE = (
    "logs",
    "consistency-edge",
    "edge",
    "witness",
    "regions-rules",
    "recover",
    "member-remove",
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
SMOKE = ("skopeo", "gc", "backup-incremental", "status")
# These need an election within a deadline of their own.
OWN_ELECTION_TIMEOUTS = ("witness",)


def prepared(scenario: Scenario) -> Callable[[], None]:
    """The scenario with its environment, which is the same in every tier. Call it in a process of its own."""

    def run() -> None:
        if scenario.name in GATE + SMOKE and scenario.name not in OWN_ELECTION_TIMEOUTS:
            os.environ.update(STABLE_LEADER)
        scenario.function()

    return run


def timeout_of(scenario: Scenario) -> int:
    """Seconds after which it counts as hung. Some of the slow ones compile."""
    return 3600 if scenario.slow or scenario.thorough else TIMEOUT_SECONDS
