import pytest
from playwright.sync_api import expect, sync_playwright

from harness import artifacts, repeatable, scanner
from harness.cluster import Cluster
from harness.logins import add_user
from harness.probes import admin

# It has the engine of Chromium without its windows, which would double the processor time of each test.
PROGRAM = "/usr/bin/chromium-headless-shell"
# No name but loopback resolves, so the browser reaches nothing else. `registry.test` is loopback without its trust.
CHROMIUM = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--no-proxy-server",
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
]
expect.set_options(timeout=60_000)


# Playwright runs only once in a process, and test_site.py may need it next.
@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=PROGRAM, args=CHROMIUM)


@pytest.fixture
def page(browser):
    """Fails the test on a script error or a violation of the content security policy."""
    problems = []
    with browser.new_context(permissions=["clipboard-read", "clipboard-write"]) as context:
        context.set_default_timeout(60_000)
        page = context.new_page()

        def note(problem):
            if "/ui/" in page.url:
                problems.append(problem)

        page.on("pageerror", note)
        page.on("console", lambda line: "Content Security Policy" in line.text and note(line.text))
        yield page
    assert not problems


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """Three nodes with logins: `root` administers, `dev` pushes to team/*, `guest` pulls from it."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in repeatable.STABLE_LEADER.items():
            patch.setenv(name, value)
        settings = scanner.settings(tmp_path_factory.mktemp("scanner"))
        cluster = Cluster(settings=f"{settings}[retention]\npull_interval_ms = 100\n")
        with cluster:
            patch.undo()
            node = cluster.nodes[0]
            for name in ("team/app", "private/app"):
                artifacts.image(node.registry(), name, "v1")
            for user in [("root", "admin", "*"), ("dev", "push", "team/*"), ("guest", "pull", "team/*")]:
                add_user(node, *user)
            admin(node, "auth", "enable")
            yield cluster
