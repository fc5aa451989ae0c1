"""Generates deploy/docs/cli.md from --help. See node/docs/testing.md."""

import re
from pathlib import Path

from harness.interface import help_pages

PAGE = Path(__file__).resolve().parents[3] / "deploy/docs/cli.md"
MARK = "<!-- Generated from --help by tests/e2e/docs/cli_reference.py; edit only above this line. -->\n"


def render() -> str:
    parts = [PAGE.read_text().partition(MARK)[0], MARK]
    for command, page in help_pages().items():
        text = re.sub(r" +$", "", page, flags=re.M) + "\n"
        is_subcommand = " " in command
        if is_subcommand:
            # What all commands share stands once, under the binary.
            text = re.sub(r"^Global options:\n(?: .*\n|\n)*", "", text, flags=re.M | re.I)
            text = re.sub(r"^  (?:-h, --help|help )\s+Print .*\n", "", text, flags=re.M)
            text = text.rstrip().removesuffix("Options:")
        parts.append(f"\n{'###' if is_subcommand else '##'} {command}\n\n```text\n{text.rstrip()}\n```\n")
    return "".join(parts)


if __name__ == "__main__":
    PAGE.write_text(render())
