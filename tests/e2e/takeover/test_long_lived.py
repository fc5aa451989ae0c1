"""A store that has been in use for years: it is over its quota, or a lifecycle rule has archived its objects."""

import random

import pytest

from harness.cluster import Cluster, wait_for
from harness.probes import admin, attempt, samples
from harness.registry import expect, sha256
from harness.remotes import BUCKET, tap

UNCACHED = "heartbeat_ms = 500\n[storage]\ncache_max_bytes = 0\n"
GARAGE_QUOTA = ("AccessDenied", "Forbidden: Bucket size quota is reached, maximum total size of objects")


def refusing(method, part, code, message=""):
    def refuse(exchange):
        if exchange.method == method and part in exchange.path:
            exchange.body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
            exchange.status, exchange.headers = 403, {"Content-Length": str(len(exchange.body))}

    return refuse


def has_object(store, data):
    return bool(store.names(f"argosy/blobs/{sha256(data).replace(':', '/')}"))


def wait_for_bucket(node):
    wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)


@pytest.mark.full
def test_a_bucket_over_its_quota_gives_up_only_what_its_journal_does_not_need(store):
    with tap(store.url) as link, Cluster(1, store.settings(link.url) + UNCACHED) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for_bucket(node)
        recorded, unrecorded, kept = images = [registry.image("app", tag) for tag in "abc"]
        expect(registry.manifest("app", recorded.digest, "DELETE"), 202)
        link.before = refusing("PUT", "", *GARAGE_QUOTA)
        # The cluster applies this delete, but cannot save it in the bucket.
        expect(registry.manifest("app", unrecorded.digest, "DELETE"), 503)
        done = attempt(node, "gc", "run", "--now", "--yes")
        assert (done.returncode, "Raise the bucket's quota" in done.stderr) == (1, True), done.stderr
        assert "by hand" not in done.stderr
        assert [has_object(store, image.layers[0]) for image in images] == [False, True, True]

        link.before = None
        wait_for(lambda: attempt(node, "gc", "run", "--now", "--yes").returncode == 0, "the bucket works again", 60, 1)
        assert [has_object(store, image.layers[0]) for image in images] == [False, False, True]
        registry.holds("app", sha256(kept.layers[0]), kept.layers[0])


@pytest.mark.full
def test_a_bucket_over_its_quota_without_a_journal_is_left_alone(store):
    with tap(store.url) as link, Cluster(1, store.settings(link.url) + "metadata = false\n" + UNCACHED) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for_bucket(node)
        image = registry.image("app", "v1")
        link.before = refusing("PUT", "", *GARAGE_QUOTA)
        expect(registry.manifest("app", image.digest, "DELETE"), 202)
        assert "Raise the bucket's quota" in attempt(node, "gc", "run", "--now", "--yes").stderr
        assert has_object(store, image.layers[0])


@pytest.mark.full
@pytest.mark.parametrize("deletes_until_room", [2 * 3, 1000])
def test_backups_are_deleted_from_a_store_over_its_quota(store, monkeypatch, deletes_until_room):
    with tap(store.url) as link, Cluster(1) as cluster:
        for name, value in store.reach(link.url).items():
            monkeypatch.setenv(name, value)
        node, registry, url = cluster.nodes[0], cluster.registry(), f"s3://{BUCKET}/b"
        old, kept = registry.image("app", "old", 20), registry.image("app", "kept")
        admin(node, "backup", "create", "--to", url)
        expect(registry.manifest("app", old.digest, "DELETE"), 202)
        admin(node, "gc", "run", "--now", "--yes")
        admin(node, "backup", "create", "--to", url)
        refuse, count = refusing("PUT", "", *GARAGE_QUOTA), len(store.names("b/blobs/"))
        link.before = lambda one: count - len(store.names("b/blobs/")) >= deletes_until_room or refuse(one)
        assert admin(node, "backup", "delete", "--keep=1", "--from", url)["blobs"] == 21
        assert sorted(store.contents("b/blobs/")) == sorted([kept.config, *kept.layers])
        admin(node, "backup", "verify", "latest", "--from", url)

        link.before = refuse
        done = attempt(node, "backup", "delete", "--keep=1", "--from", url)
        assert (done.returncode, "raise its quota" in done.stderr) == (1, True), done.stderr


