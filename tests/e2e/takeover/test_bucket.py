"""Blobs in object storage."""

import random
import threading
from urllib.request import urlopen

import pytest

from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, attempt
from harness.registry import expect, sha256
from harness.remotes import BUCKET, tap
from harness.shell import run

QUICK = """\
[raft]
tick_ms = 100
[repair]
interval_ms = 200
trim_delay_ms = 0
[gc]
interval_ms = 200
quarantine_ms = 0
verify_interval_ms = 100
walk_interval_ms = 1000
"""
UNCACHED = "[storage]\ncache_max_bytes = 0\ntrash_ttl_ms = 0\n"


def objects(store, digest):
    return [key for key in store.names() if digest.removeprefix("sha256:") in key]


@pytest.mark.full
def test_a_cluster_moves_to_a_bucket_while_it_serves(store, tmp_path):
    with Cluster(settings=QUICK) as cluster, tap(store.url) as link:
        first, second, third = cluster.nodes
        blobs = [random.randbytes(size) for size in (0, 100, 700_000, 9 << 20)]
        for data in blobs:
            cluster.registry().push_blob("app", data)
        for node, more in zip(cluster.nodes, ("", "redirect = true\n" + UNCACHED, UNCACHED), strict=True):
            assert not admin(first, "bucket", "status")["is_in_use"]
            (node.directory / "config.toml").write_text(
                cluster.configuration(node, QUICK + store.settings(link.url, "a/b") + more)
            )
            node.restart()
            cluster.wait_ready()
        wait_for(lambda: admin(first, "bucket", "status")["blobs"] == 4, "the blobs are in the bucket", 60)
        wait_for(lambda: not list(third.directory.glob("data/blobs/sha256/*/*")), "the disk copies go", 60)
        assert len(store.names("a/b/argosy/blobs/")) == 4
        blobs.append(random.randbytes(17 << 20))
        third.registry().push_blob("app", blobs[-1])
        for data in blobs:
            first.registry().holds("app", sha256(data), data)
            third.registry().holds("app", sha256(data), data)
        with urlopen(expect(second.registry().blob("app", sha256(blobs[2])), 307).header("Location")) as response:
            assert response.read() == blobs[2]
        expect(second.registry().blob("other", sha256(blobs[2])), 404)
        for command in (["check"], ["health"], ["backup", "create", "--to", tmp_path / "backup"]):
            admin(third, *command)
        assert len(list((tmp_path / "backup").glob("**/blobs/sha256/**/" + "?" * 64))) == len(blobs)

        unread = first.registry().push_blob("app")
        link.fail(500)
        registry, data = first.registry(), b"new"
        expect(registry.finish(registry.start("app"), sha256(data), data), 503)
        registry.holds("app", sha256(blobs[2]), blobs[2])
        # A download is shared with later readers for some seconds.
        expect(third.registry().blob("app", unread), 503)
        link.before = None
        registry.push_blob("app", data)
        for node in cluster.nodes:
            node.stop()
        run(binary(), "fsck", "--data", *(node.directory / "data" for node in cluster.nodes))

        # The only survivor takes the bucket over, and has lost nothing.
        owner = store.api.get_object(Bucket=BUCKET, Key="a/b/argosy/owner")["Body"].read()
        cluster.members = False
        config = third.directory / "config.toml"
        config.write_text(cluster.configuration(third, store.settings(prefix="a/b")))
        run(binary(), "recover", "--config", config, "--without", "1,2")
        third.start()
        third.wait_ready()
        wait_for(lambda: third.registry().push_blob("app"), "a push after recovery", 30)
        third.registry().holds("app", sha256(blobs[3]), blobs[3])
        assert store.api.get_object(Bucket=BUCKET, Key="a/b/argosy/owner")["Body"].read()[:32] != owner[:32]


def test_garbage_goes_and_a_late_delete_harms_nothing(store):
    with tap(store.url) as link, Cluster(1, QUICK + store.settings(link.url) + UNCACHED) as cluster:
        node, registry, data = cluster.nodes[0], cluster.registry(), random.randbytes(300_000)
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        digest, late = registry.push_blob("app", data), threading.Event()
        (old,) = objects(store, digest)

        def is_delete(exchange):
            return exchange.method == "DELETE" or "?delete" in exchange.path

        link.before = lambda exchange: is_delete(exchange) and late.wait(120)
        expect(registry.blob("app", digest, "DELETE"), 202)
        wait_for(lambda: any(map(is_delete, link.seen)), "the delete is under way", 30)
        registry.push_blob("app", data)
        late.set()
        wait_for(lambda: old not in objects(store, digest), "the old object is deleted", 30)
        assert store.api.get_object(Bucket=BUCKET, Key=objects(store, digest)[0])["Body"].read() == data

        # A corrupt or missing object is never served whole, and a push replaces it.
        (key,) = objects(store, digest)
        store.api.put_object(Bucket=BUCKET, Key=key, Body=data[::-1])
        assert run("curl", "--fail", f"{node.url}/v2/app/blobs/{digest}", check=False).returncode != 0
        expect(registry.blob("app", digest, "HEAD"), 404)
        registry.push_blob("app", data)
        registry.holds("app", digest, data)
        expect(registry.blob("app", digest, "HEAD"), 200)

        link.fail(500, lambda exchange: "partNumber=2" in exchange.path)
        large = random.randbytes(9 << 20)
        expect(registry.request("POST", f"/v2/app/blobs/uploads/?digest={sha256(large)}", body=large), 503)
        # Streamed, and then once more from the disk.
        assert link.count("POST", "?uploads") == 2
        wait_for(
            lambda: not store.api.list_multipart_uploads(Bucket=BUCKET).get("Uploads"), "the upload is aborted", 30
        )

        with Cluster(1, store.settings(), start=False) as other:
            other.nodes[0].start()
            wait_for(lambda: b"another cluster" in other.registry().request("GET", "/v2/").body, "a refusal", 30)
            assert "another cluster" in attempt(other.nodes[0], "health").stdout


