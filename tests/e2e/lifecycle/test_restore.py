"""`argosy init --restore`, and the CA through a cluster's life."""

import json
import re
import shutil
import subprocess

import pytest

from harness.cluster import binary, wait_for
from harness.remotes import BUCKET, object_store
from harness.shell import environment, run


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
    command = new.setup_command("init", "--host=a.test", "--restore", store, "--old-secret-file", kept)
    with subprocess.Popen(command, env=environment(FAILPOINTS="restore_before_install=return(delay 3000)")) as slow:
        wait_for((new.directory / "data/format").exists, "the restore has begun", 20)
        assert "is setting up this directory" in restore(new, store, "--old-secret-file", kept).stderr
        slow.terminate()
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
    other.says("webhook/hook, because it is encrypted with another", "health")


def test_all_that_is_wrong_is_said_at_once_and_the_rules_come_back(fleet, tmp_path):
    old, store, rules = started(fleet.init("--region=eu")), tmp_path / "store", tmp_path / "rules.toml"
    rules.write_text("[[rule]]\nrepositories = 'app'\nregions = ['eu']\n")
    old.admin("placement", "set", rules)
    fleet.push(old)
    old.admin("backup", "create", "--to", store)
    old.kill()
    secret, new = ("--old-secret-file", old.config.with_suffix(".secret")), fleet.machine()
    blob = next(path for path in (store / "blobs").rglob("*") if path.is_file())
    blob.rename(tmp_path / "aside")
    new.directory.mkdir()
    new.config.with_suffix(".ca.crt").touch()
    refused = restore(new, store, "--region=us")
    for part in ("ca.crt already exists", "--new-ca", "--drop-placement-rules", "--allow-missing to restore"):
        assert part in refused.stderr, refused.stderr
    assert (refused.returncode, [path.name for path in new.directory.iterdir()]) == (1, ["config.ca.crt"])

    (tmp_path / "aside").rename(blob)
    drill, new = fleet.machine(), fleet.machine()
    assert "rules were dropped" in restore(drill, store, *secret, "--drop-placement-rules").stdout
    assert fleet.pull_all(started(drill))
    drill.admin("backup", "create", "--to", store)
    drill.kill()
    own, _ = old.admin("backup", "list", "--from", store)
    assert f"--backup {own['id']}" in restore(new, store, *secret, "--region=eu").stderr
    done = restore(new, store, *secret, "--region=eu", "--backup", own["id"])
    fleet.token = re.search(r"argosy join (\S+)", done.stdout)[1]
    restored = started(new).admin("placement", "status")
    assert (restored["recounting"], restored["rules"][0]["regions"], restored["rules"][0]["blobs"]) == (None, ["eu"], 2)
    assert fleet.pull_all(new)


def test_a_small_disk_a_damaged_backup_and_a_wrong_path_are_named_with_the_way_on(fleet, tmp_path):
    old, store, new = started(fleet.init()), tmp_path / "store", fleet.machine()
    damaged, intact = (old.admin("backup", "create", "--to", store)["id"] for _ in range(2))
    refused = old.attempt("backup", "schedule", "set", "--to", "s3://KEY:SEC/RET@backups")
    assert (refused.returncode, "SEC" in refused.stderr) == (2, False)
    (store / "backups" / damaged / "backup.json").write_text("")
    assert f"backup delete {damaged}" in restore(new, store, "--new-ca").stderr
    assert "name the store itself" in restore(new, store / "backups" / intact, "--new-ca").stderr
    (new.directory / "data").mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=3m", "argosy-test", new.directory / "data")
    try:
        assert "has 3 MiB free" in restore(new, store, "--new-ca", "--backup", intact).stderr
    finally:
        run("umount", "--lazy", new.directory / "data")


def test_an_earlier_secret_never_brings_a_retired_ca_back(fleet, tmp_path):
    first, second, store = started(fleet.init()), fleet.machine(), tmp_path / "store"
    first.admin("backup", "create", "--to", store)
    first.kill()
    assert restore(second, store, "--new-ca").returncode == 0
    last = started(second).admin("backup", "create", "--to", store)["id"]
    second.kill()
    # As version 0.4.0 wrote it, so that only the state can tell.
    summary = store / "backups" / last / "backup.json"
    summary.write_text(
        json.dumps({key: one for key, one in json.loads(summary.read_text()).items() if key != "secrets"})
    )
    new, earlier = fleet.machine(), ("--old-secret-file", first.config.with_suffix(".secret"))
    assert "would be lost: the CA" in restore(new, store, *earlier).stderr
    assert restore(new, store, "--old-secret-file", second.config.with_suffix(".secret")).returncode == 0
    assert new.config.with_suffix(".ca.crt").read_text() == second.config.with_suffix(".ca.crt").read_text()


@pytest.mark.parametrize("flags", [(), ("--moved",)], ids=["older", "moved"])
def test_an_accepted_copy_pauses_what_overwrites_or_deletes(fleet, tmp_path, flags):
    node, data = started(fleet.init()), fleet.nodes[0].directory / "data"
    node.admin("sync", "add", "dr", "--to", "http://127.0.0.1:1", "--repos", "app")
    node.admin("retention", "add", "app", "--keep-last=1")
    node.admin("backup", "schedule", "set", "--to", tmp_path / "store")
    node.stop()
    data.rename(tmp_path / "original")
    shutil.copytree(tmp_path / "original", data)
    run(binary(), "accept-copy", "--data", data, *flags)
    started(node)
    wait_for(lambda: not (data / "accepted-copy").exists(), "the node has decided", 10)
    said = node.attempt("health").stdout
    for text in ("dr is paused", "retention is paused", "backups are paused"):
        assert (text in said) != bool(flags), said


@pytest.mark.full
def test_one_command_restores_from_the_bucket(fleet, tmp_path):
    with object_store(tmp_path, "minio") as store:
        old = fleet.init()
        old.config.write_text(old.config.read_text() + store.settings(prefix="prod"))
        started(old).says("in use", "bucket", "status")
        fleet.push(old)
        old.stop()
        new, secret = fleet.machine(), old.config.with_suffix(".secret")
        keys = store.reach()
        assert "would be lost" in restore(new, f"s3://{BUCKET}/prod", **keys).stderr
        again, key = (f"s3://{BUCKET}/prod", "--old-secret-file", secret), store.names("prod/argosy/blobs/")[0]
        blob = store.api.get_object(Bucket=BUCKET, Key=key)["Body"].read()
        store.api.delete_object(Bucket=BUCKET, Key=key)
        refusal = restore(new, *again, **keys).stderr
        assert all(text in refusal for text in ("needs lost blobs", "--allow-missing", "The bucket is unchanged")), (
            refusal
        )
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
    wait_for(lambda: "another cluster secret" not in str(node.admin("health")), "the finding ends", 10)

    fleet.ca.write_text(node.admin("certs", "ca", "--rotate", "--overlap=0")["certificate"])
    wait_for(lambda: fleet.anonymous(node) == 401, "the third CA issues", 10)
    fleet.ca.write_text(first + second)
    with pytest.raises(AssertionError, match="certificate"):
        fleet.anonymous(node)
