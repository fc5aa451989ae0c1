"""Transfers over links that are thin, or that break."""

import random
import socket
import time
from pathlib import Path

import pytest

from harness import artifacts, pki, signatures
from harness.cluster import Cluster, wait_for
from harness.probes import admin, samples
from harness.registry import in_parallel, sha256
from harness.remotes import client, distribution, tap
from harness.thin_link import far_edge, thin_link

MIB = 1 << 20


def make_thin(link):
    """2 Mbit/s and 600 ms."""
    link.bytes_per_second, link.round_trip_seconds = 250_000, 0.6


def host(site):
    return site.cluster.nodes[0].host


def arrives(registry, name, tag, seconds=60):
    wait_for(lambda: tag in (registry.tags(name).json().get("tags") or []), f"{name}:{tag}", seconds, 0.2)


def test_an_edge_is_added_across_a_long_round_trip():
    with far_edge(round_trip_seconds=0.6) as (hub, edge, _):
        image = hub.registry().image("app", "v1")
        assert edge.registry().blob("app", sha256(image.config)).body == image.config


@pytest.mark.full
def test_layers_that_queue_on_a_thin_link_all_arrive():
    with far_edge() as (hub, edge, link):
        layers = [random.randbytes(size * MIB) for size in (6, 6, 2, 2)]
        image = hub.registry().image("app", "v1", layers)
        assert edge.registry().manifest("app", "v1").body == image.body
        make_thin(link)
        before = link.carried
        bodies = in_parallel(lambda layer: edge.registry(300).blob("app", sha256(layer)).body, layers, 3)
        assert list(map(sha256, bodies)) == list(map(sha256, layers))
        assert link.carried - before < 1.05 * 16 * MIB


@pytest.mark.full
@pytest.mark.parametrize("outage_seconds", [1, 60])
def test_an_edge_resumes_after_each_outage(outage_seconds):
    with far_edge() as (hub, edge, link):
        hub.registry().image("app", "v1", [random.randbytes(12 * MIB)])
        link.bytes_per_second, before = 2 * MIB, link.carried
        link.breaks_after_bytes, link.outage_seconds = 8 * MIB, outage_seconds
        admin(hub, "edge", "warm", "app:v1")
        wait_for(lambda: samples(edge).get("argosy_cache_blobs") == 2, "the image", 180, 0.5)
        assert link.breaks == 1
        assert link.carried - before < 14 * MIB


@pytest.mark.parametrize("direction", ["--to", "--from"])
@pytest.mark.parametrize(
    ("is_thin", "outage_seconds"),
    [(False, 0.3), pytest.param(True, 1, marks=pytest.mark.full), pytest.param(False, 140, marks=pytest.mark.full)],
)
def test_a_rule_resumes_a_layer(near, far, name, direction, is_thin, outage_seconds):
    layer = random.randbytes(8 * MIB)
    near.registry.image(name, "v1", [layer])
    worker, other = (near, far) if direction == "--to" else (far, near)
    with thin_link() as link:
        link.bytes_per_second = 8 * MIB
        link.breaks_after_bytes, link.outage_seconds = (3 if outage_seconds < 100 else 6) * MIB, outage_seconds
        if is_thin:
            make_thin(link)
        url = f"http://{link.forward(host(other))}"
        worker.admin("sync", "add", name, direction, url, "--repos", name, "--every", "1h")
        arrives(far.registry, name, "v1", 300)
        assert far.registry.blob(name, sha256(layer)).body == layer
        assert link.breaks > 0
        assert link.carried < 11 * MIB
        worker.admin("sync", "remove", name)


def test_a_push_rule_starts_over_where_the_registry_cannot_resume(near, name, tmp_path):
    layer = random.randbytes(4 * MIB)
    near.registry.image(name, "v1", [layer])
    with distribution(tmp_path) as url, thin_link() as link:
        link.bytes_per_second, link.breaks_after_bytes, link.outage_seconds = 8 * MIB, 2 * MIB, 0.3
        near.admin("sync", "add", name, "--to", f"http://{link.forward(url.removeprefix('http://'))}", "--repos", name)
        wait_for(lambda: link.breaks, "a break", 30)
        link.breaks_after_bytes = 0
        arrives(client(url), name, "v1")
        assert client(url).blob(name, sha256(layer)).body == layer
        near.admin("sync", "remove", name)


