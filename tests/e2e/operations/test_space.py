"""A disk that a pipeline fills: the warning, the report and the way out."""

import json
import random

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.probes import admin, attempt, wait_for_level
from harness.registry import Unexpected, expect, sha256
from harness.shell import run

MIB = 1 << 20
# Larger than what is kept in the index, so that each is a file.
LAYER_BYTES = 2 * MIB


def parts(report, key):
    return {part["name"]: part[key] // MIB for part in report["parts"] if part[key] >= MIB}


def file_mib(node):
    files = (node.directory / "data/blobs").rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file() and file.stat().st_size >= LAYER_BYTES) // MIB


def test_the_parts_add_up_to_the_disks_and_each_command_frees_its_part(stable_leader):
    def layers(count):
        return [random.randbytes(LAYER_BYTES) for _ in range(count)]

    def free(name):
        (command,) = (part["freed_by"] for part in admin(node, "usage")["parts"] if part["name"] == name)
        admin(node, *command.replace("'", "").split()[1:], *["--yes"] * ("--now" in command))

    def is_stored(mib):
        report = admin(node, "usage")
        assert [one["total_bytes"] // MIB for one in report["nodes"]] == [mib] * 3
        assert [file_mib(one) for one in cluster.nodes] == [mib] * 3
        assert sum(part["stored_bytes"] for part in report["parts"]) == sum(n["total_bytes"] for n in report["nodes"])
        return True

    with Cluster() as cluster:
        node, registry = cluster.nodes[1], cluster.registry()
        wait_for_level(node, 6)
        base = layers(1)
        registry.image("ml/model", "latest", base + layers(2))
        registry.image("ml/model", "latest", base)
        gone = registry.image("shop/old", "v1", layers(3))
        expect(registry.manifest("shop/old", gone.digest, "DELETE"), 202)
        registry.image("shop/new", None, layers(4), push=False)
        wait_for(lambda: is_stored(20), "three copies", 30)
        report = admin(node, "usage")
        assert parts(report, "bytes") == {"tagged": 2, "untagged": 4, "deleted": 6, "unfinished": 8}
        assert report["repositories"][0]["name"] == "shop/new"
        assert parts(admin(node, "usage", "ml/*"), "stored_bytes") == {"tagged": 6, "untagged": 12}

        for name, left in (("deleted", 14), ("untagged", 14), ("deleted", 10), ("unfinished", 2)):
            free(name)
            wait_for(lambda left=left: is_stored(left), f"the part {name} is freed", 30)
        registry.holds("ml/model", sha256(base[0]), base[0])
        admin(node, "check")


@pytest.mark.full
def test_health_warns_before_a_push_is_refused_and_the_disk_is_freed_after_one():
    def push():
        """Like docker, it leaves the small config behind when the layer is refused."""
        try:
            registry.push_blob("ci/app", random.randbytes(100))
            registry.image("ci/app", "latest", [random.randbytes(4 * MIB)])
        except Unexpected as error:
            assert "got 507" in str(error)  # noqa: PT017
            return 507
        return 201

    cluster = Cluster(1)
    (node,) = cluster.nodes
    run("mount", "-t", "tmpfs", "-o", "size=300m", "argosy-test", node.directory / "data")
    try:
        with cluster:
            registry, was_warned = cluster.registry(), False
            for _ in range(100):
                health = json.loads(attempt(node, "--output", "json", "health").stdout)
                if not health["healthy"] or push() == 507:
                    break
                is_warned = any("short of disk space" in line for line in health["warnings"])
                assert is_warned or not was_warned
                was_warned = is_warned
            assert was_warned
            assert (node.directory / "data/raft/reserve").exists()
            admin(node, "manifest", "delete", "ci/*", "--untagged")
            assert admin(node, "gc", "run", "--now", "--yes")["deleted_blobs"] > 10
            wait_for(lambda: push() == 201, "a push", 30)
            assert admin(node, "health")["warnings"] == []
            run("umount", "--lazy", node.directory / "data")
    finally:
        run("umount", "--lazy", node.directory / "data", check=False)


def test_an_untagged_image_that_was_pulled_is_a_warning_and_its_attachments_go_with_it():
    def attach(subject, data):
        return artifacts.push(registry, "app", None, ("test/config", {}), [("test/layer", data)], subject=subject)

    with Cluster(1) as cluster:
        (node,), registry = cluster.nodes, cluster.registry()
        wait_for_level(node, 6)
        pinned = artifacts.image(registry, "app", "latest")
        sbom = attach(pinned, random.randbytes(LAYER_BYTES))
        attach(sbom, b"signature")
        expect(registry.manifest("app", pinned["digest"]), 200)
        artifacts.image(registry, "app", "latest")

        assert "pulled 1 untagged image" in str(attempt(node, "manifest", "delete", "app", "--untagged"))
        expect(registry.manifest("app", pinned["digest"]), 200)
        admin(node, "manifest", "delete", "app", "--untagged", "--yes")
        assert parts(admin(node, "usage"), "bytes") == {"deleted": 2}
        assert admin(node, "gc", "run", "--now", "--yes")["purged_manifests"] == 3
        assert (parts(admin(node, "usage"), "stored_bytes"), file_mib(node)) == ({}, 0)
