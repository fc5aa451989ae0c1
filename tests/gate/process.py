"""Runs the command of a stage, and copies its output to the stage's log."""

import contextlib
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT, Popen

from gate.stages import Stage

ROOT = Path(__file__).resolve().parents[2]
# After this long without output, a stage says that it is still running.
QUIET_SECONDS = 30
# Linux divides CPU time among sessions first, so a background stage also lowers the priority of its own session.
LOWEST_PRIORITY = "chrt --idle --pid 0 $$; [ ! -e /proc/self/autogroup ] || echo 19 >/proc/self/autogroup"


def start(stage: Stage, home: Path, output: int) -> "Popen[bytes]":
    variables = {"ARGOSY_BIN_DIR": "$CARGO_TARGET_DIR/tested/unoptimised", **stage.environment}
    environment = {
        "ARGOSY_TEST_LOGS": str(home),
        **os.environ,
        **{name: os.path.expandvars(value) for name, value in variables.items()},
        "JUNIT": str(home / "junit.xml"),
        "PYTHONHASHSEED": "0",
    }
    steps = ["source tests/gate/builds.sh"]
    # Stages that download tools may need the machine's certificates for a mirror.
    if stage.has_tests:
        steps.append("forget_certificates")
    if stage.in_background:
        steps.append(LOWEST_PRIORITY)
    return Popen(
        ["bash", "-euo", "pipefail", "-c", "; ".join([*steps, stage.command])],
        cwd=ROOT,
        env=environment,
        stdin=DEVNULL,
        stdout=output,
        stderr=STDOUT,
        start_new_session=stage.in_background,
    )


def execute(stage: Stage, home: Path) -> int:
    """Shows the stage's output as it arrives, and returns its exit code."""
    with start(stage, home, PIPE) as process, (home / "log").open("wb", buffering=0) as log:
        started = time.monotonic()
        while process.stdout:
            if not select.select([process.stdout], [], [], QUIET_SECONDS)[0]:
                print(f"{stage.name} has run for {time.monotonic() - started:.0f} s", flush=True)
            elif chunk := os.read(process.stdout.fileno(), 1 << 16):
                log.write(chunk)
                sys.stdout.buffer.write(chunk)
                sys.stdout.flush()
            else:
                break
    return process.returncode


class Background:
    """Runs stages one after another, on the CPU time that the other stages leave unused."""

    def __init__(self) -> None:
        self.worker = ThreadPoolExecutor(1)
        self.stages: dict[str, Future[None]] = {}
        self.process: Popen[bytes] | None = None
        self.is_stopped = False
        self.lock = threading.Lock()

    def submit(self, stage: Stage, work: Callable[[], None]) -> None:
        self.stages[stage.name] = self.worker.submit(work)

    def execute(self, stage: Stage, home: Path) -> int:
        """Returns the stage's exit code. Its output goes only to the log."""
        with (home / "log").open("wb") as log, self.lock:
            if self.is_stopped:
                return -signal.SIGTERM
            self.process = start(stage, home, log.fileno())
        return self.process.wait()

    def wait_for(self, name: str) -> None:
        """Returns at once if `name` is not a stage in the background."""
        if future := self.stages.get(name):
            while wait([future], QUIET_SECONDS).not_done:
                print(f"waiting for {name}", flush=True)
            future.result()

    def stop(self) -> None:
        """Ends the running stage, which the terminal's signals do not reach because it has its own session."""
        self.worker.shutdown(wait=False, cancel_futures=True)
        with self.lock:
            self.is_stopped = True
            if self.process and self.process.poll() is None:
                os.killpg(self.process.pid, signal.SIGTERM)


@contextlib.contextmanager
def background() -> Iterator[Background]:
    """Waits for all stages at the end, or stops them if the run is interrupted."""
    lane = Background()
    try:
        yield lane
        for name in lane.stages:
            lane.wait_for(name)
    finally:
        lane.stop()
