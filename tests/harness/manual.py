"""Reads the code blocks of the manual, so that tests can follow it word for word."""

import re
import textwrap
from pathlib import Path

PAGES = Path(__file__).resolve().parents[2] / "deploy/docs"
BLOCK_OR_TITLE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$|^##+ ([^\n]+)$", re.MULTILINE | re.DOTALL)


def sections(pages: str = "*.md") -> dict[tuple[str, str], list[tuple[str, str]]]:
    """Returns the (language, block) pairs of the pages that match a pattern, by page and nearest heading."""
    found: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for page in sorted(PAGES.glob(pages)):
        title = ""
        for _, language, block, heading in BLOCK_OR_TITLE.findall(page.read_text()):
            if heading:
                title = heading
            else:
                found.setdefault((page.name, title), []).append((language, textwrap.dedent(block)))
    return found
