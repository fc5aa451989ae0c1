#!/usr/bin/env python3
"""Runs one scenario in this process, and shows its output at once. `pytest tests/clients` runs many."""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import tiers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--only", metavar="NAME", help="the scenario to run")
    action.add_argument("--list", action="store_true", help="print the scenarios")
    options, table = parser.parse_args(), tiers.all_scenarios()
    if options.list:
        for one in table.values():
            print(f"{one.name:24} {' '.join(tiers.marks(one)):20} {one.sentence}")
    elif options.only in table:
        tiers.run_and_exit(table[options.only], tiers.timeout_of(table[options.only]))
    else:
        parser.error(f"there is no scenario {options.only!r}; see --list")


if __name__ == "__main__":
    main()
