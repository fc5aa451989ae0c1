"""The bucket alone restores the registry, and belongs to one history."""

import shutil

import pytest

from harness.cluster import Cluster, binary, wait_for
from harness.governance import digest_of, refused
from harness.probes import admin, attempt, readyz
from harness.registry import expect, sha256
from harness.remotes import BUCKET, tap
from harness.shell import run

BEAT = "heartbeat_ms = 1000\n"
EAGER = "[gc]\nwalk_interval_ms = 1000\n[storage]\ntrash_ttl_ms = 0\ncache_max_bytes = 0\n"


def says(node, text):
    wait_for(lambda: text in attempt(node, "health").stdout, text, 30)


def has(node, images):
    for tag, image in images.items():
        assert digest_of(node.registry(), "app", tag) == image.digest
        node.registry().holds("app", sha256(image.config), image.config)


def owner(store):
    return store.api.get_object(Bucket=BUCKET, Key="argosy/owner")["Body"].read()


def copy_back(saved, data):
    """As a volume snapshot would, it keeps the directories' inodes."""
    for path in data.rglob("*"):
        if path.is_file() and not (saved / path.relative_to(data)).exists():
            path.unlink()
    shutil.copytree(saved, data, dirs_exist_ok=True)


@pytest.mark.parametrize("conditional", [True, False])
def test_an_empty_node_takes_over_once_the_owner_has_stopped(store, conditional):
    with tap(store.url) as link:
        link.refuses_conditions = not conditional
        settings = store.settings(link.url) + BEAT
        with Cluster(1, settings) as old, Cluster(1, settings, start=False) as new:
            (first,), (second,) = old.nodes, new.nodes
            images = {"v1": first.registry().image("app", "v1")}
            second.start()
            says(second, "must stop first")
            # Only writes: after a failed read, the node would save the push in a new checkpoint.
            link.fail(500, lambda exchange: exchange.method == "PUT" and "/log-" in exchange.path)
            expect(first.registry().put_manifest("app", "unsaved", images["v1"].body), 503)
            link.before = None
            images["v2"] = first.registry().image("app", "v2")
            first.kill()
            second.wait_ready()
            images["v3"] = second.registry().image("app", "v3")
            first.start()
            says(first, "another cluster")
            wait_for(lambda: (readyz(first), readyz(first, "?for=pull")) == (503, 200), "it serves only pulls", 10)
            expect(first.registry().put_manifest("app", "fenced", images["v1"].body), 503)

            second.stop()
            assert b'"is_released":true' in owner(store)
            shutil.rmtree(second.directory / "data")
            second.start()
            second.wait_ready()
            has(second, images)
            admin(second, "check")
            says(second, "the cluster is healthy")


@pytest.mark.full
def test_an_older_disk_is_fenced_until_it_is_claimed(store, tmp_path):
    with Cluster(1, store.settings() + BEAT + EAGER) as cluster:
        (node,), registry = cluster.nodes, cluster.registry()
        images = {"v1": registry.image("app", "v1")}
        node.stop()
        shutil.copytree(node.directory / "data", tmp_path / "saved")
        cluster.start()
        node.registry().image("app", "later")
        node.stop()
        before = store.names()
        copy_back(tmp_path / "saved", node.directory / "data")
        node.start()
        says(node, "job bucket-sweep")
        says(node, "this node is fenced")
        assert (readyz(node), readyz(node, "?for=pull")) == (503, 200)
        assert admin(node, "bucket", "status")["is_fenced"]
        registry = node.registry()
        expect(registry.finish(registry.start("app"), sha256(b"x"), b"x"), 503)
        has(node, images)
        assert store.names() == before

        admin(node, "bucket", "claim", "--yes")
        node.wait_ready()
        images["v2"] = registry.image("app", "v2")
        node.stop()
        shutil.rmtree(node.directory / "data")
        cluster.start()
        has(node, images)
        assert digest_of(node.registry(), "app", "later") is None


