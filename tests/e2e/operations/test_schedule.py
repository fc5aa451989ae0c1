"""Scheduled backups, and stored secrets through a restore."""

import json
import random
import shutil

from harness.cluster import Cluster, wait_for
from harness.governance import refused
from harness.probes import admin, attempt, leader_of, samples
from harness.registry import sha256
from harness.remotes import BUCKET, KEY, SECRET, object_store
from harness.secret import VARIABLES, write


def progress(node):
    return admin(node, "backup", "schedule", "status")["progress"] or {}


def test_the_next_leader_goes_on_with_stored_credentials(tmp_path, monkeypatch, stable_leader):
    (tmp_path / "none").mkdir()
    # The nodes have no system certificates, as in the container image.
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "none"))
    with object_store(tmp_path, "moto") as store, Cluster() as cluster:
        old = leader_of(cluster.nodes)
        node = next(one for one in cluster.nodes if one is not old)
        node.registry().image("app", "v1")
        assert "/proc/none" in refused(node, "backup", "schedule", "set", "--to", "/proc/none")
        wait_for(lambda: "job backup is" in attempt(node, "health").stdout, "the failure shows", 30)
        given = {"ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET, "REGION": "us-east-1", "ENDPOINT_URL": store.url}
        for name, value in given.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        flags = ("--to", f"s3://{BUCKET}/b", "--every", "3s", "--keep", "1", "--store-credentials")
        admin(node, "backup", "schedule", "set", *flags)
        old.stop()
        last = progress(node)["last_id"]
        wait_for(lambda: not store.names(f"b/backups/{last}/backup.json"), "a newer backup replaces it", 90)
        assert progress(node)["last_id"] > last
        admin(node, "backup", "schedule", "remove")
        wait_for(lambda: not progress(node), "the schedule ends", 30)


def test_a_restore_names_unreadable_secrets_and_keeps_them_with_the_old_one(tmp_path, monkeypatch):
    def waiting(cluster, secret, **more):
        (node,) = cluster.nodes
        write(secret)
        for variable in VARIABLES:
            monkeypatch.setenv(variable, str(secret))
        node.environment = more
        node.start()
        node.wait_answers()
        return node

    store, key = tmp_path / "backups", tmp_path / "old"
    with Cluster(1, f'[backup]\nto = "{store}"\n', start=False) as cluster:
        node = waiting(cluster, key)
        wait_for(lambda: progress(node).get("verified_unix_ms"), "the configured backup", 60)
        admin(node, "webhook", "add", "deploy", "http://127.0.0.1:1/")
        admin(node, "backup", "schedule", "set", "--to", store)
    with Cluster(1, members=False, start=False) as cluster:
        node = waiting(cluster, tmp_path / "new", ARGOSY__CLUSTER__WAIT_FOR_INIT="true")
        restore = ("backup", "restore", "latest", "--from", store)
        assert "webhook/deploy" in attempt(node, *restore).stderr
        assert "webhook/deploy" in attempt(node, "health").stdout
        kept = shutil.copy(key, tmp_path / "new.old-1")
        refusal = refused(node, *restore, "--old-secret-file", tmp_path / "new")
        assert all(words in refusal for words in ("would be lost", "webhook/deploy", f"that secret is in {kept}")), (
            refusal
        )
        admin(node, *restore, "--old-secret-file", key)
        assert "scheduled backups are paused" in str(admin(node, "health")["warnings"])
        assert "webhook/deploy" not in str(admin(node, "health"))
        admin(node, "backup", "schedule", "resume")
        assert "scheduled backups are paused" not in str(admin(node, "health"))


def test_a_lost_blob_stops_no_backup_and_a_vanished_directory_does(tmp_path):
    store, layer = tmp_path / "mount/backups", random.randbytes(400_000)
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        node.registry().image("old", "v1", [layer])
        next((node.directory / "data").rglob(f"*{sha256(layer)[20:]}*")).unlink()
        wait_for(lambda: node.registry().blob("old", sha256(layer)).status == 404, "the blob is lost", 20)
        assert "lacks 1 blob " in refused(node, "backup", "schedule", "set", "--to", store, "--every", "1h")
        assert f"such as {sha256(layer)}" in attempt(node, "health").stdout
        assert samples(node)["argosy_backup_last_good_timestamp_seconds"] == 0
        wait_for(lambda: progress(node)["is_pruned"], "the backup has ended", 30)

        store.parent.rename(tmp_path / "unmounted")
        node.registry().image("old", "v1", [layer])
        wait_for(lambda: "none of the earlier backups" in attempt(node, "health").stdout, "the refusal", 30)
        assert not store.parent.exists()


def test_a_verification_that_loads_the_metadata_finds_what_checksums_do_not(tmp_path):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        node.registry().image("app", "v1")
        home = tmp_path / "backups" / admin(node, "backup", "create", "--to", tmp_path)["id"]
        admin(node, "backup", "verify", "--from", tmp_path, "--load")
        state, summary = (home / "state").read_bytes()[:-1], json.loads((home / "backup.json").read_text())
        summary["state"] = {"bytes": len(state), "sha256": sha256(state)[7:]}
        (home / "state").write_bytes(state)
        (home / "backup.json").write_text(json.dumps(summary))
        admin(node, "backup", "verify", "--from", tmp_path)
        assert "failed to install" in refused(node, "backup", "verify", "--from", tmp_path, "--load")
        assert not list((node.directory / "data/snapshots").iterdir())
