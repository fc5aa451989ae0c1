"""`argosy init --restore` fails or dies at every step. The same command then gives the same content and CA."""

import pytest

from harness.cluster import binary
from harness.remotes import BUCKET, object_store
from harness.shell import run

STEPS_MAX = 20
INSIDE_THE_NODE = ("restore_before_install", "restore_after_install", "restore_before_count")


def faults(action, points):
    """Each run gets one step further than the one before, so it has dealt with what that one left."""
    yield from (f"{point}=return(abort)" for point in points if action == "abort")
    yield from (f"setup_between_steps={step}*off->return({action})" for step in range(STEPS_MAX))


def restore_through(fleet, old, action, store, *, after_failure=lambda: None, **variables):
    new, failures = fleet.machine(), 0
    flags = ("--restore", store, "--old-secret-file", old.config.with_suffix(".secret"))
    # A bucket's blobs stay where they are.
    for fault in faults(action, INSIDE_THE_NODE[:2] if "://" in str(store) else INSIDE_THE_NODE):
        done = new.set_up("init", "--host=registry.test", *flags, check=False, FAILPOINTS=fault, **variables)
        if done.returncode == 0:
            break
        assert " fired: " in done.stderr, f"{fault}: {done.stderr}"
        failures += 1
        after_failure()
        if action != "abort":
            assert not [path for path in new.directory.rglob("*") if path.is_file()], fault
        elif new.config.exists():
            assert "has not finished" in run(binary(), "serve", "--config", new.config, check=False).stderr
    assert failures >= 8
    assert done.returncode == 0
    assert new.config.with_suffix(".ca.crt").read_text() == fleet.ca.read_text()
    new.start()
    new.wait_ready()
    assert fleet.pull_all(new)
    return new


@pytest.mark.parametrize("action", ["abort", pytest.param("EIO", marks=pytest.mark.full)])
def test_from_a_backup(fleet, tmp_path, action):
    old = fleet.init()
    old.start()
    old.wait_ready()
    fleet.push(old)
    old.admin("backup", "create", "--to", tmp_path / "store")
    old.kill()
    restore_through(fleet, old, action, tmp_path / "store")


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("action", ["abort", "EIO"])
def test_from_a_bucket(fleet, tmp_path, action):
    with object_store(tmp_path, "minio") as store:
        old = fleet.init()
        options = 'options = ["aws_unsigned_payload=true"]\n'
        old.config.write_text(old.config.read_text() + store.settings(prefix="prod") + options)
        old.start()
        old.wait_ready()
        old.says("in use", "bucket", "status")
        fleet.push(old)
        old.stop()
        names, owner = store.names(), store.contents("prod/argosy/owner")

        def is_unchanged():
            assert store.names() == names
            assert action == "abort" or store.contents("prod/argosy/owner") == owner

        url = f"s3://{BUCKET}/prod"
        new = restore_through(fleet, old, action, url, after_failure=is_unchanged, **store.reach())
        assert "aws_unsigned_payload=true" in new.config.read_text()
        assert fleet.push(new)
        new.says("the cluster is healthy", "health")
