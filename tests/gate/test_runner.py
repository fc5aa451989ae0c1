"""tests/run fails when a test does, however that test ends, and resumes where it failed."""

import signal
import sys
from pathlib import Path

import pytest

from gate.runner import Tier
from gate.stages import TIERS, USES, Stage
from harness.cluster import wait_for
from harness.shell import run

HERE = Path(__file__).parent
PASS, FAILURE = "<testcase/>", "<testcase><failure/></testcase>"


@pytest.fixture
def root(tmp_path):
    run("git", "init", tmp_path / "source")
    return tmp_path / "source"


@pytest.fixture
def attempt(root, capsys):
    """Runs stages as `tests/run` does, and returns the stages that ran and the last line."""

    def attempt(stages, only=None, failed=False):
        tier = Tier(stages, root.with_name("logs"), root)
        chosen = tier.with_needs(tier.unfinished() if failed else only or [stage.name for stage in stages])
        tier.run(chosen)
        is_green = tier.summary(chosen, stages if failed else (), "")
        lines = capsys.readouterr().out.splitlines()
        assert is_green == lines[-1].endswith(" 0 failed")
        return [line.split()[1].rstrip(":") for line in lines if line.startswith("--- ")], lines[-1]

    return attempt


@pytest.mark.parametrize(
    ("cases", "code", "total"),
    [
        (None, 0, "1 passed, 0 failed"),
        (None, 1, "0 passed, 1 failed"),
        ("", 0, "0 passed, 1 failed"),
        ("<cut off", 0, "0 passed, 1 failed"),
        (PASS * 3, 0, "3 passed, 0 failed"),
        (PASS * 3, 1, "3 passed, 1 failed"),
        (PASS * 3 + FAILURE * 2, 0, "3 passed, 2 failed"),
        (PASS + "<testcase><error/></testcase><testcase><skipped/></testcase>", 1, "1 passed, 2 failed"),
    ],
)
def test_total_and_exit_code(attempt, cases, code, total):
    report = "" if cases is None else f'echo "<testsuite>{cases}</testsuite>" >"$JUNIT"; '
    assert attempt([Stage("one", "", f"{report}exit {code}")]) == (["one"], total)


def test_a_failed_build_stops_only_its_tests(attempt):
    stages = [Stage("build", "", "false"), Stage("test", "", "true", ("build",)), Stage("lint", "", "true")]
    assert attempt(stages) == (["build", "lint"], "1 passed, 1 failed")


def test_a_stage_runs_after_the_builds_that_it_needs(attempt):
    stages = [Stage(name, "", "true", tuple(needs)) for name, needs in {"a": "", "b": "a", "c": "", "d": "b"}.items()]
    assert attempt(stages, only=["d"]) == (["a", "b", "d"], "3 passed, 0 failed")


@pytest.mark.parametrize(("fix", "total"), [("../outside", "3 passed, 0 failed"), ("edited", "2 passed, 0 failed")])
def test_resuming_counts_only_results_of_the_same_source(attempt, root, fix, total):
    late = Stage("late", "", f"test -e {root / fix}", ("build",))
    stages = [Stage("build", "", "true"), Stage("early", "", "true", ("build",)), late]
    assert attempt(stages) == (["build", "early", "late"], "2 passed, 1 failed")
    assert attempt(stages, failed=True) == (["build", "late"], "2 passed, 1 failed")
    (root / fix).touch()
    assert attempt(stages, failed=True) == (["build", "late"], total)


def test_an_earlier_pass_does_not_stand_for_a_stage_that_could_not_run(attempt, root):
    broken = root.with_name("broken")
    stages = [Stage("build", "", f"test ! -e {broken}"), Stage("test", "", "true", ("build",))]
    attempt(stages)
    broken.touch()
    attempt(stages)
    broken.unlink()
    assert attempt(stages, failed=True) == (["build", "test"], "2 passed, 0 failed")


