"""Keeps chance out of a test's result: seeds, election timeouts and a time limit."""

import contextlib
import os
import random
import signal
from collections.abc import Iterator

# A busy machine can delay heartbeats past the default timeouts. With these a follower waits 4.5 s or more.
STABLE_LEADER = {
    "ARGOSY__RAFT__HEARTBEAT_MS": "500",
    "ARGOSY__RAFT__ELECTION_MIN_MS": "1500",
    "ARGOSY__RAFT__ELECTION_MAX_MS": "3000",
}


class TimedOut(BaseException):
    """Not an `Exception`, so that polling loops do not swallow it."""


def seed(test: str) -> None:
    """Gives `random` a sequence that depends only on the test and ARGOSY_TEST_SEED."""
    random.seed(f"{os.environ.get('ARGOSY_TEST_SEED', '1')} {test}")


@contextlib.contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Raises `TimedOut` in the main thread, so that the test still stops its nodes and keeps their logs."""

    def expire(*_: object) -> None:
        raise TimedOut(f"timed out after {seconds} s")

    previous = signal.signal(signal.SIGALRM, expire)
    # Repeats, because the cleanup may wait for what hung.
    signal.setitimer(signal.ITIMER_REAL, seconds, 30)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
