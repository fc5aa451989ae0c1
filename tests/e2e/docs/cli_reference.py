"""Generates deploy/docs/cli.md from --help. See node/docs/testing.md."""

import re
from pathlib import Path

from harness.interface import help_pages

PAGE = Path(__file__).resolve().parents[3] / "deploy/docs/cli.md"
MARK = "<!-- Generated from --help by tests/e2e/docs/cli_reference.py; edit only above this line. -->\n"


def plan_options(section: re.Match[str]) -> str:
    """plans.md explains them."""
    flags = re.findall(r"^ +(?:-\w, )?(--[\w-]+(?: <\w+>)?)", section[0], re.M)
    return f"Plan options: {', '.join(flags)}\n\n"


def render() -> str:
    parts = [PAGE.read_text().partition(MARK)[0], MARK]
    for command, page in help_pages().items():
        text = re.sub(r" +$", "", page, flags=re.M) + "\n"
        is_subcommand = " " in command
        if is_subcommand:
            # What all commands share stands once, under the binary.
            text = re.sub(r"^Global options .*\n", "", text, flags=re.M)
            text = re.sub(r"^  (?:-h, --help|help )\s+Print .*\n", "", text, flags=re.M)
            # Each of its commands has a section.
            text = re.sub(r"^Commands:\n(?: .*\n)*", "", text, flags=re.M)
            text = re.sub(r"^Plan options:\n(?: .*\n|\n)*", plan_options, text, flags=re.M)
            text = re.sub(r"^Options:\n+(?=\S|\Z)", "", text, flags=re.M)
            text = re.sub(r"\n{3,}", "\n\n", text)
        parts.append(f"\n{'###' if is_subcommand else '##'} {command}\n\n```text\n{text.rstrip()}\n```\n")
    return "".join(parts)


if __name__ == "__main__":
    PAGE.write_text(render())