def test_a_rule_asks_again_after_a_redirect_to_a_dead_node(near, far, name):
    layer = random.randbytes(MIB)
    near.registry.image(name, "v1", [layer])
    with tap(near.cluster.nodes[0].url) as source, socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))

        def redirect(exchange):
            if sha256(layer) in exchange.path and source.count("GET", sha256(layer)) == 1:
                location = f"http://127.0.0.1:{dead.getsockname()[1]}{exchange.path}"
                exchange.status, exchange.headers = 307, {"Content-Length": "0", "Location": location}

        source.before = redirect
        far.admin("sync", "add", name, "--from", source.url, "--repos", name, "--every", "1h")
        arrives(far.registry, name, "v1")
        assert source.count("GET", sha256(layer)) == 2
        far.admin("sync", "remove", name)


def test_a_follower_fetches_a_layer_once_and_does_not_wait_for_a_run(near, far, name):
    layer = random.randbytes(MIB)
    near.registry.image(f"{name}/staging", "v1", [layer])
    with thin_link() as link:
        far.admin(
            "sync", "add", name, "--from", f"http://{link.forward(host(near))}", "--repos", f"{name}/*", "--follow"
        )
        far.admin("sync", "run", name)
        before = link.carried
        near.registry.image(f"{name}/prod", "v1", [layer])
        arrives(far.registry, f"{name}/prod", "v1")
        assert link.carried - before < MIB / 2

        def progress():
            return next(rule for rule in far.admin("sync", "status") if rule["name"] == name)["progress"]

        old = near.registry.image(f"{name}/old", "v0")
        for number in range(1, 60):
            near.registry.push_manifest(f"{name}/old", f"v{number}", old.body)
        far.admin("sync", "run", name)
        link.round_trip_seconds = 0.2
        far.admin("sync", "run", name, "--no-wait")
        wait_for(lambda: (progress()["current"] or {}).get("repository") == f"{name}/old", "the run", 30)
        artifacts.image(near.registry, f"{name}/api", "hotfix")
        arrives(far.registry, f"{name}/api", "hotfix")
        assert progress()["current"]
        far.admin("sync", "remove", name)


def test_an_edge_evicts_builds_before_the_image_in_use_and_its_signature():
    settings = '[storage]\ncache_max_bytes = "5MiB"\n'
    with far_edge(settings) as (hub, edge, link):
        edge.stop()
        edge.environment["ARGOSY__EDGE__PREFETCH"] = '["team/*"]'
        edge.start()
        edge.wait_ready()
        layer, waiting = random.randbytes(MIB), random.randbytes(MIB)
        image = hub.registry().image("team/till", "stable", [layer])
        subject = {"mediaType": image.media_type, "digest": image.digest, "size": len(image.body)}
        signature = hub.registry().image("team/till", None, subject=subject)
        admin(hub, "edge", "warm", "team/till:stable", "--wait")

        def prefetch(repository, tag, data):
            before = samples(edge)['argosy_replication_fetched_bytes_total{source="far"}']
            hub.registry().image(repository, tag, [data])
            fetched = 'argosy_replication_fetched_bytes_total{source="far"}'
            wait_for(lambda: samples(edge)[fetched] >= before + MIB, "a prefetch", 30)
            time.sleep(0.3)

        for number in range(4):
            prefetch("team/ci", f"build-{number}", random.randbytes(MIB))
        prefetch("team/next", "v2", waiting)
        for _ in range(4):
            prefetch("team/web", "latest", random.randbytes(MIB))
        link.down()
        wanted = [("team/till", data) for data in (layer, image.config, *signature.layers)] + [("team/next", waiting)]
        assert [edge.registry().blob(name, sha256(data)).status for name, data in wanted] == [200] * 4


