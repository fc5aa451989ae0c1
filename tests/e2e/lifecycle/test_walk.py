"""Years of a cluster's life, at random. WALK_SEEDS=7,8 repeats those walks, and WALK_BIN_DIR selects other binaries."""

import os
import random

import pytest

from harness.cluster import build_directory
from harness.fleet import Fleet
from harness.remotes import object_store
from harness.walk import Walk
from harness.world import World

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800), pytest.mark.usefixtures("fleet_settings")]

STEPS = 25
GIVEN = [int(seed) for seed in os.environ.get("WALK_SEEDS", "1,2").split(",")]


def walk(tmp_path, monkeypatch, seed):
    # An assertion of openraft would stop a diverged node in the optimised binaries.
    monkeypatch.setenv("ARGOSY_BIN_DIR", os.environ.get("WALK_BIN_DIR") or str(build_directory() / "local/debug"))
    for name, value in {"HEARTBEAT_MS": 300, "ELECTION_MIN_MS": 1200, "ELECTION_MAX_MS": 2400}.items():
        monkeypatch.setenv(f"ARGOSY__RAFT__{name}", str(value))
    with (Fleet if seed % 2 else World)(tmp_path) as fleet, object_store(tmp_path, "minio") as objects:
        walk = Walk(fleet, seed, objects)
        try:
            walk.take(STEPS)
        except Exception as error:
            raise AssertionError(f"WALK_SEEDS={seed}: {' '.join(walk.steps)}: {error}") from error
        print(f"WALK_SEEDS={seed}: {' '.join(walk.steps)}")


@pytest.mark.parametrize("seed", GIVEN)
def test_a_known_walk(tmp_path, monkeypatch, seed):
    walk(tmp_path, monkeypatch, seed)


@pytest.mark.thorough
@pytest.mark.parametrize("number", range(20))
def test_a_new_walk(tmp_path, monkeypatch, number):
    walk(tmp_path, monkeypatch, random.SystemRandom().randrange(10**9) * 20 + number)
