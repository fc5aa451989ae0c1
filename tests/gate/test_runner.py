"""The gate fails when a test does, however that test ends."""

import contextlib
import threading
from pathlib import Path

import pytest

from harness.report import run_side_by_side
from harness.shell import run

HERE = Path(__file__).parent


@pytest.mark.parametrize(
    ("output", "code", "total"),
    [
        ("", 0, "1 passed, 0 failed"),
        ("", 1, "0 passed, 1 failed"),
        ("3 passed, 0 failed", 1, "3 passed, 1 failed"),
        ("3 passed, 2 failed", 0, "3 passed, 2 failed"),
        ("1 failed, 4 passed, 3 deselected, 2 errors in 1.00s", 1, "4 passed, 3 failed"),
        ("     Summary [ 1.0s] 9 tests run: 6 passed (1 slow), 2 failed, 1 timed out", 100, "6 passed, 3 failed"),
    ],
)
def test_total_and_exit_code(tmp_path, output, code, total):
    script = """set -euo pipefail; source report.sh; section one sh -c 'echo "$output"; exit $status'; summary"""
    done = run("bash", "-c", script, cwd=HERE, check=False, logs=str(tmp_path), output=output, status=str(code))
    assert done.stdout.splitlines()[-1] == total
    assert (done.returncode == 0) == total.endswith(" 0 failed")


@pytest.mark.parametrize(
    ("lane", "total"),
    [
        ("section c true", "3 passed, 0 failed"),
        ("section c false; section d true", "3 passed, 1 failed"),
        ("false; section c true", "2 passed, 1 failed"),
        ("exit 0", "2 passed, 1 failed"),
    ],
)
def test_parallel_sections_count(tmp_path, lane, total):
    script = f"""set -euo pipefail; source report.sh; one() {{ {lane}; }}; two() {{ section b true; }}
        section a true; in_parallel one two; summary"""
    done = run("bash", "-c", script, cwd=HERE, check=False, logs=str(tmp_path))
    assert done.stdout.splitlines()[-1] == total
    assert (done.returncode == 0) == total.endswith(" 0 failed")


def test_a_hung_scenario_fails_and_cleans_up(tmp_path):
    def hang():
        try:
            threading.Thread(target=threading.Event().wait).start()
            with contextlib.suppress(Exception):
                threading.Event().wait()
        finally:
            (tmp_path / "cleaned").touch()

    assert run_side_by_side([("hangs", hang, 1), ("passes", lambda: None, 600)], 2) == 1
    assert (tmp_path / "cleaned").exists()


def test_conda_packages_need_micromamba(tmp_path):
    (tmp_path / "packages").write_text("# a comment\noras=1\n")
    (tmp_path / "awk").symlink_to("/usr/bin/awk")
    script = 'source install.sh; PATH=$CARGO_TARGET_DIR; install_conda "$CARGO_TARGET_DIR/packages"'
    done = run("bash", "-c", script, cwd=HERE, check=False, CARGO_TARGET_DIR=str(tmp_path))
    assert done.returncode == 1
    assert "needs oras=1 from conda-forge; install micromamba" in done.stderr
