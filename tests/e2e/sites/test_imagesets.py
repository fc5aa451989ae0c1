"""Image sets within one cluster and at its edges."""

import json
import random
import threading
from pathlib import Path

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.logins import add_user, caller, remote
from harness.probes import admin, attempt, samples, wait_for_level
from harness.regions import regions
from harness.registry import expect, sha256
from harness.remotes import client, distribution, tap

MIB = 1 << 20


@pytest.fixture(scope="module")
def nodes():
    with Cluster(3) as cluster:
        wait_for_level(cluster.nodes[0], 5)
        yield cluster.nodes


@pytest.fixture
def node(nodes):
    """A follower, since the leader does the work."""
    return next(node for node in nodes if not samples(node)["argosy_consensus_leader"])


@pytest.fixture
def origin(node, name, tmp_path):
    """Docker's registry, known as NAME.test, and the proxy through which the cluster reaches it."""
    with distribution(tmp_path) as url, tap(url) as proxy:
        admin(node, "upstream", "add", name, proxy.url, "--namespace", f"{name}.test", "--max-size", "1kB")
        yield client(url), proxy
        attempt(node, "imageset", "remove", name)
        admin(node, "upstream", "remove", name)


def apply(node, name, images, *words):
    Path("images.txt").write_text("\r\n".join(images))
    return attempt(node, "imageset", "apply", name, "-f", "images.txt", *words)


