"""A site with a secret of its own that follows a hub."""

import json
import shutil
import threading

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.images import write_layout
from harness.logins import PASSWORD, add_user, caller
from harness.probes import admin
from harness.registry import expect
from harness.remotes import client, distribution, tap
from harness.shell import run
from harness.sites import site

NAME, COPY = "team/app", "hub/app"
RULE = ["--repos", "team/*", "--strip-prefix", "team", "--prefix", "hub", "--prune"]


@pytest.fixture
def hub():
    with Cluster(1) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def shop():
    with site(1) as shop:
        yield shop


def has(shop, *tags):
    wait_for(lambda: shop.registry.tag_names(COPY) == list(tags), f"the tags {tags}", 20)


def delete(registry, reference):
    expect(registry.request("DELETE", f"/v2/{NAME}/manifests/{reference}"), 202)


def progress(shop):
    return shop.admin("sync", "status")[0]["progress"]


def test_pushes_and_deletes_follow_also_after_an_outage(hub, shop):
    source, node = caller(add_user(hub, "root", "admin"), hub), shop.cluster.nodes[0]
    add_user(hub, "shop", "pull", "team/*")
    admin(hub, "auth", "enable")
    first = artifacts.index(source, NAME, "v1")
    shop.registry.image(COPY, "own")
    add = ["sync", "add", "hub", "--from", hub.url, *RULE, "--follow", "--max-rate", "5MB/s"]
    assert "401" in shop.refusal(*add)
    run(*shop.command(*add, "--username", "shop", "--password-stdin"), stdin=PASSWORD)
    has(shop, "own", "v1")
    second = artifacts.image(source, NAME, "v2")
    has(shop, "own", "v1", "v2")
    artifacts.attach(source, NAME, second, "application/spdx+json")
    wait_for(lambda: shop.registry.referrer_list(COPY, second["digest"]), "a later referrer", 20)

    node.kill()
    delete(source, source.referrer_list(NAME, second["digest"])[0]["digest"])
    source.image(NAME, "v3")
    delete(source, first["digest"])
    delete(source, "v2")
    hub.kill()
    node.start()
    wait_for(lambda: progress(shop)["error"], "the outage shows", 20)
    run(*shop.command(*add, "--replace", "--username", "shop", "--password-stdin"), stdin=PASSWORD)
    hub.start()
    has(shop, "own", "v3")
    assert [shop.registry.manifest(COPY, one["digest"]).status for one in (first, second)] == [404, 200]
    wait_for(lambda: not shop.registry.referrer_list(COPY, second["digest"]), "the event of its delete", 20)
    shop.admin("tag", "restore", f"{COPY}:v1")
    assert shop.admin("sync", "run", "hub")["pruned_tags"] == 0
    has(shop, "own", "v1", "v3")


def test_missed_events_cause_a_run_and_an_emptied_source_deletes_nothing(hub, shop):
    source, node = hub.registry(), shop.cluster.nodes[0]
    source.image(NAME, "v1")
    shop.admin("sync", "add", "hub", "--from", hub.url, *RULE, "--follow")
    has(shop, "v1")
    node.kill()
    admin(hub, "audit", "retention", "--max-events", "1")
    delete(source, "v1")
    source.image(NAME, "v2", 12)
    node.start()
    has(shop, "v2")

    hub.kill()
    shutil.rmtree(hub.directory / "data")
    shop.admin("sync", "add", "hub", "--from", hub.url, *RULE, "--follow", "--replace")
    hub.start()
    wait_for(lambda: progress(shop) is None, "the rule pauses", 20)
    assert "incomplete" in shop.refusal("sync", "run", "hub")
    has(shop, "v2")


def test_another_registry_is_pruned_by_runs_and_cannot_be_followed(shop, tmp_path):
    with distribution(tmp_path, REGISTRY_STORAGE_DELETE_ENABLED="true") as url:
        add, source = ["sync", "add", "hub", "--from", url, *RULE], client(url)
        assert "only Argosy" in shop.refusal(*add, "--follow")
        assert "unit" in shop.refusal(*add, "--max-rate", "5")
        assert run(*shop.command(*add, "--max-rate", "5Mb"), check=False).returncode == 2
        gone, _ = source.image(NAME, "v1"), source.image(NAME, "v2")
        shop.admin(*add)
        shop.admin("sync", "run", "hub")
        delete(source, gone.digest)
        assert "differ" in shop.refusal("sync", "verify", "hub")
        assert shop.admin("sync", "run", "hub")["pruned_tags"] == 1
        has(shop, "v2")


def test_an_image_that_the_site_keeps_stays_signed(hub, shop):
    source = hub.registry()
    image = source.image(NAME, "v1")
    signature = image.digest.replace(":", "-") + ".sig"
    source.image(NAME, signature)
    shop.admin("sync", "add", "hub", "--from", hub.url, *RULE, "--follow")
    has(shop, signature, "v1")
    shop.registry.push_manifest(COPY, "own", image.body)
    delete(source, image.digest)
    delete(source, signature)
    source.image(NAME, "v2")
    has(shop, "own", signature, "v2")


