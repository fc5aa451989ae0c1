"""A cluster that has outgrown one disk is restored on machines like its own."""

import contextlib
import json
import random
import re
import shutil
import subprocess

import pytest

from harness import disks
from harness.cluster import binary, wait_for
from harness.engine import isolated_machine
from harness.fleet import Fleet
from harness.images import layout_digest, root_file_system, tar_of, write_layout
from harness.remotes import object_store, tap
from harness.shell import environment, run

MIB = 1 << 20
DISK_MIB = 300
LAYER_MIB = 5
# Counted once, the images take 1.4 times one disk.
IMAGES = round(1.4 * DISK_MIB / LAYER_MIB)


def small_machine(fleet, mounts):
    node = fleet.machine()
    mounts.enter_context(disks.tmpfs(node.directory / "data", f"{DISK_MIB}m"))
    return node


def grow(fleet, mounts, first):
    nodes = [first]
    for _ in range(5):
        nodes.append(small_machine(fleet, mounts))
        nodes[-1].set_up("join", fleet.token)
        nodes[-1].start()
        nodes[-1].wait_ready()
    return nodes


def emptiest(nodes):
    """Random digests can fill one small disk early. That node then refuses uploads, and a balancer would avoid it."""
    return max(nodes, key=lambda node: shutil.disk_usage(node.directory / "data").free)


def push(fleet, node, name, layer):
    layout = fleet.directory / "pushed"
    shutil.rmtree(layout, ignore_errors=True)
    digest = write_layout(layout, [layer])
    fleet.copy("dest", f"oci:{layout}:v1", f"docker://{node.host}/{name}")
    return digest


def pull(fleet, node, name):
    layout = fleet.directory / "pulled"
    shutil.rmtree(layout, ignore_errors=True)
    fleet.copy("src", f"docker://{node.host}/{name}", f"oci:{layout}:v1")
    return layout_digest(layout)


def problems(node):
    return " ".join(json.loads(node.attempt("--output=json", "health").stdout)["problems"])


def log_in(machine, fleet, node):
    authority = machine.directory / "etc/certs.d" / node.host / "ca.crt"
    authority.parent.mkdir(parents=True)
    authority.write_text(fleet.ca.read_text())
    machine.docker("login", "-u", "admin", "--password-stdin", node.host, stdin=fleet.password)


def restore(fleet, mounts, store, secret):
    node = small_machine(fleet, mounts)
    report = node.set_up("init", "--host=registry.test", "--restore", store, "--old-secret-file", secret)
    assert f"clusterctl backup fill --from {store}" in report
    fleet.token = re.search(r"argosy join (\S+)", report)[1]
    node.start()
    node.wait_ready()
    return node