def test_an_edge_that_is_cut_off_serves_the_last_whole_image_of_a_sets_tag(name):
    with far_edge() as (hub, edge, link):
        old = {one: hub.registry().image(one, "stable") for one in ("till", "deleted", "other")}
        signer = pki.issue(Path.cwd(), "cosign")
        signatures.cosign(hub.registry(), "till", {"digest": old["till"].digest}, signer)
        admin(hub, "signature", "set", "till", "--key", signatures.public_key(signer), "--require")
        Path("images.txt").write_text("till:stable\ndeleted:stable")
        admin(hub, "imageset", "apply", "shop", "-f", "images.txt", "--region", "far", "--wait")
        admin(hub, "edge", "warm", "other:stable", "--wait")
        link.bytes_per_second = 100_000
        new = {one: hub.registry().image(one, "stable", [random.randbytes(20 * MIB)]) for one in old}
        admin(hub, "manifest", "delete", f"deleted@{old['deleted'].digest}", "--yes")
        revision = {"Argosy-Min-Revision": hub.registry().manifest("other", "stable").header("Argosy-Revision")}

        def pull(repository, headers=None):
            return edge.registry().request("GET", f"/v2/{repository}/manifests/stable", headers or {})

        wait_for(lambda: pull("other", revision).body == new["other"].body, "the new tag at the edge", 30)
        link.down()
        wait_for(lambda: pull("till").body == old["till"].body, "the earlier image", 30, 0.2)
        assert pull("till").header("Warning").startswith("110")
        assert [edge.registry().blob("till", sha256(one)).body for one in old["till"].layers] == old["till"].layers
        # The new image is not signed yet.
        assert pull("till", revision).status == 403
        assert [pull(one).body for one in ("deleted", "other")] == [new["deleted"].body, new["other"].body]
        edge.restart()
        wait_for(lambda: pull("till").body == old["till"].body, "the earlier image after a restart", 10, 0.2)
        assert edge.registry().blob("till", sha256(old["till"].config)).body == old["till"].config
        signatures.cosign(hub.registry(), "till", {"digest": new["till"].digest}, signer)
        link.bytes_per_second = 0
        link.up()
        wait_for(lambda: pull("till").body == new["till"].body, "the new image", 30, 0.2)


def test_waiting_for_a_set_outlasts_a_break_of_an_edges_link(name):
    with far_edge() as (hub, _, link):
        hub.registry().image("till", "v1")
        Path("images.txt").write_text("till:v1")
        link.down()
        words = ["imageset", "apply", "shop", "-f", "images.txt", "--region", "far"]
        admin(hub, *words)
        wait_for(lambda: "unreachable" in str(admin(hub, "imageset", "status", "shop")), "the break shows", 20, 0.2)
        link.down(2)
        assert [edge["state"] for edge in admin(hub, *words, "--wait")["edges"]] == ["ready"]


def test_an_edge_that_starts_behind_serves_its_cache():
    with far_edge() as (hub, edge, link):
        image = hub.registry().image("till", "v1")
        admin(hub, "edge", "warm", "till:v1", "--wait")
        edge.stop()
        for number in range(50):
            hub.registry().image("other", f"v{number}", annotations={"pad": random.randbytes(100_000).hex()})
        link.bytes_per_second = 30_000
        edge.start()
        (layer, *_), registry = image.layers, edge.registry()
        wait_for(lambda: registry.blob("till", sha256(layer)).body == layer, "the cached layer", 10, 0.2)
        assert samples(edge)["argosy_consensus_applied_index"] < samples(hub)["argosy_consensus_applied_index"] - 20


def test_a_set_resumes_its_layers_on_a_link_that_keeps_breaking(near, name):
    with Cluster(1) as public, thin_link() as link:
        for number in range(4):
            public.registry().image(f"app{number}", "v1", [random.randbytes(400_000) for _ in range(4)])
        near.admin("upstream", "add", name, f"http://{link.forward(public.nodes[0].host)}")
        link.bytes_per_second, link.breaks_after_bytes, link.outage_seconds = 2 * MIB, 1_500_000, 0.3
        Path("images.txt").write_text("\n".join(f"{name}/app{number}:v1" for number in range(4)))
        near.admin("imageset", "apply", name, "-f", "images.txt", "--wait")
        assert link.breaks >= 4
        assert link.carried < 1.4 * 16 * 400_000