@pytest.mark.full
def test_fill_finds_and_replaces_archived_objects_without_a_scrub(store, tmp_path):
    with tap(store.url) as link, Cluster(1, store.settings(link.url) + UNCACHED) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for_bucket(node)
        image = registry.image("app", "v1", 10)
        admin(node, "backup", "create", "--to", tmp_path / "backups")
        archived = [refusing("GET", key, "InvalidObjectState") for key in store.names("argosy/blobs/sha256/")]
        link.before = lambda exchange: [refuse(exchange) for refuse in archived]
        (tmp_path / "empty").mkdir()
        assert "remain lost" in attempt(node, "backup", "fill", "--from", tmp_path / "empty").stderr
        admin(node, "backup", "fill", "--from", tmp_path / "backups")
        assert len(store.names("argosy/blobs/sha256/")) == 2 * len(archived)
        for layer in image.layers:
            registry.holds("app", sha256(layer), layer)


@pytest.mark.full
def test_a_move_to_the_bucket_passes_a_rotten_copy(store):
    with Cluster(3) as cluster:
        layers = [random.randbytes(300_000) for _ in cluster.nodes]
        cluster.registry().image("app", "v1", layers)
        wait_for(lambda: samples(cluster.nodes[0])["argosy_heal_missing_copies"] == 0, "all copies exist", 30)
        for node, layer in zip(cluster.nodes, layers, strict=True):
            node.stop()
            (file,) = (node.directory / "data/blobs/sha256").glob(f"*/{sha256(layer)[7:]}")
            file.write_bytes(layer[:1000] + bytes([layer[1000] ^ 1]) + layer[1001:])
            config = node.directory / "config.toml"
            config.write_text(f"{config.read_text()}\n{store.settings()}")
            node.start()
            node.wait_ready()
        wait_for(lambda: all(has_object(store, layer) for layer in layers), "every blob has moved", 60)
        assert set(layers) <= set(store.contents("argosy/blobs/"))


@pytest.mark.full
def test_fill_replaces_a_corrupt_last_copy_that_another_node_holds(tmp_path):
    with Cluster(3) as cluster:
        layer = random.randbytes(300_000)
        cluster.registry().image("app", "v1", [layer])
        wait_for(lambda: samples(cluster.nodes[0])["argosy_heal_missing_copies"] == 0, "all copies exist", 30)
        admin(cluster.nodes[0], "backup", "create", "--to", tmp_path / "backups")
        files = {}
        for node in cluster.nodes:
            (files[node],) = (node.directory / "data/blobs/sha256").glob(f"*/{sha256(layer)[7:]}")
            files[node].write_bytes(bytes(len(layer)))
        admin(cluster.nodes[0], "scrub", "start")
        wait_for(lambda: sum(file.exists() for file in files.values()) == 1, "only the last copy is kept", 60)
        other = next(node for node, file in files.items() if not file.exists())
        wait_for(lambda: "needs damaged blobs" in attempt(other, "health").stdout, "health names the damage", 30)
        assert admin(other, "backup", "fill", "--from", tmp_path / "backups")["restored_blobs"] == 1
        cluster.registry().holds("app", sha256(layer), layer)
        wait_for(lambda: "damaged blobs" not in str(admin(other, "health")), "the finding ends", 10)


@pytest.mark.full
def test_a_cluster_changes_to_another_bucket_by_way_of_its_disks(store):
    with Cluster(3, store.settings() + "heartbeat_ms = 500\n") as cluster:
        first = cluster.nodes[0]
        wait_for_bucket(first)
        (layer,) = cluster.registry().image("app", "v1", 1).layers
        heartbeats = set()
        wait_for(lambda: heartbeats.update(store.contents("argosy/owner")) or len(heartbeats) > 5, "heartbeats", 30)
        admin(first, "bucket", "leave")
        for node in cluster.nodes:
            node.stop()
            config = node.directory / "config.toml"
            config.write_text(config.read_text().replace(f"s3://{BUCKET}", f"s3://{BUCKET}/new"))
            node.start()
            node.wait_ready()
        admin(first, "bucket", "leave", "--cancel")
        wait_for(lambda: store.names(f"new/argosy/blobs/sha256/{sha256(layer)[7:]}"), "the blob has moved", 60)
        admin(first, "health", "--wait", "1m")
        assert admin(first, "health")["warnings"] == []
        for node in cluster.nodes:
            node.registry().image("app", f"v{node.id}")
            assert "is a copy of the cluster's bucket" not in node.log.read_text()
