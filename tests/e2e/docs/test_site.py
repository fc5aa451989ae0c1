"""The manual as the packages ship it, opened from its files in Chromium."""

from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright

from e2e.web.conftest import CHROMIUM
from harness.shell import run

ROOT = Path(__file__).resolve().parents[3]


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.anchors, self.links, self.loads = set(), [], []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        self.anchors.add(attributes.get("id"))
        if tag != "base" and (link := attributes.get("href") or attributes.get("src")):
            (self.links if tag == "a" else self.loads).append(urlsplit(link))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return Path(run(ROOT / "deploy/build/manual", tmp_path_factory.mktemp("site"))).parent


def test_every_page_is_in_the_site(site):
    pages = run("git", "ls-files", "*.md", cwd=ROOT).split()
    assert [page for page in pages if not (site / page).with_suffix(".html").exists()] == []


def test_links_resolve_and_nothing_is_loaded_from_elsewhere(site):
    pages, broken = {path: Page(path) for path in site.rglob("*.html")}, []
    for path, page in pages.items():
        for url in [link for link in page.links if not link.scheme] + page.loads:
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if url.netloc or not target.is_file() or (url.fragment and url.fragment not in pages[target].anchors):
                broken.append(f"{path.relative_to(site)}: {url.geturl()}")
    assert broken == []


@pytest.mark.full
def test_search_works_without_a_server(site):
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM).new_page(offline=True)
        page.goto((site / "index.html").as_uri())
        page.get_by_title("Search").click()
        page.get_by_role("searchbox").press_sequentially("quorum loss")
        page.get_by_role("link", name="Recovery » Recover from quorum loss").click()
        expect(page.get_by_role("heading", name="Recover from quorum loss")).to_be_in_viewport()