@pytest.mark.full
def test_a_larger_cluster_is_restored_by_a_command(store, stable_leader):
    with Cluster(3, store.settings() + BEAT) as old, Cluster(1, store.settings() + BEAT, start=False) as new:
        first, _, third = old.nodes
        wait_for(lambda: b"state-" in owner(store), "a checkpoint", 30)
        admin(first, "leader", "transfer")
        images = {"v1": first.registry().image("app", "v1")}

        def saved():
            return any(images["v1"].body in content for content in store.contents("argosy/metadata/"))

        wait_for(saved, "the push is in the journal", 30)
        (node,) = new.nodes
        node.start()
        says(node, "clusterctl bucket restore")
        assert "must stop first" in refused(node, "bucket", "restore")

        # Nor does a recovered copy of one node take the bucket from the others.
        third.stop()
        old.members, config = False, third.directory / "config.toml"
        config.write_text(old.configuration(third, store.settings() + BEAT))
        assert "no recorded copy" not in run(binary(), "recover", "--config", config, "--without", "1,2")
        third.start()
        says(third, "holds the blobs of another cluster")
        for one in old.nodes[:2]:
            one.kill()
        assert admin(node, "bucket", "restore")["lost_blobs"] == 0
        node.wait_ready()
        has(node, images)
        admin(node, "check")
        # The recovered copy would fence whichever of the two starts first, before the bucket could.
        third.stop()
        for one in old.nodes[:2]:
            one.start()
        says(first, "job bucket is failing on node 1: the bucket holds")
        expect(first.registry().put_manifest("app", "superseded", images["v1"].body), 503)


@pytest.mark.full
def test_a_damaged_log_is_restored_only_on_request(store):
    with Cluster(1, store.settings()) as cluster:
        (node,), registry = cluster.nodes, cluster.registry()
        images = {"v1": registry.image("app", "v1")}
        intact = store.names("argosy/metadata/")
        registry.image("app", "v2")
        node.stop()
        for key in set(store.names("argosy/metadata/")) - set(intact):
            store.api.put_object(Bucket=BUCKET, Key=key, Body=b"junk")
        shutil.rmtree(node.directory / "data")
        node.start()
        says(node, "cannot be loaded")
        assert "missing or corrupt" in refused(node, "bucket", "restore")
        assert not admin(node, "bucket", "restore", "--allow-missing")["is_complete"]
        node.wait_ready()
        has(node, images)


@pytest.mark.full
def test_metadata_can_stay_out_of_the_bucket(store):
    with Cluster(1, store.settings() + "heartbeat_ms = 200\n") as cluster:
        (node,) = cluster.nodes
        node.registry().image("app", "v1")
        assert store.names("argosy/metadata/")
        node.environment = {"ARGOSY__BUCKET__METADATA": "false"}
        node.restart()
        wait_for(lambda: not store.names("argosy/metadata/"), "the metadata is deleted", 30)


def test_a_change_of_access_is_in_the_bucket_or_warns(store):
    with tap(store.url) as link, Cluster(1, store.settings(link.url) + BEAT) as cluster:
        (node,) = cluster.nodes
        link.fail(500, lambda exchange: "/metadata/" in exchange.path)
        assert "the bucket does not have it" in attempt(node, "grant", "add", "user:a", "admin", "*").stderr
        link.before = None
        admin(node, "grant", "add", "user:last", "pull", "*")
        node.kill()
        shutil.rmtree(node.directory / "data")
        cluster.start()
        assert "user:last" in str(admin(node, "grant", "list"))


