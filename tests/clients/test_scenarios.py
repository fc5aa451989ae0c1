"""Every scenario, each in a process of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

import tiers

# Time for a scenario that has timed out to stop its nodes.
CLEANUP_SECONDS = 300


def case(scenario):
    timeout = pytest.mark.timeout(tiers.timeout_of(scenario) + CLEANUP_SECONDS)
    return pytest.param(scenario.name, marks=[timeout, *(getattr(pytest.mark, one) for one in tiers.marks(scenario))])


@pytest.mark.parametrize("name", [case(scenario) for scenario in tiers.all_scenarios().values()])
def test_scenario(name, tmp_path):
    # A file, because a process that the scenario leaves behind would hold a pipe open.
    with (tmp_path / "output").open("w") as output:
        command = [sys.executable, Path(__file__).with_name("run.py"), "--only", name]
        code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    said = (tmp_path / "output").read_text(errors="replace")
    if code != 0:
        pytest.fail(f"exit code {code}:\n{said}", pytrace=False)
    print(said)
