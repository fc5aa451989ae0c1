"""Backup stores that fail in each way: exit code 0 means that it happened at the other end."""

import itertools
import json
import random
import shutil

import pytest

from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, attempt
from harness.registry import sha256
from harness.remotes import BUCKET, object_store, tap
from harness.shell import run

PAGE = b"<html><body>Please log in</body></html>"
FAILURES = {"denied": (403, b""), "not found": (404, b""), "full": (507, b""), "page": (200, PAGE)}
FAILURES["swallowed"] = (204, b"")
REQUESTS_MAX = 300


def operation(exchange):
    if "list-type=" in exchange.path:
        return "list"
    if exchange.method == "DELETE" or "?delete" in exchange.path:
        return "delete"
    return "read" if exchange.method in ("GET", "HEAD") else "write"


def failing(wanted, failure, part=""):
    def refuse(exchange):
        if operation(exchange) == wanted and part in exchange.path.replace("%2F", "/"):
            exchange.status, body = FAILURES[failure]
            exchange.headers = {"Content-Length": str(len(body)), "Content-Type": "text/html"}
            exchange.body = b"" if exchange.method == "HEAD" else body

    return refuse


def reach(monkeypatch, store, proxy):
    for name, value in store.reach(proxy.url).items():
        monkeypatch.setenv(name, value)


def progress(node):
    return admin(node, "backup", "schedule", "status")["progress"] or {}


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("wanted", ["list", "read", "write", "delete"])
def test_no_failure_of_the_store_passes_for_success_or_costs_a_backup(tmp_path, monkeypatch, wanted):
    with object_store(tmp_path, "minio") as store, tap(store.url) as proxy, Cluster(1) as cluster:
        reach(monkeypatch, store, proxy)
        (node,) = cluster.nodes
        digits = [node.registry().push_blob("app", random.randbytes(500))[7:] for _ in range(4)]

        def is_intact(url, backup):
            return run(binary("clusterctl"), "backup", "verify", backup, "--from", url, **store.reach())

        for number, (failure, part) in enumerate(itertools.product(FAILURES, ("", "/blobs/sha256", digits[0]))):
            url, case, proxy.before = f"s3://{BUCKET}/{number}", (wanted, failure, part), None
            first, second = (admin(node, "backup", "create", "--to", url)["id"] for _ in range(2))
            proxy.before, proxy.seen = failing(wanted, failure, part), []
            made = attempt(node, "--output=json", "backup", "create", "--to", f"{url}-new")
            assert made.returncode or is_intact(f"{url}-new", json.loads(made.stdout)["id"]), case
            deleted = attempt(node, "backup", "delete", first, "--from", url)
            assert deleted.returncode or not store.names(f"{number}/backups/{first}/backup.json"), case
            assert is_intact(url, second), case
            store.api.put_object(Bucket=BUCKET, Key=f"{number}/blobs/sha256/{digits[0][:2]}/{digits[0]}", Body=b"rot")
            assert attempt(node, "backup", "verify", second, "--from", url).returncode == 1, case
            assert len(proxy.seen) < REQUESTS_MAX, case


def test_a_store_that_denies_deletes_takes_backups_and_a_rotten_blob_is_replaced(tmp_path, monkeypatch):
    with object_store(tmp_path, "moto") as store, tap(store.url) as proxy, Cluster(1) as cluster:
        reach(monkeypatch, store, proxy)
        (node,), url, blob = cluster.nodes, f"s3://{BUCKET}/b", random.randbytes(500)
        digits = node.registry().push_blob("app", blob)[7:]
        admin(node, "backup", "create", "--to", url)
        key, proxy.before = f"b/blobs/sha256/{digits[:2]}/{digits}", failing("delete", "denied")
        store.api.put_object(Bucket=BUCKET, Key=key, Body=bytes(500))
        admin(node, "backup", "schedule", "set", "--to", url, "--every", "1s", "--keep", "1", "--store-credentials")
        assert store.contents(key) == [blob]
        wait_for(lambda: progress(node).get("unpruned_backups", 0) > 2, "more backups", 30)
        health = admin(node, "health")
        assert "denies deletes" in " ".join(health["warnings"])
        assert not store.names("b/deleting")
        assert attempt(node, "backup", "delete", "--keep", "1", "--from", url).returncode == 1


def test_a_full_directory_can_be_freed_with_or_without_its_reserve(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=4m", "argosy-test", disk)
    try:
        with Cluster(1) as cluster:
            (node,) = cluster.nodes
            assert node.registry().push_blob("app", b"blob") == sha256(b"blob")
            ids = [admin(node, "backup", "create", "--to", disk)["id"] for _ in range(3)]
            for name in ("one", "two"):
                (disk / name).write_bytes(bytes(shutil.disk_usage(disk).free))
                admin(node, "backup", "delete", ids.pop(0), "--from", disk)
                (disk / "reserve").unlink(missing_ok=True)
            assert len(admin(node, "backup", "list", "--from", disk)) == 1
    finally:
        run("umount", "--lazy", disk)
