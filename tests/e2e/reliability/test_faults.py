"""Runs of tests/chaos, tests/soak and tests/failpoints. deploy/docs/reliability.md says what each checks."""

from pathlib import Path

import pytest

from harness.cluster import binary
from harness.secret import NO_SECRET
from harness.shell import run

TESTS = Path(__file__).resolve().parents[2]
FULL, THOROUGH = ("full",), ("full", "thorough")
# Runs in one group take turns, because they use the same ports.
CHAOS, OTHER = "chaos", "other"
# With this seed all nodes lose their power at once, all disks are full, all nodes are killed, all clocks jump by ten
# years, and the leader is cut off. A new kind of fault gives another order and needs another seed.
EVERYTHING = "chaos --seed 319826041 --secure"
AUTOPILOT = "chaos --nodes 4 --autopilot --seed 33 --nemesis members,members,members,kill,pause,lossy,restart"
WIDE = "chaos --port-base 28000 --seed 32 --secure --wide"
# With this seed five nodes are split 3/2, into a ring, and 2/2/1; then one leaves and another comes while connections
# are reset. Each name is taken once before any is repeated.
FIVE = "chaos --port-base 28000 --nodes 5 --seed 54502819 --nemesis partition,partition,partition,lossy,members"
# The checks of chaos have to see what is broken on purpose.
SABOTAGE = "chaos --seed 7 --nemesis pause,partition --sabotage"
# Every push passes these points, whichever node leads.
PUSH = "failpoints --point raft_before_sync,index_before_sync,manifest_before_reply --action error,panic"

# Name: command, minutes after which it has hung, group, markers.
RUNS = {
    "failpoints-of-a-push": (PUSH, 10, OTHER, FULL),
    "chaos": (f"{EVERYTHING} --minutes 3", 60, CHAOS, FULL),
    "chaos-with-autopilot": (f"{AUTOPILOT} --minutes 3", 40, CHAOS, FULL),
    "sabotage-lose-blobs": (f"{SABOTAGE} lose-blobs --minutes 0.3", 20, CHAOS, FULL),
    "sabotage-stale-tags": (f"{SABOTAGE} stale-tags --minutes 0.6", 20, CHAOS, FULL),
    "sabotage-stray-file": (f"{SABOTAGE} stray-file --minutes 0.1", 20, CHAOS, FULL),
    "sabotage-no-grace": (f"{SABOTAGE} no-grace --minutes 0.1", 20, CHAOS, FULL),
    "wide-chaos": (f"{WIDE} --minutes 3", 60, OTHER, FULL),
    "chaos-on-five-nodes": (f"{FIVE} --minutes 1", 20, OTHER, FULL),
    "soak": ("soak --seed 7 --minutes 1", 60, OTHER, FULL),
    # Collection then meets pushes all the time: they may be rejected, but nothing that was accepted may break.
    "soak-without-grace": ("soak --seed 7 --minutes 0.5 --grace 0", 20, OTHER, FULL),
    "failpoints": ("failpoints --quick", 30, OTHER, FULL),
    "long-chaos": (f"{EVERYTHING} --minutes 15", 60, CHAOS, THOROUGH),
    "long-chaos-with-autopilot": (f"{AUTOPILOT} --minutes 15", 40, CHAOS, THOROUGH),
    "long-wide-chaos": (f"{WIDE} --minutes 15", 60, OTHER, THOROUGH),
    "long-soak": ("soak --seed 7 --minutes 10", 60, OTHER, THOROUGH),
    "all-failpoints": ("failpoints", 240, OTHER, THOROUGH),
}


def case(name, command, minutes, group, marks):
    marks = [getattr(pytest.mark, mark) for mark in ("faults", *marks)]
    marks += [pytest.mark.xdist_group(group), pytest.mark.timeout(60 * (minutes + 3))]
    return pytest.param(command, minutes, id=name, marks=marks)


@pytest.mark.parametrize(("command", "minutes"), [case(name, *one) for name, one in RUNS.items()])
def test_faults(command, minutes):
    script, *arguments = command.split()
    # SIGTERM lets the run stop its nodes and unmount its disks.
    limit = ("timeout", "--foreground", "--verbose", "--kill-after", 60, f"{minutes}m")
    binaries = str(Path(binary("faults")).parent)
    done = run(*limit, TESTS / script, *arguments, check=False, seconds=None, ARGOSY_BIN_DIR=binaries, **NO_SECRET)
    print(done.stderr, done.stdout, sep="\n")
    if done.returncode != 0:
        pytest.fail(f"exit code {done.returncode}:\n{done.stderr}\n{done.stdout}", pytrace=False)