def test_a_broken_manifest_holds_up_no_other(hub, shop):
    source = hub.registry()
    source.image(NAME, "v1")
    broken = source.image(NAME, push=False)
    with tap(hub.url) as proxy:
        shop.admin("sync", "add", "hub", "--from", proxy.url, *RULE, "--follow")
        has(shop, "v1")
        proxy.fail(503, lambda exchange: broken.digest in exchange.path)
        source.push_manifest(NAME, None, broken.body)
        source.image(NAME, "v2")
        has(shop, "v1", "v2")
        wait_for(lambda: broken.digest in str(progress(shop)["event_failures"]), "it is listed", 20)


def test_tags_without_events_arrive(hub, shop, tmp_path):
    add_user(hub, "root", "admin")
    admin(hub, "grant", "add", "anonymous", "pull", "team/*")
    admin(hub, "auth", "enable")
    shop.admin("sync", "add", "hub", "--from", hub.url, *RULE, "--follow", "--tags", "last")
    wait_for(lambda: progress(shop)["finished"], "the first run", 20)
    write_layout(tmp_path, [b"layer"])
    index = json.loads((tmp_path / "index.json").read_text())
    names = [f"{NAME}:{tag}" for tag in (*range(1000), "last")]
    index["manifests"] = [index["manifests"][0] | {"annotations": {"io.containerd.image.name": name}} for name in names]
    (tmp_path / "index.json").write_text(json.dumps(index))
    admin(hub, "import", tmp_path)
    has(shop, "last")


@pytest.mark.full
def test_a_new_grant_brings_what_the_login_could_not_see(hub, shop):
    source = caller(add_user(hub, "root", "admin"), hub)
    add_user(hub, "shop", "pull", "team/*")
    admin(hub, "auth", "enable")
    image = artifacts.image(source, NAME, "v1")
    artifacts.attach(source, NAME, image, "text/withdrawn")
    login = ["--username", "shop", "--password-stdin"]
    run(*shop.command("sync", "add", "hub", "--from", hub.url, *RULE, "--follow", *login), stdin=PASSWORD)
    has(shop, "v1")
    artifacts.attach(shop.registry, COPY, image, "text/own")
    admin(hub, "grant", "remove", "user:shop", "pull", "team/*")
    source.image(NAME, "v2")
    delete(source, source.referrer_list(NAME, image["digest"])[0]["digest"])
    wait_for(lambda: run(*shop.command("health"), check=False).returncode == 1, "health fails", 20)
    has(shop, "v1")
    admin(hub, "grant", "add", "user:shop", "pull", "team/*")
    has(shop, "v1", "v2")
    wait_for(lambda: len(shop.registry.referrer_list(COPY, image["digest"])) == 1, "a referrer is pruned", 20)
    assert shop.registry.referrer_list(COPY, image["digest"])[0]["artifactType"] == "text/own"


def test_a_blob_resumes_after_an_outage_and_shows_meanwhile(hub, shop):
    def cut(exchange):
        if len(exchange.body) == 4 << 20:
            exchange.body = exchange.body[: 3 << 20]
            proxy.fail(503)

    with tap(hub.url) as proxy:
        proxy.after = cut
        shop.admin("sync", "add", "hub", "--from", proxy.url, *RULE, "--follow")
        wait_for(lambda: progress(shop)["finished"], "the first run", 20)
        artifacts.image(hub.registry(), NAME, "v1", 4 << 20)
        wait_for(lambda: "503" in progress(shop)["error"], "the outage shows", 20)
        gate = threading.Event()
        proxy.after, proxy.before = lambda exchange: setattr(exchange, "gate", gate), None
        wait_for(lambda: f"copying {NAME}" in run(*shop.command("sync", "status")), "it shows", 20)
        gate.set()
        has(shop, "v1")
        assert sum(len(one.body) for one in proxy.seen) < 5 << 20


def test_a_rule_does_not_follow_its_own_copies(hub):
    hub.registry().image(NAME, "v1")
    admin(hub, "sync", "add", "loop", "--from", hub.url, "--repos", "*", "--prefix", "copy", "--follow")
    wait_for(lambda: "without end" in str(admin(hub, "sync", "status")), "it is refused", 20)
    assert hub.registry().request("GET", "/v2/_catalog").json()["repositories"] == [NAME]


def test_a_pruning_rule_can_move_to_another_registry(hub, shop, tmp_path):
    hub.registry().image(NAME, "v1")
    shop.admin("sync", "add", "hub", "--from", hub.url, *RULE)
    shop.admin("sync", "run", "hub")
    with distribution(tmp_path) as url:
        client(url).image(NAME, "v2")
        shop.admin("sync", "add", "hub", "--from", url, *RULE, "--replace", "--every", "1h")
        wait_for(lambda: progress(shop) is None, "the rule pauses", 20)
        shop.admin("sync", "run", "hub")
        has(shop, "v2")
