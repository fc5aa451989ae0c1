"""`argosy init --restore`, and the CA through a cluster's life."""

import os
import re
import shutil
import subprocess

import pytest

from harness.cluster import binary, wait_for
from harness.remotes import BUCKET, KEY, SECRET, object_store


def started(node):
    node.start()
    node.wait_ready()
    return node


def restore(node, store, *flags, **options):
    return node.set_up("init", "--host=registry.test", "--restore", store, *flags, check=False, **options)


def test_one_command_brings_a_registry_back_under_the_same_ca(fleet, tmp_path):
    old, store = started(fleet.init()), tmp_path / "store"
    fleet.push(old)
    old.admin("retention", "add", "app", "--keep-last=1")
    old.admin("webhook", "add", "hook", "http://127.0.0.1:1/")
    assert old.admin("placement", "goal") == {"goal": "region"}
    old.admin("placement", "goal", "zone")
    old.admin("backup", "create", "--to", store)
    before, kept = old.admin("status"), old.admin("certs", "rotate")["old_secret_file"]
    old.kill()

    new = fleet.machine()
    for flags in ([], ["--old-secret-file", old.config.with_suffix(".secret")]):
        refused = restore(new, store, *flags)
        assert refused.returncode == 1
        assert re.search("would be lost: the CA that clients trust, webhook/hook", refused.stderr)
        assert not [path for path in new.directory.rglob("*") if path.is_file() and path.name != "lock"]
    # The restore cannot read this backup's description, and waits.
    os.makedirs(tmp_path / "stuck/backups/20260101T000000Z-00000000")
    os.mkfifo(tmp_path / "stuck/backups/20260101T000000Z-00000000/backup.json")
    places = ["--config", new.config, "--data", new.directory / "data", "--http", new.host, "--grpc", new.grpc]
    with subprocess.Popen([binary(), "init", "--host=a.test", "--restore", tmp_path / "stuck", *places]) as stuck:
        wait_for((new.directory / "data/format").exists, "the restore has begun", 20)
        stuck.terminate()
    done = restore(new, store, "--old-secret-file", kept)
    assert done.returncode == 0, done.stderr
    fleet.token = re.search(r"argosy join (\S+)", done.stdout)[1]
    started(new)
    assert fleet.pull_all(fleet.join())
    assert fleet.anonymous(new) == 401
    assert new.admin("placement", "goal") == {"goal": "zone"}
    after = new.admin("status")
    assert after["registry_id"] == before["registry_id"]
    assert after["cluster_id"] != before["cluster_id"]
    assert new.config.with_suffix(".secret").read_text() != old.config.with_suffix(".secret").read_text()
    assert "retention is paused" in " ".join(new.admin("health")["warnings"])
    new.admin("retention", "resume")
    assert "retention" not in " ".join(new.admin("health")["warnings"])

    other = fleet.machine()
    assert "the CA is new" in restore(fleet.machine(), store, "--new-ca", "--old-secret-file", kept).stdout
    assert "the CA is new" in restore(other, store, "--new-ca").stdout
    shutil.copy(other.config.with_suffix(".ca.crt"), fleet.ca)
    assert fleet.pull_all(started(other))
    other.says("webhook/hook is encrypted with another", "health")


@pytest.mark.full
def test_one_command_restores_from_the_bucket(fleet, tmp_path):
    with object_store(tmp_path, "minio") as store:
        old = fleet.init()
        old.config.write_text(old.config.read_text() + store.settings(prefix="prod"))
        started(old).says("in use", "bucket", "status")
        fleet.push(old)
        old.stop()
        new, secret = fleet.machine(), old.config.with_suffix(".secret")
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        keys |= {"AWS_ENDPOINT_URL": store.url, "AWS_REGION": "us-east-1"}
        assert "would be lost" in restore(new, f"s3://{BUCKET}/prod", **keys).stderr
        again, key = (f"s3://{BUCKET}/prod", "--old-secret-file", secret), store.names("prod/argosy/blobs/")[0]
        blob = store.api.get_object(Bucket=BUCKET, Key=key)["Body"].read()
        store.api.delete_object(Bucket=BUCKET, Key=key)
        refusal = restore(new, *again, **keys).stderr
        assert all(text in refusal for text in ("needs lost blobs", "--allow-missing", "bucket claim")), refusal
        store.api.put_object(Bucket=BUCKET, Key=key, Body=blob)
        done = restore(new, *again, **keys)
        assert done.returncode == 0, done.stderr
        assert new.config.stat().st_mode & 0o077 == 0
        assert fleet.push(started(new))
        assert fleet.pull_all(new)


def test_either_ca_is_trusted_during_the_overlap_and_a_lost_one_is_not_replaced(fleet):
    node, first = started(fleet.init()), fleet.ca.read_text()
    secret = node.config.with_suffix(".secret")
    second = node.admin("certs", "ca", "--rotate")["certificate"]
    assert "still in its overlap" in node.attempt("certs", "ca", "--rotate").stderr
    for trusted in (second, first):
        fleet.ca.write_text(trusted)
        wait_for(lambda: fleet.push(node) and fleet.anonymous(node) == 401, "Go and OpenSSL trust the node", 10)

    kept = node.admin("certs", "rotate")["old_secret_file"]
    current = secret.read_text()
    shutil.copy(kept, secret)
    node.says("the CA that clients trust is encrypted with another cluster secret", "health")
    assert fleet.anonymous(node) == 401
    secret.write_text(current)
    wait_for(lambda: node.admin("certs", "ca")["certificate"] == second, "the CA is back", 10)

    fleet.ca.write_text(node.admin("certs", "ca", "--rotate", "--overlap=0")["certificate"])
    wait_for(lambda: fleet.anonymous(node) == 401, "the third CA issues", 10)
    fleet.ca.write_text(first + second)
    with pytest.raises(AssertionError, match="certificate"):
        fleet.anonymous(node)
