"""Sorted lists, and the chart of the usage."""

import random

from playwright.sync_api import expect

from harness.browser import log_in
from harness.logins import add_user, caller
from harness.probes import admin


def test_an_owner_finds_the_largest_repository_and_a_deleted_tag(page, secured):
    node = secured.nodes[0]
    registry = caller(add_user(node, "gardener", "owner", "garden/*"), node)
    admin(node, "grant", "add", "user:gardener", "pull", "garden/a")
    for name, size in (("a", 900), ("b", 30_000), ("c", 2_000)):
        registry.image(f"garden/{name}", "v1", [random.randbytes(size)])
    registry.image("garden/b", "v1", [random.randbytes(100)])
    assert registry.manifest("garden/c", "v1", "DELETE").status == 202
    by_size, names = ["garden/b", "garden/c", "garden/a"], page.locator("table:not(#teams) tbody a.name")

    page.goto(f"{node.url}/ui/usage")
    log_in(page, "gardener")
    expect(names).to_have_text(by_size)
    expect(page.locator(".chart.large rect")).to_have_count(2)
    expect(page.locator("#nodes")).to_have_count(0)

    page.get_by_role("link", name="Repositories").click()
    expect(page.locator("#total")).to_contain_text("3 repositories")
    page.get_by_role("button", name="Sort by Size").click()
    expect(names).to_have_text(by_size)
    page.get_by_role("button", name="Sort by Size").click()
    expect(names).to_have_text(by_size[::-1])
    page.get_by_label("Order").select_option("size")
    expect(names).to_have_text(by_size)

    page.goto(f"{node.url}/ui/teams?pattern=garden/*")
    expect(page.get_by_role("cell", name="user:gardener", exact=True)).to_have_count(1)
    page.goto(f"{node.url}/ui/repositories/garden/c?q=v1")
    page.get_by_role("link", name="its history").click()
    expect(page.get_by_role("main")).to_contain_text("gardener")


def test_the_cluster_page_shows_a_failing_job_and_folds_the_rest(page, secured):
    node = secured.nodes[0]
    admin(node, "sync", "add", "nowhere", "--from", "http://127.0.0.1:1", "--repos", "*", "--every", "1h")
    try:
        page.goto(f"{node.url}/ui/login?next=/ui/cluster")
        log_in(page, "root")
        expect(page.locator("#jobs > table")).to_contain_text("sync:nowhere")
        expect(page.locator("#working-jobs table")).to_be_hidden()
        page.get_by_text("without errors").click()
        with page.expect_response("**/ui/cluster"):
            pass
        expect(page.locator("#working-jobs table")).to_be_visible()
    finally:
        admin(node, "sync", "remove", "nowhere")
