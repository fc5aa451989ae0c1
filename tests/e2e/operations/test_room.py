"""The rule for disk space: what is refused at once, and what an upload displaces."""

import contextlib
import random
import shutil

from harness import disks
from harness.cluster import Cluster, binary, wait_for
from harness.daemons import daemon
from harness.ports import free_ports
from harness.probes import admin, attempt, readyz, samples
from harness.registry import expect, sha256
from harness.remotes import client, distribution, object_store
from harness.shell import run

MIB = 1 << 20
SETTINGS = f"[storage]\nmin_free_bytes = {4 * MIB}\nreserve_bytes = 0\n"


@contextlib.contextmanager
def small_node(settings=""):
    """A node whose blob disk has 36 MiB for pushes."""
    with contextlib.ExitStack() as mounts, Cluster(nodes=1, settings=SETTINGS + settings, start=False) as cluster:
        (node,) = cluster.nodes
        mounts.enter_context(disks.tmpfs(node.directory / "data/blobs", "40m"))
        node.start()
        node.wait_ready()
        yield node


def mib_in(node, folder):
    return sum(file.stat().st_size for file in (node.directory / "data/blobs" / folder).iterdir()) // MIB


def test_a_layer_that_cannot_fit_is_refused_unwritten_and_a_refused_upload_gives_way():
    with small_node() as node:
        registry, data = node.registry(), random.randbytes(60 * MIB)
        expect(registry.patch(registry.start("ml/model"), data), 507)
        assert mib_in(node, "uploads") == 0

        # Chunks below 1 MiB are taken on trust, like a body of unknown length. The client never cancels the upload.
        target = registry.start("ml/model")
        for offset in range(0, len(data), MIB // 2):
            response = registry.patch(target, data[offset : offset + MIB // 2])
            if response.status != 202:
                break
        assert response.status == 507
        assert mib_in(node, "uploads") >= 36
        assert readyz(node) == 200
        registry.image("app", "v1", [random.randbytes(20 * MIB)])
        assert mib_in(node, "uploads") == 0


def test_an_upload_displaces_the_cache_and_leaving_a_bucket_needs_room(tmp_path):
    with object_store(tmp_path, "moto") as store, small_node(store.settings()) as node:
        registry = node.registry()
        wait_for(lambda: admin(node, "bucket", "status")["url"], "the bucket is in use", 20)
        for number in range(6):
            registry.image("app", f"v{number}", [random.randbytes(5 * MIB)])
        wait_for(lambda: samples(node)["argosy_cache_bytes"] >= 25 * MIB, "the cache fills the disk", 20)
        registry.image("ml/model", "v1", [random.randbytes(25 * MIB)])
        assert mib_in(node, "trash") == 0

        refused = attempt(node, "bucket", "leave")
        assert refused.returncode == 1
        assert "do not fit on the nodes" in refused.stderr


def test_a_deleted_trash_directory_is_made_again():
    with Cluster(nodes=1) as cluster:
        (node,), layer = cluster.nodes, random.randbytes(MIB)
        image = node.registry().image("app", "v1", [layer])
        shutil.rmtree(node.directory / "data/blobs/trash")
        expect(node.registry().manifest("app", image.digest, "DELETE"), 202)
        admin(node, "gc", "run", "--now", "--yes")
        assert not list((node.directory / "data/blobs/sha256").rglob(f"*{sha256(layer)[-40:]}"))


def test_the_import_of_dockers_registry_copies_nothing_until_everything_fits(tmp_path):
    (port, grpc), root = free_ports(2), tmp_path / "storage"
    with disks.tmpfs(root, "2g"):
        with distribution(tmp_path) as origin:
            image = client(origin).image("app", "v1", [random.randbytes(30 * MIB) for _ in range(4)])
        run("mount", "-o", "remount,size=400m", root)
        command = [binary(), "serve", tmp_path / "distribution.yml", "--grpc", f"127.0.0.1:{grpc}"]
        settings = {"REGISTRY_HTTP_ADDR": f"127.0.0.1:{port}", "ARGOSY__STORAGE__MIN_FREE_BYTES": str(200 * MIB)}
        with daemon(tmp_path / "log", ("127.0.0.1", port), *command, ARGOSY__STORAGE__RESERVE_BYTES="0", **settings):
            registry = client(f"http://127.0.0.1:{port}")
            wait_for(lambda: b"are left to copy" in registry.request("GET", "/readyz").body, "the refusal", 30)
            assert len([file for file in root.rglob("*") if file.is_file() and file.stat().st_size == 30 * MIB]) == 4
            run("mount", "-o", "remount,size=2g", root)
            wait_for(lambda: registry.request("GET", "/readyz").status == 200, "the import", 90)
            assert registry.manifest("app", "v1").body == image.body
