"""Runs named checks and ends with a plain total."""

import multiprocessing
import multiprocessing.connection
import os
import resource
import tempfile
import time
import traceback
from pathlib import Path

from .http_raw import Broken
from .repeatable import TimedOut, seed, time_limit

TIMEOUT_SECONDS = 600


def reason_of(error):
    """One line for what was expected to fail, a traceback for what was not."""
    if isinstance(error, AssertionError):
        return str(error)
    if isinstance(error, (Broken, OSError)):
        places = [f"{Path(one.filename).name}:{one.lineno}" for one in traceback.extract_tb(error.__traceback__)]
        ours = [one for one in places if not one.startswith(("report.py", "socket.py", "http_raw.py"))]
        return f"no usable answer: {error} ({' '.join(ours)})"
    return "".join(traceback.format_exception(error)).strip()


def passes(title, function, only_failures=False, timeout=TIMEOUT_SECONDS):
    """Runs one check, which fails by raising, and prints how it went."""
    started = time.monotonic()
    seed(title.split()[0])
    try:
        with time_limit(timeout):
            function()
    except (Exception, TimedOut) as error:  # One check must never take the others with it.
        reason = reason_of(error).replace("\n", "\n      ")
        print(f"FAIL  {title} ({time.monotonic() - started:.1f} s)\n      {reason}", flush=True)
        return False
    if not only_failures:
        used = sum(resource.getrusage(who).ru_utime + resource.getrusage(who).ru_stime
                   for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
        print(f"ok    {title} ({time.monotonic() - started:.1f} s, {used:.1f} s of CPU)", flush=True)
    return True


def total(passed, count):
    """Prints the total; returns the exit code."""
    print(f"{passed} passed, {count - passed} failed", flush=True)
    return 0 if passed == count else 1


def run_all(checks, only_failures=False):
    """Runs (title, function) pairs one after another. Returns the exit code."""
    return total(sum(passes(title, function, only_failures) for title, function in checks), len(checks))


def run_side_by_side(checks, width):
    """Runs (title, function, timeout) triples, `width` at a time, each in a process of its own. Returns how many passed.

    What a check prints comes in one piece when it has ended.
    """
    fork = multiprocessing.get_context("fork")
    waiting, running, passed = list(checks), {}, 0
    while waiting or running:
        while waiting and len(running) < width:
            output = tempfile.TemporaryFile()
            process = fork.Process(target=_pass_into, args=(output, *waiting.pop(0)))
            process.start()
            running[process.sentinel] = process, output
        for sentinel in multiprocessing.connection.wait(running):
            process, output = running.pop(sentinel)
            process.join()
            passed += process.exitcode == 0
            with output:
                output.seek(0)
                print(output.read().decode(errors="replace"), end="", flush=True)
    return passed


def _pass_into(output, title, function, timeout):
    for number in (1, 2):
        os.dup2(output.fileno(), number)
    if not passes(title, function, timeout=timeout):
        # A normal exit would wait for threads that hang.
        os._exit(1)