@pytest.mark.parametrize("store", ["moto"], indirect=True)
def test_a_rule_with_regions_keeps_blobs_out_of_the_bucket(store):
    with Cluster(1, QUICK + store.settings() + "[storage]\ntrash_ttl_ms = 0\n", start=False) as cluster:
        node, registry = cluster.nodes[0], cluster.nodes[0].registry()
        node.environment = {"ARGOSY__NODE__REGION": "eu"}
        cluster.start()
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        before, after = random.randbytes(300_000), random.randbytes(300_000)
        registry.push_blob("eu/app", before)
        assert objects(store, sha256(before))
        (node.directory / "rules.toml").write_text('[[rule]]\nrepositories = "eu/*"\nregions = ["eu"]\n')
        admin(node, "placement", "set", node.directory / "rules.toml")
        assert not objects(store, registry.push_blob("eu/app", after))
        wait_for(lambda: not objects(store, sha256(before)), "the blob is taken back", 60)
        registry.holds("eu/app", sha256(before), before)


@pytest.mark.parametrize("store", ["moto"], indirect=True)
def test_a_node_that_lost_its_bucket_settings_says_so(store):
    with Cluster(1, store.settings()) as cluster:
        node = cluster.nodes[0]
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        node.stop()
        (node.directory / "config.toml").write_text(cluster.configuration(node, ""))
        node.start()
        wait_for(lambda: b"no [bucket]" in node.registry().request("GET", "/readyz").body, "a refusal", 30)


def test_parts_go_to_the_bucket_before_the_digest_is_known(store):
    with tap(store.url) as link, Cluster(1, QUICK + store.settings(link.url) + UNCACHED) as cluster:
        node, registry, data = cluster.nodes[0], cluster.registry(), random.randbytes(41 << 20)
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        upload = expect(registry.request("PATCH", registry.start("app"), body=data), 202).header("Location")
        assert link.count("PUT", "partNumber=") >= 2
        expect(registry.finish(upload, sha256(data)), 201)
        assert link.count("PUT", "partNumber=") == 6
        walks = link.count("GET", "argosy%2Fblobs")
        wait_for(lambda: link.count("GET", "argosy%2Fblobs") > walks + 1, "a walk", 30)
        registry.holds("app", sha256(data), data)
        expect(registry.blob("app", sha256(data), "DELETE"), 202)
        wait_for(lambda: not store.names("argosy/blobs/sha256/"), "the object is deleted", 30)


def test_damaged_objects_count_as_lost_until_they_are_supplied(store, tmp_path):
    with Cluster(1, store.settings() + UNCACHED) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        layers = corrupt, missing, returned = [random.randbytes(300_000) for _ in range(3)]
        registry.image("app", "v1", layers)
        keys = {data: objects(store, sha256(data))[0] for data in layers}
        admin(node, "backup", "create", "--to", tmp_path / "backup")
        store.api.put_object(Bucket=BUCKET, Key=keys[corrupt], Body=corrupt[::-1])
        store.api.delete_object(Bucket=BUCKET, Key=keys[returned])
        admin(node, "scrub", "start")
        wait_for(lambda: admin(node, "status")["lost_blobs"] == 2, "the scrub finds both", 30)
        assert "image app:v1 needs lost blobs" in attempt(node, "health").stdout
        expect(registry.blob("app", sha256(corrupt), "HEAD"), 404)
        store.api.put_object(Bucket=BUCKET, Key=keys[returned], Body=returned)
        store.api.delete_object(Bucket=BUCKET, Key=keys[missing])
        assert admin(node, "backup", "fill", "--from", tmp_path / "backup")["restored_blobs"] == 2
        assert admin(node, "health")["healthy"]
        assert set(layers) <= set(store.contents("argosy/blobs/"))


def test_a_cluster_leaves_its_bucket(store, stable_leader):
    with Cluster(settings=QUICK + store.settings()) as cluster:
        node, layers = cluster.nodes[0], [random.randbytes(size) for size in (10, 700_000, 9 << 20)]
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        node.registry().image("app", "v1", layers)
        assert not admin(node, "bucket", "leave")["is_in_use"]
        assert not store.names("argosy/metadata/")
        assert [one["blobs"] for one in admin(node, "status")["nodes"]] == [4, 4, 4]
        (node.directory / "config.toml").write_text(cluster.configuration(node, QUICK))
        node.restart()
        cluster.wait_ready()
        for data in layers:
            node.registry().holds("app", sha256(data), data)
        assert not objects(store, cluster.nodes[1].registry().push_blob("app"))
        (node.directory / "config.toml").write_text(cluster.configuration(node, QUICK + store.settings(prefix="new")))
        node.restart()
        wait_for(lambda: "leave --cancel" in attempt(node, "health").stdout, "the unused bucket is named", 30)
        admin(node, "check")
