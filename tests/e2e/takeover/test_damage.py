"""Damaged objects are no outage, and a restore says what is not there."""

import json
import random
import shutil

import pytest

from harness.cluster import Cluster, wait_for
from harness.governance import digest_of, refused
from harness.probes import admin, attempt, samples
from harness.registry import expect, sha256
from harness.remotes import BUCKET, KEY, SECRET, object_store, tap

UNCACHED = "heartbeat_ms = 500\n[storage]\ncache_max_bytes = 0\n"
OWNER = "argosy/owner"
on_minio = pytest.mark.parametrize("store", [pytest.param("minio", marks=pytest.mark.full)], indirect=True)


def says(node, text):
    wait_for(lambda: text in attempt(node, "health").stdout, text, 30)


def key_of(store, data):
    (key,) = store.names(f"argosy/blobs/{sha256(data).replace(':', '/')}")
    return key


def rot(directory, key):
    """Flips a bit near the end of the object, on MinIO's disk."""
    home = directory / "minio" / BUCKET / key
    file = next(home.glob("*/part.1"), home / "xl.meta")
    data = bytearray(file.read_bytes())
    data[-9] ^= 1
    file.write_bytes(data)


def wipe(node):
    shutil.rmtree(node.directory / "data")


def use(monkeypatch, url):
    given = {"ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET, "REGION": "us-east-1", "ENDPOINT_URL": url}
    for name, value in given.items():
        monkeypatch.setenv(f"AWS_{name}", value)


def test_a_restore_passes_a_corrupt_checkpoint_and_names_the_images_that_lack_blobs(store):
    with Cluster(1, store.settings() + UNCACHED) as cluster:
        (node,), layer = cluster.nodes, random.randbytes(1000)
        whole = node.registry().image("app", "whole")
        wait_for(
            lambda: len(store.names("argosy/metadata/")) > 1 and admin(node, "bucket", "status")["scrub"], "a log", 30
        )
        admin(node, "scrub", "start")
        wait_for(lambda: admin(node, "bucket", "status")["scrub"]["is_requested"], "two new checkpoints", 30)
        node.registry().image("app", "broken", [layer])
        assert samples(node)['argosy_bucket_transferred_bytes_total{direction="sent"}'] > len(layer)
        node.stop()
        head = json.loads(store.api.get_object(Bucket=BUCKET, Key=OWNER)["Body"].read().splitlines()[1])
        store.api.put_object(Bucket=BUCKET, Key=head["journal"]["checkpoint"], Body=b"junk")
        store.api.delete_object(Bucket=BUCKET, Key=key_of(store, layer))
    with Cluster(1, store.settings() + UNCACHED, members=False, start=False) as cluster:
        (node,) = cluster.nodes
        node.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true"}
        node.start()
        node.wait_answers()
        done = attempt(node, "bucket", "restore")
        assert (done.returncode, "LOST" in done.stdout) == (1, False)
        assert "image app:broken needs lost blobs" in done.stdout
        assert "app:whole" not in done.stdout
        node.wait_ready()
        assert digest_of(node.registry(), "app", "whole") == whole.digest

        store.api.put_object(Bucket=BUCKET, Key=OWNER, Body=b"id\n{")
        says(node, "bucket claim")
        assert "app:broken" in refused(node, "bucket", "claim", "--yes")
        node.registry().image("app", "broken", [layer])
        says(node, "the cluster is healthy")


@on_minio
def test_rot_holds_up_no_scrub_push_or_restore(store, tmp_path):
    with Cluster(1, store.settings() + UNCACHED) as cluster:
        (node,), layers = cluster.nodes, [random.randbytes(size) for size in (1000, 400_000, 5 << 20)]
        for number, layer in enumerate(layers):
            node.registry().image("app", f"v{number}", [layer])
            rot(tmp_path, key_of(store, layer))
        admin(node, "scrub", "start")
        wait_for(lambda: admin(node, "status")["lost_blobs"] == 3, "the scrub finds all three", 30)
        received = 'argosy_bucket_transferred_bytes_total{direction="received"}'
        before, tries = samples(node)[received], node.log.read_text().count("failed to read an object")
        wait_for(lambda: node.log.read_text().count("failed to read an object") >= tries + 3, "another try", 60)
        assert samples(node)[received] - before < 1 << 20
        for number, layer in enumerate(layers):
            expect(node.registry().blob("app", sha256(layer), "HEAD"), 404)
            node.registry().image("app", f"v{number}", [layer])
        says(node, "the cluster is healthy")

        node.stop()
        rot(tmp_path, [key for key in store.names("argosy/metadata/") if "/log-" in key][-1])
        cluster.start()
        last = node.registry().image("app", "last")
        node.stop()
        wipe(node)
        cluster.start()
        assert digest_of(node.registry(), "app", "last") == last.digest

        node.stop()
        rot(tmp_path, OWNER)
        node.start()
        says(node, "argosy/owner is unreadable")
        admin(node, "bucket", "claim", "--yes")
        node.registry().image("app", "claimed")


@on_minio
def test_a_backup_is_restored_past_a_rotten_blob(store, tmp_path, monkeypatch):
    use(monkeypatch, store.url)
    url, layer = f"s3://{BUCKET}/b", random.randbytes(400_000)
    with Cluster(1) as old, Cluster(1, members=False, start=False) as new:
        old.registry().image("app", "v1", [layer])
        admin(old.nodes[0], "backup", "create", "--to", url)
        rot(tmp_path, next(key for key in store.names() if key.endswith(sha256(layer)[7:])))
        (node,) = new.nodes
        node.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true"}
        node.start()
        node.wait_answers()
        assert "is unreadable" in refused(node, "backup", "restore", "latest", "--from", url)
        assert len(admin(node, "backup", "restore", "latest", "--from", url, "--allow-missing")["missing"]) == 1


@on_minio
def test_a_deleted_backup_leaves_the_list_of_a_versioned_bucket(store, monkeypatch):
    use(monkeypatch, store.url)
    store.api.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    with Cluster(1) as cluster:
        (node,), url = cluster.nodes, f"s3://{BUCKET}/b"
        admin(node, "backup", "delete", admin(node, "backup", "create", "--to", url)["id"], "--from", url)
        assert admin(node, "backup", "list", "--from", url) == []
        assert "no complete backup" in refused(node, "backup", "verify", "--from", url)


@pytest.mark.full
def test_versioning_and_a_rollback_show_in_health(store):
    store.api.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    with Cluster(1, store.settings() + "heartbeat_ms = 200\n[gc]\nwalk_interval_ms = 500\n") as cluster:
        (node,), layer = cluster.nodes, random.randbytes(400_000)
        says(node, "versioning")
        old = store.api.get_object(Bucket=BUCKET, Key=OWNER)["Body"].read()
        node.registry().image("app", "v1", [layer])

        def versions():
            return store.api.list_object_versions(Bucket=BUCKET, Prefix=OWNER)["Versions"]

        def has_expired():
            for one in versions()[1:]:
                store.api.delete_object(Bucket=BUCKET, Key=OWNER, VersionId=one["VersionId"])
            return "versioning" not in attempt(node, "health").stdout

        count = len(versions())
        wait_for(lambda: len(versions()) > count + 2, "more heartbeats", 30)
        node.stop()
        store.api.put_object(Bucket=BUCKET, Key=OWNER, Body=old)
        store.api.delete_object(Bucket=BUCKET, Key=key_of(store, layer))
        cluster.start()
        says(node, "back in time")
        wait_for(lambda: len(store.names("argosy/blobs/sha256/")) == 2, "the layer is written again", 30)
        wait_for(has_expired, "the warning ends", 30)


@pytest.mark.full
def test_the_bucket_and_the_backups_each_go_to_their_own_server(tmp_path, monkeypatch):
    (tmp_path / "far").mkdir()
    with (
        object_store(tmp_path, "moto") as own,
        object_store(tmp_path / "far", "moto") as far,
        tap(own.url) as third,
        Cluster(1, own.settings(), start=False) as cluster,
    ):
        (node,) = cluster.nodes
        node.environment = {"AWS_ENDPOINT_URL_S3": third.url, "AWS_SESSION_TOKEN": "other"}
        cluster.start()
        node.registry().image("app", "v1")
        use(monkeypatch, far.url)
        admin(node, "backup", "schedule", "set", "--to", f"s3://{BUCKET}/b", "--store-credentials")
        assert (bool(far.names("b/")), own.names("b/"), third.seen) == (True, [], [])