def test_a_background_stage_runs_beside_the_next_and_before_those_that_need_it(attempt, tmp_path):
    mark = tmp_path / "mark"
    awaits_mark = f"timeout 60 sh -c 'until test -e {mark}; do sleep 0.05; done'"
    stages = [
        Stage("slow", "", f"{awaits_mark}; sleep 0.5; chrt --pid $$ | grep SCHED_IDLE", in_background=True),
        Stage("next", "", f"touch {mark}"),
        Stage("last", "", "true", ("slow",)),
    ]
    ran, total = attempt(stages)
    assert (ran[-1], total) == ("last", "3 passed, 0 failed")


def test_a_background_failure_counts_although_nothing_needs_it(attempt):
    stages = [Stage("lint", "", "sleep 0.5; false", in_background=True), Stage("test", "", "true")]
    assert attempt(stages)[1] == "1 passed, 1 failed"


def test_an_interrupted_run_stops_its_background_stages(attempt, tmp_path):
    pid = tmp_path / "pid"
    stages = [
        Stage("slow", "", f"sleep 600 & echo $! >{pid}; wait", in_background=True),
        Stage("queued", "", f"touch {tmp_path / 'queued'}", in_background=True),
        Stage("interrupts", "", f"timeout 60 sh -c 'until test -s {pid}; do sleep 0.05; done'; kill -INT $PPID"),
    ]
    # A shell starts its background jobs with this signal ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        attempt(stages)
    signal.signal(signal.SIGINT, previous)
    state = ("ps", "--format", "state=", "--pid", pid.read_text().strip())
    wait_for(lambda: run(*state, check=False).stdout.strip() in ("", "Z"), "the stage ends", 30)
    assert not (tmp_path / "queued").exists()


@pytest.mark.parametrize("tier", TIERS)
def test_builds_come_before_their_tests(tier):
    names = [stage.name for stage in TIERS[tier]]
    assert len(set(names)) == len(names)
    assert [stage.name for at, stage in enumerate(TIERS[tier]) if not set(stage.needs) <= set(names[:at])] == []


def test_the_default_tier_collects_every_smoke_test():
    """The other stages leave these tests out."""
    marked = run("git", "grep", "--files-with-matches", r"mark\.smoke", "--", "tests/*.py", cwd=HERE.parents[1]).split()
    assert marked
    assert [path for path in marked if not path.startswith(tuple(USES.command.split()))] == []


def test_an_unknown_stage_is_refused():
    done = run(HERE.parent / "run", "--only", "faults", check=False)
    assert done.returncode == 2
    assert "no stage 'faults'; --full has it" in done.stderr


def test_a_hung_scenario_fails_and_cleans_up(tmp_path):
    script = """if True:
        import contextlib, pathlib, threading
        import scenarios, tiers
        def hang():
            try:
                threading.Thread(target=threading.Event().wait).start()
                with contextlib.suppress(Exception):
                    threading.Event().wait()
            finally:
                pathlib.Path("cleaned").touch()
        tiers.run_and_exit(scenarios.Scenario("hangs", "", hang, False, False, False), 1)"""
    done = run(
        sys.executable, "-c", script, cwd=tmp_path, check=False, PYTHONPATH=f"{HERE.parent}:{HERE.parent}/clients"
    )
    assert done.returncode == 1
    assert "timed out after 1 s" in done.stderr
    assert (tmp_path / "cleaned").exists()


def test_conda_packages_need_micromamba(tmp_path):
    (tmp_path / "packages").write_text("# a comment\noras=1\n")
    (tmp_path / "awk").symlink_to("/usr/bin/awk")
    script = 'source install.sh; PATH=$CARGO_TARGET_DIR; install_conda "$CARGO_TARGET_DIR/packages"'
    done = run("bash", "-c", script, cwd=HERE, check=False, CARGO_TARGET_DIR=str(tmp_path))
    assert done.returncode == 1
    assert "needs oras=1 from conda-forge; install micromamba" in done.stderr