def interrupt_a_fill(node, victim, store):
    """Kills the command and one node while blobs are being copied."""
    access = ["--secret-file", node.config.with_suffix(".secret"), "--endpoints", node.grpc]
    command = [binary("clusterctl"), *access, "backup", "fill", "--from", store, "--parallel=1"]
    with subprocess.Popen(command, env=environment()) as fill:
        wait_for(lambda: len(list(victim.directory.glob("data/blobs/sha256/*/*"))) > 1, "blobs arrive", 60)
        victim.kill()
        fill.kill()
    victim.start()
    victim.wait_ready()


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_six_nodes_that_hold_more_than_one_disk_are_restored_onto_disks_of_the_same_size(tmp_path, fleet_settings):
    store = tmp_path / "store"
    with (
        isolated_machine() as machine,
        contextlib.ExitStack() as mounts,
        Fleet(tmp_path, address=machine.address) as fleet,
    ):
        mounts.enter_context(disks.tmpfs(tmp_path / "machine 1/data", f"{DISK_MIB}m"))
        first = fleet.init()
        first.start()
        first.wait_ready()
        old = grow(fleet, mounts, first)
        log_in(machine, fleet, first)
        run("tar", "-C", root_file_system(tmp_path / "root", "it runs"), "-cf", tmp_path / "root.tar", ".")
        machine.docker("import", tmp_path / "root.tar", f"{first.host}/prod/app:v1")
        machine.docker("push", f"{first.host}/prod/app:v1")
        machine.docker("rmi", f"{first.host}/prod/app:v1")
        digests = {}
        for number in range(IMAGES):
            layer = tar_of({"data": random.randbytes(LAYER_MIB * MIB)})
            digests[f"bulk:{number}"] = push(fleet, emptiest(old), f"bulk:{number}", layer)
        first.admin("backup", "create", "--to", store)
        for node in old:
            node.kill()

        restored = restore(fleet, mounts, store, first.config.with_suffix(".secret"))
        login = ("--user", f"admin:{fleet.password}")
        manifest = fleet.curl(restored, "/v2/bulk/manifests/0", *login, "-HAccept: */*")
        blob = f"/v2/bulk/blobs/{json.loads(manifest)['layers'][0]['digest']}"
        assert (fleet.status(restored, blob, *login), fleet.status(restored, blob, *login, "--head")) == (503, 404)
        assert restored.admin("status")["lost_blobs"] == 0
        assert "backup fill" in problems(restored)
        assert "Join all nodes first" in restored.attempt("backup", "fill", "--from", store).stderr
        (tmp_path / "other").mkdir()
        wrong = restored.attempt("backup", "fill", "--from", tmp_path / "other", "--repos=prod/*")
        assert (wrong.returncode, restored.admin("status")["lost_blobs"]) == (1, 0)
        restored.stop()
        assert "has yet to copy its blobs" in run(binary(), "fsck", "--data", restored.directory / "data")
        restored.start()
        restored.wait_ready()
        assert restored.admin("backup", "fill", "--from", store, "--repos=prod/*")["restored_blobs"] == 2

        new = grow(fleet, mounts, restored)
        interrupt_a_fill(restored, new[3], store)
        assert restored.admin("backup", "fill", "--from", store)["unfilled_blobs"] == 0
        assert not list(store.rglob("used-*"))
        restored.admin("health", "--wait", "3m")
        for number, (name, digest) in enumerate(digests.items()):
            assert pull(fleet, new[number % 6], name) == digest
        for node in new:
            log_in(machine, fleet, node)
            image = f"{node.host}/prod/app:v1"
            assert machine.docker("run", "--rm", "--network=none", image, "cat", "/salt") == "it runs"
            machine.docker("rmi", image)
        restored.admin("check")


def deny_blobs(exchange):
    if "/blobs/" in exchange.path and exchange.method in ("PUT", "POST"):
        exchange.body = b"<Error><Code>AccessDenied</Code></Error>"
        exchange.status, exchange.headers = 403, {"Content-Length": str(len(exchange.body))}


@pytest.mark.full
def test_a_fill_passes_through_a_small_disk_into_a_bucket(tmp_path, fleet_settings):
    store = tmp_path / "store"
    with object_store(tmp_path, "moto") as bucket, contextlib.ExitStack() as mounts, Fleet(tmp_path) as fleet:
        old = fleet.init()
        old.start()
        old.wait_ready()
        layers = (tar_of({"data": random.randbytes(DISK_MIB // 10 * MIB)}) for _ in range(14))
        digests = [push(fleet, old, f"bulk:{number}", layer) for number, layer in enumerate(layers)]
        old.admin("backup", "create", "--to", store)
        old.kill()

        link = mounts.enter_context(tap(bucket.url))
        node = restore(fleet, mounts, store, old.config.with_suffix(".secret"))
        node.stop()
        node.config.write_text(f"{node.config.read_text()}\n{bucket.settings(link.url)}")
        node.start()
        node.wait_ready()
        wait_for(lambda: node.admin("bucket", "status")["is_in_use"], "the bucket is in use", 30)
        link.before = deny_blobs
        denied = node.attempt("backup", "fill", "--from", store, "--parallel=1")
        assert (denied.returncode, "to the bucket" in denied.stderr) == (1, True), denied.stderr
        assert "unreachable" not in denied.stderr
        link.before = None
        assert node.admin("backup", "fill", "--from", store)["unfilled_blobs"] == 0
        assert len(bucket.names("argosy/blobs/sha256/")) == 2 * len(digests)
        assert [pull(fleet, node, f"bulk:{number}") for number in range(len(digests))] == digests
        node.admin("check")
