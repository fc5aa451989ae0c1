"""Edges that have an image before it is pulled."""

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.probes import admin, samples
from harness.regions import fetched, regions
from harness.remotes import object_store

NAME = "team/app"


def start_prefetching(edge):
    edge.stop()
    edge.environment["ARGOSY__EDGE__PREFETCH"] = '["team/*"]'
    edge.start()
    edge.wait_answers()


def caches(edge, count):
    wait_for(lambda: samples(edge).get("argosy_cache_blobs") == count, f"{count} cached blobs", 20)


def test_a_late_signature_and_a_lifted_rule_are_prefetched(tmp_path):
    with regions(["hub"], ["far"]) as cluster:
        (hub, edge), rules = cluster.nodes, tmp_path / "rules.toml"
        start_prefetching(edge)
        rules.write_text('[[rule]]\nrepositories = "team/bound"\nregions = ["hub"]\n')
        admin(hub, "placement", "set", rules)
        artifacts.image(hub.registry(), "team/bound", "v1", text="bound")
        image = artifacts.image(hub.registry(), NAME, "v1")
        caches(edge, 2)
        artifacts.attach(hub.registry(), NAME, image, "application/vnd.dev.sigstore.bundle.v0.3+json")
        caches(edge, 4)
        rules.write_text('[[rule]]\nrepositories = "other"\nregions = ["hub"]\n')
        admin(hub, "placement", "set", rules, "--yes")
        caches(edge, 6)


def test_an_upstream_tag_is_warmed_as_it_is_now():
    with regions(["hub"], ["far"]) as cluster, Cluster(1) as outside:
        hub, edge = cluster.nodes
        admin(hub, "upstream", "add", "outside", outside.nodes[0].url)
        for blobs in (4, 6):
            index = artifacts.index(outside.registry(), NAME, "v1")
            assert admin(hub, "edge", "warm", f"outside/{NAME}:v1", "--wait")["digest"] == index["digest"]
            assert samples(edge)["argosy_cache_blobs"] == blobs


@pytest.mark.full
def test_a_new_edge_fills_from_its_neighbour(tmp_path):
    with object_store(tmp_path, "moto") as store, regions(["hub"], ["far"] * 2, store.settings(), 1) as cluster:
        hub, _, new = cluster.nodes
        cluster.network.delay_seconds = 0.05
        artifacts.image(hub.registry(), NAME, "v1", 2 << 20)
        admin(hub, "edge", "warm", f"{NAME}:v1", "--wait")
        start_prefetching(new)
        admin(hub, "member", "add", f"{new.id}={new.grpc}")
        caches(new, 2)
        assert fetched(new, "far") == 0


def test_an_edge_fetches_only_its_platforms_unless_others_are_warmed():
    with regions(["hub"], ["far"]) as cluster:
        hub, edge = cluster.nodes
        edge.environment["ARGOSY__EDGE__PREFETCH_PLATFORMS"] = '["linux/amd64"]'
        start_prefetching(edge)
        artifacts.index(hub.registry(), NAME, "v1")
        caches(edge, 2)
        for words, blobs in (([], 2), (["--platform", "linux/arm64"], 4)):
            admin(hub, "edge", "warm", f"{NAME}:v1", "--wait", *words)
            assert samples(edge)["argosy_cache_blobs"] == blobs
