"""The web UI of a cluster without logins, in Chromium."""

import pytest
from playwright.sync_api import expect

from harness import artifacts
from harness.browser import submit
from harness.cluster import Cluster
from harness.images import root_file_system
from harness.probes import admin
from harness.receiver import receiver
from harness.shell import run

MARKUP = '<img src=x onerror="document.title=1"><script>document.title=1</script>"\'&amp;'


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        yield cluster.nodes[0]


def digest_of(node, name, tag):
    return node.registry().manifest(name, tag, "HEAD").header("Docker-Content-Digest")


def test_find_an_image_roll_it_back_and_watch_nodes_die(page, tmp_path):
    cluster = Cluster()
    for node in cluster.nodes:
        node.environment = {"ARGOSY__NODE__REGION": "west" if node.id == 3 else "east"}
    with cluster:
        first, second, third = cluster.nodes
        page.goto(third.url)
        expect(page.get_by_role("heading", name="No repositories yet")).to_be_visible()
        reference, digests = f"{first.host}/shop/web:stable", []
        for salt in ("good", "bad"):
            run("tar", "-C", root_file_system(tmp_path / salt, salt), "-cf", tmp_path / "root.tar", ".")
            run("docker", "import", tmp_path / "root.tar", reference)
            run("docker", "push", reference)
            run("docker", "rmi", reference)
            digests.append(digest_of(first, "shop/web", "stable"))
        first.registry().image("other", "v1")

        page.keyboard.press("/")
        page.keyboard.type("WEB\n")
        expect(page.get_by_role("row")).to_have_count(2)
        page.get_by_role("link", name="shop/web").click()
        page.get_by_role("link", name="stable", exact=True).click()
        expect(page.get_by_text(digests[1])).to_be_visible()
        page.get_by_role("button", name="Copy").click()
        assert page.evaluate("navigator.clipboard.readText()") == f"docker pull {third.host}/shop/web:stable"
        page.get_by_role("link", name="History").click()
        page.get_by_role("button", name="Roll back").click()
        submit(page, "Confirm")
        expect(page.get_by_role("status")).to_contain_text(f"now points to {digests[0][7:19]}")
        assert digest_of(second, "shop/web", "stable") == digests[0]

        page.get_by_role("link", name="Cluster").click()
        expect(page.locator(".region h2")).to_have_text(["Region east", "Region west"])
        expect(page.locator(".node.good")).to_have_count(3)
        first.kill()
        expect(page.locator("#node-1")).to_contain_text("Unreachable")
        expect(page.locator(".node", has_text="Leader")).to_contain_text("Ready")
        second.kill()
        expect(page.get_by_text("No quorum.")).to_be_visible()
        assert page.reload().status == 200
        third.kill()
        expect(page.locator("#offline")).to_be_visible()


def test_what_clients_write_stays_text(page, node):
    artifacts.image(node.registry(), "text/app", "v1", text=MARKUP)
    page.goto(f"{node.url}/ui/repositories/text/app/-/images/v1")
    for text in (f"NOTE={MARKUP}", f"label{MARKUP}", f"note{MARKUP}", f"COPY app / {MARKUP}"):
        expect(page.get_by_text(text, exact=True)).to_be_visible()
    assert page.locator("main img, main script").count() == 0
    page.goto(f"{node.url}/ui/")
    page.get_by_role("searchbox").fill(MARKUP)
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="No repository or image matches")).to_be_visible()
    expect(page.get_by_role("searchbox")).to_have_value(MARKUP)


def test_platforms_attachments_and_charts(page, node):
    index = artifacts.index(node.registry(), "kinds/app", "v1")
    for artifact_type in ("application/spdx+json", "application/vnd.cncf.notary.signature"):
        artifacts.attach(node.registry(), "kinds/app", index, artifact_type)
    artifacts.chart(node.registry(), "kinds/shop", "1.2.0+7")
    page.goto(f"{node.url}/ui/repositories/kinds/app/-/images/v1")
    for name in ("SBOM", "Signature", "linux/amd64"):
        expect(page.get_by_role("link", name=name)).to_be_visible()
    page.get_by_role("link", name="linux/arm64").click()
    expect(page.get_by_text("/app", exact=True)).to_be_visible()
    page.goto(f"{node.url}/ui/repositories/kinds/shop/-/images/1.2.0_7")
    expect(page.get_by_role("heading", level=1)).to_contain_text("Helm chart")
    expect(page.get_by_text(f"helm pull oci://{node.host}/kinds/shop --version 1.2.0+7")).to_be_visible()
    expect(page.get_by_text("The shop", exact=True)).to_be_visible()


def test_without_logins_there_is_no_administration_and_no_undelete(page, node):
    image = artifacts.image(node.registry(), "open/app", "v1")
    for path in ("gc", "audit", "webhooks", "snapshots", "account", "access/users", "access/tokens"):
        assert page.goto(f"{node.url}/ui/{path}").status == 403, path
    page.goto(f"{node.url}/ui/repositories/open/app/-/images/v1")
    page.get_by_role("button", name="Delete image").click()
    submit(page, "Confirm")
    page.get_by_role("link", name="Deleted images").click()
    expect(page.get_by_role("heading", name="Restoring needs a login")).to_be_visible()
    assert image["digest"][7:19] not in page.content()
    assert admin(node, *page.locator(".command code").first.inner_text().split()[1:])


@pytest.mark.parametrize("host", ["127.0.0.1", "registry.test"])
def test_only_our_own_pages_can_post(page, node, host):
    """Loopback gets Sec-Fetch-Site; plain HTTP under a name gets only Origin."""
    node.registry().image("csrf/app", "v1")
    url = node.url.replace("127.0.0.1", host)
    with receiver() as other:
        page.goto(other.url.replace("127.0.0.1", host))
        page.set_content(f'<form method=post action="{url}/ui/repositories/csrf/app/-/delete"><button>Go</button>')
        page.get_by_role("button").click()
        expect(page.get_by_text("came from another site")).to_be_visible()
    assert node.registry().tag_names("csrf/app") == ["v1"]
    page.goto(f"{url}/ui/repositories/csrf/app")
    page.get_by_role("button", name="Delete repository").click()
    submit(page, "Confirm")
    expect(page.get_by_role("status")).to_contain_text("Deleted 1 manifest")


def test_cors_lets_the_named_origin_in(page):
    fetch = """([url, method]) => fetch(url, {method}).then(
        (response) => [response.status, response.headers.get("Docker-Content-Digest")], () => "blocked")"""
    with receiver() as named, receiver() as other, Cluster(1, start=False) as cluster:
        (node,) = cluster.nodes
        node.environment = {"ARGOSY__HTTP__CORS_ORIGINS": named.url}
        cluster.start()
        digest = node.registry().image("app", "v1").digest
        manifest, tag = f"{node.url}/v2/app/manifests/v1", f"{node.url}/api/v1/repositories/app/-/tags/v1"
        page.goto(other.url)
        assert page.evaluate(fetch, [manifest, "GET"]) == page.evaluate(fetch, [tag, "DELETE"]) == "blocked"
        page.goto(named.url)
        assert page.evaluate(fetch, [manifest, "GET"]) == [200, digest]
        assert page.evaluate(fetch, [f"{node.url}/ui/", "GET"]) == "blocked"
        assert page.evaluate(fetch, [tag, "DELETE"]) == [204, None]