@pytest.mark.full
def test_a_scrub_replaces_corrupt_metadata_and_a_claim_refills_the_bucket(store):
    with Cluster(1, store.settings() + BEAT) as cluster:
        (node,) = cluster.nodes
        images = {"v1": node.registry().image("app", "v1", [b"x" * 700_000])}
        wait_for(lambda: admin(node, "bucket", "status")["scrub"], "the first scrub", 30)
        node.stop()
        count = len(store.names("argosy/blobs/sha256/"))
        for key in store.names("argosy/"):
            store.api.delete_object(Bucket=BUCKET, Key=key)
        cluster.start()
        admin(node, "bucket", "claim", "--yes")
        assert len(store.names("argosy/blobs/sha256/")) == count
        wait_for(lambda: b"state-" in owner(store), "a checkpoint", 30)
        images["v2"] = node.registry().image("app", "v2")
        for key in (corrupt := store.names("argosy/metadata/")):
            store.api.put_object(Bucket=BUCKET, Key=key, Body=b"junk")
        admin(node, "scrub", "start")
        wait_for(lambda: not any(key.encode() in owner(store) for key in corrupt), "a new checkpoint", 30)
        node.stop()
        shutil.rmtree(node.directory / "data")
        cluster.start()
        has(node, images)


def test_a_prefix_without_its_owner_object_is_not_taken_for_empty(store):
    with Cluster(1, store.settings() + BEAT + EAGER) as cluster:
        (node,) = cluster.nodes
        images = {"v1": node.registry().image("app", "v1")}
        node.kill()
        store.api.delete_object(Bucket=BUCKET, Key="argosy/owner")
        shutil.rmtree(node.directory / "data")
        node.start()
        says(node, "no argosy/owner")
        admin(node, "bucket", "restore", "--allow-missing")
        admin(node, "bucket", "claim", "--yes")
        says(node, "the cluster is healthy")
        has(node, images)


@pytest.mark.full
def test_a_copy_without_a_bucket_leaves_the_backups_of_the_original(tmp_path):
    def listed():
        return admin(node, "backup", "list", "--from", tmp_path / "store")

    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        schedule = ("backup", "schedule", "set", "--to", tmp_path / "store", "--keep", "1", "--every")
        admin(node, *schedule, "2s")
        node.stop()
        shutil.copytree(node.directory / "data", tmp_path / "saved")
        cluster.start()
        for number in range(30):
            node.registry().image("app", f"v{number}")
        admin(node, *schedule, "1h")
        node.stop()
        before = listed()
        copy_back(tmp_path / "saved", node.directory / "data")
        cluster.start()
        says(node, "this one is a copy")
        assert listed() == before


@pytest.mark.full
def test_a_fenced_copy_runs_no_sync_rule_even_after_it_has_left(store, tmp_path):
    with Cluster(1, store.settings() + BEAT) as cluster, Cluster(1) as far:
        (node,) = cluster.nodes
        node.registry().image("app", "v1")
        admin(node, "sync", "add", "out", "--to", far.nodes[0].url, "--repos", "app", "--every", "1s")
        node.stop()
        shutil.copytree(node.directory / "data", tmp_path / "saved")
        cluster.start()
        newer = node.registry().image("app", "v1")
        admin(node, "sync", "run", "out")
        node.stop()
        copy_back(tmp_path / "saved", node.directory / "data")
        node.start()
        says(node, "this node is fenced")
        with tap(store.url) as broken:
            broken.fail(503)
            node.environment["ARGOSY__BUCKET__ENDPOINT"] = broken.url
            node.restart()
            wait_for(lambda: admin(node, "bucket", "status")["owner_error"], "the owner is unknown", 30)
            assert attempt(node, "bucket", "leave").returncode == 1
        node.environment.clear()
        node.restart()
        says(node, "this node is fenced")
        assert not admin(node, "bucket", "status")["is_leaving"]
        admin(node, "bucket", "leave")
        says(node, "sync:out is paused")
        assert digest_of(far.registry(), "app", "v1") == newer.digest


@pytest.mark.full
def test_a_backup_restored_beside_the_prefix_of_another_cluster_says_so(store, tmp_path):
    with Cluster(1, store.settings()) as old, Cluster(1, store.settings(), members=False, start=False) as new:
        admin(old.nodes[0], "backup", "create", "--to", tmp_path / "store")
        (node,) = new.nodes
        node.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true"}
        node.start()
        node.wait_answers()
        assert "another prefix" in refused(node, "backup", "restore", "latest", "--from", tmp_path / "store")
