"""Links between pages, and pages cited in code, lead somewhere. External links are not fetched."""

import re
from collections import Counter
from functools import cache
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt

from harness.shell import run

ROOT = Path(__file__).resolve().parents[3]


def files(*patterns):
    listed = run("git", "ls-files", "--cached", "--others", "--exclude-standard", *patterns, cwd=ROOT).splitlines()
    assert listed
    return [ROOT / name for name in listed if (ROOT / name).exists()]


@cache
def tokens(page):
    return MarkdownIt().enable("table").parse(page.read_text())


def anchors(page):
    """As GitHub derives them from headings."""
    seen = Counter()
    for token, inline in pairwise(tokens(page)):
        if token.type == "heading_open":
            text = "".join(child.content for child in inline.children)
            anchor = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
            yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
            seen[anchor] += 1


def links(page):
    for child in (child for token in tokens(page) for child in token.children or ()):
        link = child.attrs.get("href") or child.attrs.get("src")
        if link and not (url := urlsplit(link)).scheme:
            yield link, (page.parent / unquote(url.path)).resolve() if url.path else page, unquote(url.fragment)


def broken_links(page):
    return [
        link
        for link, target, anchor in links(page)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]


def test_links_resolve():
    assert [f"{page.relative_to(ROOT)}: {link}" for page in files("*.md") for link in broken_links(page)] == []


def test_every_page_is_linked():
    linked = {target for page in files("*.md") for _, target, _ in links(page) if target != page}
    assert [page for page in files("*.md") if page not in linked and page.name != "README.md"] == []


def test_pages_cited_in_code_exist():
    pages = [str(page) for page in files("*.md")]
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in files("*.rs", "*.proto", "*.py", "*.toml", "*.sh", "*.service", "*.yaml", "*.cfg", "*.conf")
        for name in re.findall(r"\w[\w/-]*\.md\b", path.read_text())
        if not any(page.endswith(f"/{name}") for page in pages)
    ]
    assert missing == []


def test_broken_links_are_found(tmp_path):
    page = tmp_path / "page"
    page.write_text("# A `b`, c\n# A b c\n[1](#a-b-c) [2](page#a-b-c-1) [3](#d) ![4](gone) `[5](code)`\n")
    assert broken_links(page) == ["#d", "gone"]
