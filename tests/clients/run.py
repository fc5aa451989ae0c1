#!/usr/bin/env python3
"""Runs the scenarios with real clients and real faults. Each starts, and stops, its own nodes.

The last line is a plain total; the exit code is 1 if any scenario failed.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from harness.cluster import own_copies  # noqa: E402
from harness.report import run_side_by_side, total  # noqa: E402
from scenarios import TABLE  # noqa: E402
from tiers import GATE, SMOKE, prepared, timeout_of  # noqa: E402

import guide, tools, balanced, nginx, rolling, versions, wide, addresses, storms, interrupted, stops, sick, book  # noqa: E401, E402, F401
import consistency, edges, faults, backups, buckets, disks, damage, endless, listing, mounts, moving, container, joining, service, local, operating, trusting, rotating, sockets, leading, leaving, recovering, regions, settings, tags, garbage, healing, logs, repairs  # noqa: E401, E402, F401


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="names or their beginnings, with commas")
    parser.add_argument("--without", default="", help="names or their beginnings to leave out, with commas")
    parser.add_argument("--gate", dest="tier", action="store_const", const=GATE, help="one for each feature")
    parser.add_argument("--smoke", dest="tier", action="store_const", const=SMOKE, help="a few of those")
    parser.add_argument("--quick", action="store_true", help="leave out the slow ones")
    parser.add_argument("--thorough", action="store_true", help="take also those that last for many minutes")
    parser.add_argument("--width", type=int, default=2, help="how many at a time, but for those that need the machine alone")
    parser.add_argument("--list", action="store_true", help="print the scenarios and stop")
    options = parser.parse_args()
    only = tuple(filter(None, options.only.split(",")))
    without = tuple(filter(None, options.without.split(",")))
    tier = [TABLE[name] for name in options.tier or TABLE]
    chosen = [one for one in tier if (not only or one.name.startswith(only))
              and not (without and one.name.startswith(without)) and not (options.quick and one.slow)
              and (options.thorough or not one.thorough)]
    if not chosen:
        parser.error("no such scenario")
    if options.list:
        for one in chosen:
            speed = "thorough" if one.thorough else "slow" if one.slow else ""
            print(f"{one.name:24} {speed:8} {one.sentence}")
        return 0
    left_out = [one.name for one in TABLE.values() if one not in chosen and not only]
    if left_out:
        print(f"left out: {', '.join(left_out)}", flush=True)
    with own_copies():
        passed = 0
        for alone, width in ((False, options.width), (True, 1)):
            checks = [(f"{one.name:24} {one.sentence}", prepared(one), timeout_of(one))
                      for one in chosen if one.alone == alone]
            passed += run_side_by_side(checks, width)
        return total(passed, len(chosen))


if __name__ == "__main__":
    sys.exit(main())