def applied(node, name, images, *words):
    done = apply(node, name, images, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def status(node, name):
    (found,) = admin(node, "imageset", "status", name)
    return {one["image"]: (one["state"], one["digest"]) for one in found["images"]}


def stored(node, repository):
    done = attempt(node, "-o", "json", "manifest", "list", repository)
    return {one["digest"] for one in json.loads(done.stdout)} if done.returncode == 0 else set()


def test_a_set_is_fetched_whole_and_outlasts_eviction_and_its_upstream(node, name, origin):
    (registry, proxy), image = origin, f"{name}.test/org/app:v1"
    index = artifacts.index(registry, "org/app", "v1")
    signature = f"{index['digest'].replace(':', '-')}.sig"
    signed = registry.image("org/app", signature)
    other = artifacts.image(registry, "org/other", "v1")
    artifacts.chart(registry, "org/chart", "1.0.0+a")
    images = ["# the plant", image, f"oci://{name}.test/org/chart:1.0.0+a"]
    applied(node, name, images, "--platform", "linux/arm64", "--wait")
    assert status(node, name)[image] == ("ready", index["digest"])
    expect(node.registry().manifest(f"{name}/org/other", "v1"), 200)
    deleted = ["manifest", "list-deleted", f"{name}/org/other"]
    wait_for(lambda: other["digest"] in attempt(node, *deleted).stdout, "the eviction of another image", 30, 0.2)
    proxy.fail(503)
    amd, arm = node.registry().manifest("org/app", f"v1?ns={name}.test").json()["manifests"]
    assert node.registry().manifest(f"{name}/org/app", signature).body == signed.body
    for layer in node.registry().manifest(f"{name}/org/app", arm["digest"]).json()["layers"]:
        expect(node.registry().blob(f"{name}/org/app", layer["digest"]), 200)
    assert proxy.count("GET", amd["digest"]) == 0
    assert "image sets keep 4 manifests" in attempt(node, "upstream", "list").stderr

    assert apply(node, name, images, "--platform", "linux/arm64", "--wait").returncode == 1
    assert status(node, name)[image] == ("stale", index["digest"])
    assert f"the image set {name}" in str(admin(node, "health")["warnings"])
    proxy.before = None
    moved = artifacts.index(registry, "org/app", "v1")
    applied(node, name, images, "--wait")
    assert status(node, name)[image] == ("ready", moved["digest"])
    assert node.registry().manifest(f"{name}/org/app", "v1").header("Docker-Content-Digest") == moved["digest"]
    wait_for(lambda: f"the image set {name}" not in str(admin(node, "health")), "the warning ends", 10)
    wait_for(lambda: index["digest"] not in stored(node, f"{name}/org/app"), "the eviction of the old digest", 30)
    assert f"the image set {name} names images" in attempt(node, "upstream", "remove", name, "--dry-run").stderr


def test_a_download_that_hangs_does_not_block_the_next_list(node, name, origin):
    (registry, proxy), hangs, ends = origin, threading.Event(), threading.Event()
    registry.image("app", "v1")
    node.registry().image(f"own{name}", "v1")

    def hang(*_):
        hangs.set()
        ends.wait(120)

    proxy.before = hang
    try:
        applied(node, name, [f"{name}/app:v1"])
        assert hangs.wait(30)
        applied(node, name, [f"own{name}:v1"], "--wait", "--timeout", "20s")
    finally:
        ends.set()


def test_retention_leaves_what_is_deployed_and_a_delete_warns(node, name):
    images = {tag: artifacts.image(node.registry(), name, tag)["digest"] for tag in ("v1", "v2", "v3", "v4")}
    pod = {
        "spec": {"containers": [{"image": f"{node.host}/{name}:v1"}]},
        "status": {"containerStatuses": [{"imageID": f"docker.io/library/{name}@{images['v2']}"}]},
    }
    Path("pods.json").write_text(json.dumps({"items": [pod]}))
    admin(node, "imageset", "apply", name, "-f", "pods.json")
    admin(node, "retention", "add", name, "--keep-last", 1)
    done = attempt(node, "-o", "json", "retention", "run", name)
    reasons = {one["tag"]: one["reason"] for one in json.loads(done.stdout)["tags"]}
    assert reasons["v1"] == f"in the image set {name}"
    assert f"{images['v2']} stays, because it is in the image set {name}" in done.stderr
    assert stored(node, name) == {images[tag] for tag in ("v1", "v2", "v4")}

    for words in (["tag", "delete", f"{name}:v1"], ["repo", "delete", name, "--yes"]):
        done = attempt(node, *words, "--strict")
        assert (done.returncode, f"the image set {name} names" in done.stderr) == (1, True), done
    deleted = expect(node.registry().request("DELETE", f"/v2/{name}/manifests/{images['v2']}"), 202)
    assert f"the image set {name}" in deleted.header("Warning")
    assert status(node, name)[f"docker.io/library/{name}@{images['v2']}"][0] == "missing"
    admin(node, "imageset", "remove", name)
    admin(node, "retention", "run", name)
    assert stored(node, name) == {images["v4"]}


def test_a_following_rule_does_not_prune_a_set(node, name, near):
    near.registry.image(name, "v1")
    near.registry.image(name, "v2")
    admin(node, "sync", "add", name, "--from", near.cluster.nodes[0].url, "--repos", name, "--prune")
    admin(node, "sync", "run", name)
    applied(node, name, [f"{name}:v1"])
    near.admin("tag", "delete", f"{name}:v1")
    done = attempt(node, "sync", "run", name)
    assert (done.returncode, f"it is in the image set {name}" in done.stdout + done.stderr) == (0, True), done
    assert node.registry().tag_names(name) == ["v1", "v2"]
    applied(node, name, [f"{name}:v2"])
    wait_for(lambda: node.registry().tag_names(name) == ["v2"], "the spared tag goes with its reason", 30, 0.2)


def test_files_mix_and_nothing_in_them_is_dropped_unsaid(node, name):
    for tag in ("v1", "v2", "v3", "v4"):
        node.registry().image(f"{name}/app", tag)
    app = f"{name}/app"
    Path("chart.yaml").write_text(f"spec:\n  containers:\n  - image: {app}:v1\n    args: [--helper-image={app}:v2]\n")
    Path("more.txt").write_text(f"{app}:v3\n{app}:v4\n")
    words = ["imageset", "apply", name, "-f", "chart.yaml", "-f", "more.txt", "--exclude", "*:v4"]
    assert attempt(node, *words, "--strict").returncode == 1
    assert f"left out {app}:v2, which looks like an image (chart.yaml, line 4)" in attempt(node, *words).stderr
    assert list(status(node, name)) == [f"{app}:v1", f"{app}:v3"]
    Path("service.yaml").write_text("kind: Service\n")
    assert attempt(node, *words, "-f", "service.yaml").returncode == 0
    assert attempt(node, *words, "-f", "/dev/null").returncode == 2
    admin(node, *words, "--include-likely", "--strict", "--wait")
    assert list(status(node, name)) == [f"{app}:v1", f"{app}:v2", f"{app}:v3"]
    admin(node, "imageset", "remove", name)


def test_metrics_and_the_page_show_a_set_that_lacks_an_image(name):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        root = caller(add_user(node, "root", "admin"), node)
        root.image("app", "v1")
        assert apply(node, name, ["app:v1", "app:v2"], "--wait").returncode == 1
        counts = [samples(node)[f'argosy_imageset_{what}{{set="{name}"}}'] for what in ("images", "failed_images")]
        assert counts == [2, 1]
        admin(node, "route", "add", "10.9.0.0/16", "--region", "<b>")
        admin(node, "auth", "enable")
        sites, one = (expect(root.request("GET", f"/ui/sites{query}"), 200).body for query in ("", f"?set={name}"))
        assert [text in sites for text in (b"1 not ready", b"10.9.0.0/16", b"<b>")] == [True, True, False]
        assert b"app:v2" in one


def test_bad_input_changes_nothing_and_no_pod_chooses_an_upstream(node, name):
    node.registry().image(name, "v1")
    applied(node, name, [f"{name}:v1"])
    for images, problem in [([f"{name}:v2", "", "Bad Name"], "line 3"), ([], "no image"), (["items: []"], "no image")]:
        done = apply(node, name, images)
        assert (done.returncode, problem in done.stderr) == (2, True), done
    assert apply(node, name, [f"a:{number}" for number in range(10_001)]).returncode == 1
    assert list(status(node, name)) == [f"{name}:v1"]

    with tap(node.url) as listener:
        host = listener.url.removeprefix("http://")
        done = apply(node, name, [f"{host}/app:v1"], "--wait")
        assert (done.returncode, "--add-upstreams" in done.stderr) == (1, True), done
        assert not listener.seen
        node.registry().image(f"{host.replace(':', '_')}/own", "v1")
        assert "is in use" in apply(node, name, [f"{host}/app:v1"], "--add-upstreams").stderr
    admin(node, "imageset", "remove", name)


def test_a_set_is_a_document(node, name):
    node.registry().image(name, "v1")
    applied(node, name, [f"{name}:v1"], "--platform", "linux/amd64")
    Path("sets.toml").write_text(attempt(node, "get", "imageset").stdout)
    admin(node, "imageset", "remove", name)
    assert attempt(node, "diff", "-f", "sets.toml").returncode == 1
    admin(node, "apply", "-f", "sets.toml")
    assert status(node, name)[f"{name}:v1"][0] == "ready"


def test_an_owners_set_reaches_only_the_owners_pattern(name):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        registry = caller(add_user(node, "root", "admin"), node)
        add_user(node, "ann", "owner", "shop/*")
        admin(node, "auth", "enable")
        token = admin(node, "token", "create", "ann")["token"]
        for repository in ("shop/app", "bank/app"):
            registry.image(repository, "v1")
            registry.image(repository, "v2")
        Path("images.txt").write_text("shop/app:v1\nbank/app:v1\n")

        def ann(*words):
            return remote(node.url, token, *words)

        for words in (["live"], ["shop.live", "--region", "far"], ["shop.live", "--add-upstreams"]):
            assert ann("imageset", "apply", "-f", "images.txt", *words).returncode == 1, words
        done = ann("-o", "json", "imageset", "apply", "shop.live", "-f", "images.txt", "--wait")
        assert done.returncode == 0, done.stderr
        outside, own = json.loads(done.stdout)["images"]
        assert (outside["state"], outside["digest"], own["state"]) == ("outside", "", "ready")
        assert ann("retention", "add", "shop/*", "--keep-last", 1).returncode == 0
        admin(node, "retention", "add", "bank/*", "--keep-last", 1)
        admin(node, "retention", "run")
        assert [registry.tag_names(one) for one in ("shop/app", "bank/app")] == [["v1", "v2"], ["v2"]]
        admin(node, "retention", "add", "*", "--keep-last", 1)
        admin(node, "retention", "run")
        assert (registry.tag_names("shop/app"), len(stored(node, "shop/app"))) == (["v1", "v2"], 2)


def test_edges_hold_a_set_through_pressure_a_restart_and_an_outage(name):
    with regions(["hub"], ["far", "far"], '[storage]\ncache_max_bytes = "4MiB"\n') as cluster:
        hub, edge, other = cluster.nodes
        layer = random.randbytes(MIB)
        image = hub.registry().image(name, "v1", [layer])
        subject = {"mediaType": image.media_type, "digest": image.digest, "size": len(image.body)}
        signature = hub.registry().image(name, None, subject=subject)
        assert "2 of 2 edges" in applied(hub, name, [f"{name}:v1"], "--region", "far", "--wait").stdout
        other.stop()
        edge.restart()
        edge.wait_ready()
        for number in range(5):
            build = random.randbytes(MIB)
            hub.registry().image("builds", f"v{number}", [build])
            assert edge.registry().blob("builds", sha256(build)).body == build
        assert samples(edge)["argosy_cache_evictions"] > 0

        cached = samples(edge)["argosy_cache_blobs"] + samples(edge)["argosy_cache_evictions"]
        moved = hub.registry().image(name, "v1", [b"moved"])
        assert f"its tag now points to {moved.digest}" in attempt(hub, "imageset", "status", name).stdout
        counts = ("argosy_cache_blobs", "argosy_cache_evictions")
        wait_for(lambda: sum(map(samples(edge).get, counts)) >= cached + 2, "the moved tag at the edge", 60, 0.2)
        done = apply(hub, "typo", [f"{name}:v1"], "--region", "fra", "--wait")
        assert (done.returncode, "no edge in fra" in done.stderr) == (1, True), done
        assert "the region fra, which has no edge" in attempt(hub, "health").stdout
        admin(hub, "imageset", "remove", "typo")
        assert "which has no edge" not in str(json.loads(attempt(hub, "--output=json", "health").stdout))

        hub.registry().image("large", "v1", [random.randbytes(3 * MIB)])
        Path("images.txt").write_text("large:v1")
        admin(hub, "imageset", "apply", "large", "-f", "images.txt", "--region", "far")
        wait_for(lambda: f"does not fit node {edge.id}" in attempt(hub, "health").stdout, "a finding", 30, 0.2)
        cluster.network.cut(edge)
        for data in (layer, image.config, *signature.layers, b"moved"):
            assert edge.registry().blob(name, sha256(data)).body == data
        # The edge cannot withdraw its report, which is about the former list.
        applied(hub, "large", [f"{name}:v1"], "--region", "far")
        wait_for(lambda: "does not fit" not in attempt(hub, "health").stdout, "no finding", 30, 0.2)
        cluster.network.heal()
        wait_for(lambda: "1 of 2 edges" in attempt(hub, "imageset", "status", name).stdout, "the count", 40, 0.5)
