"""Sync rules whose source is a pull-through cache."""

import pytest

from harness import artifacts
from harness.cluster import wait_for
from harness.registry import expect
from harness.remotes import client, distribution, tap
from harness.sites import site

NAME = "hub/library/app"


@pytest.fixture
def world(tmp_path):
    with distribution(tmp_path) as url, tap(url) as link, site(1) as main, site(1) as shop:
        main.admin("upstream", "add", "hub", link.url, "--ttl", "0")
        images = {tag: artifacts.built_index(client(url), "library/app", tag) for tag in ("v1", "v2", "v3")}
        yield client(url), link, main, shop, images


def follow(shop, main, *options):
    shop.admin("sync", "add", "main", "--from", main.cluster.nodes[0].url, "--repos", "*", "--follow", *options)


def arrives(shop, *references):
    def has_all():
        return all(shop.registry.manifest(NAME, reference).status == 200 for reference in references)

    wait_for(has_all, f"{references} at the follower", 30)


def test_patterns_select_what_is_stored_and_only_the_upstream_deletes(world):
    origin, link, main, shop, images = world
    follow(shop, main, "--prune")
    for reference in ("v1", images["v1"][1], "v2", "v3", images["v3"][1]):
        expect(main.registry.manifest(NAME, reference), 200)
    arrives(shop, "v1", "v3")
    asked = len(link.seen)
    assert shop.admin("sync", "run", "main")["warnings"] == []
    shop.admin("sync", "verify", "main")
    assert (shop.registry.tag_names(NAME), len(link.seen)) == (["v1", "v3"], asked)
    expect(shop.registry.manifest(NAME, images["v1"][2]), 404)
    expect(main.registry.manifest(NAME, images["v1"][2]), 200)
    arrives(shop, images["v1"][2])

    expect(origin.request("DELETE", f"/v2/library/app/manifests/{images['v3'][0]}"), 202)
    expect(main.registry.manifest(NAME, "v3"), 404)
    wait_for(lambda: shop.registry.tag_names(NAME) == ["v1"], "the follower prunes", 30)

    main.admin("upstream", "add", "hub", link.url, "--max-size", "1", "--replace")
    wait_for(lambda: main.admin("upstream", "list")[0]["cached_manifests"] == 0, "eviction", 60)
    asked = len(link.seen)
    shop.admin("sync", "run", "main")
    assert (shop.registry.tag_names(NAME), len(link.seen)) == (["v1"], asked)
    shop.admin("health")


def test_a_tag_that_is_named_in_full_is_fetched(world):
    _, _, main, shop, images = world
    expect(main.registry.manifest(NAME, "v1"), 200)
    wait_for(lambda: main.admin("upstream", "list")[0]["cached_manifests"], "the repository exists", 30)
    follow(shop, main, "--tags", "v2,v*")
    arrives(shop, "v2", *images["v2"])
    shop.admin("sync", "run", "main")
    assert shop.registry.tag_names(NAME) == ["v2"]


def test_a_push_rule_only_warns_of_a_partly_cached_image(world):
    _, _, main, shop, images = world
    main.admin("sync", "add", "out", "--to", shop.cluster.nodes[0].url, "--repos", "*")
    for reference in ("v1", images["v1"][1], "v2", *images["v2"][1:]):
        expect(main.registry.manifest(NAME, reference), 200)
    arrives(shop, "v2")
    wait_for(lambda: main.admin("upstream", "list")[0]["cached_manifests"] == 6, "the images are stored", 30)
    wait_for(lambda: "only partly cached" in str(main.admin("sync", "run", "out")["warnings"]), "the warning", 30)
    main.admin("health")


def test_a_push_rule_waits_for_a_whole_image_and_reports_a_missing_repository(world):
    origin, upstream, main, _, images = world
    with site(1, "[registry]\nsparse_indexes = true\n") as sparse, tap(sparse.cluster.nodes[0].url) as link:
        main.admin("sync", "add", "out", "--to", link.url, "--repos", "*", "--no-events")

        def cache(image, count, total):
            for reference in ("v1", *image[1 : 1 + count]):
                expect(main.registry.manifest(NAME, reference), 200)
            wait_for(lambda: main.admin("upstream", "list")[0]["cached_manifests"] == total, "the cache fills", 30)
            arrives(main, *image[: 1 + count])

        cache(images["v1"], 2, 3)
        link.fail(404, lambda exchange: exchange.method in ("POST", "PUT"))
        wait_for(lambda: "1 failed" in main.refusal("sync", "run", "out"), "the failure", 30)
        link.before = None
        wait_for(lambda: main.admin("sync", "run", "out") and sparse.registry.tag_names(NAME), "the copy", 30)
        newer = artifacts.built_index(origin, "library/app", "v1")
        upstream.fail(404, lambda exchange: newer[2] in exchange.path)
        cache(newer, 1, 5)
        main.admin("sync", "run", "out")
        assert sparse.registry.manifest(NAME, "v1").header("Docker-Content-Digest") == images["v1"][0]
        upstream.before = None
        wait_for(lambda: main.admin("upstream", "list")[0]["cached_manifests"] == 6, "the prefetch", 60)
        main.admin("sync", "run", "out")
        assert sparse.registry.manifest(NAME, "v1").header("Docker-Content-Digest") == newer[0]
