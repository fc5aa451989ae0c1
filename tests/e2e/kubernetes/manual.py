"""Reads the code blocks of the manual, so that the tests follow it word for word."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
BLOCK_OR_TITLE = re.compile(r"^( *)```\w*\n(.*?)^\1```$|^##+ ([^\n]+)$", re.MULTILINE | re.DOTALL)


def blocks(title: str, page: str = "kubernetes.md") -> list[str]:
    """Returns the blocks between the heading `title` and the next heading."""
    found, current = [], ""
    for _, block, heading in BLOCK_OR_TITLE.findall((ROOT / "deploy/docs" / page).read_text()):
        current = heading or current
        if block and current == title:
            found.append(textwrap.dedent(block))
    assert found, f"{page} has no code blocks under {title!r}"
    return found
