"""`gc run --now`."""

import random

from harness.cluster import Cluster
from harness.governance import refused
from harness.probes import admin
from harness.registry import expect, sha256


def test_deleted_images_go_at_once_and_what_a_push_has_uploaded_stays(stable_leader):
    with Cluster() as cluster:
        first, second, third = cluster.nodes
        gone, shared, new = (random.randbytes(600_000) for _ in range(3))
        images = {
            "old": first.registry().image("old", "v1", [gone]),
            "app": first.registry().image("app", "v1", [shared]),
        }
        # One push has found its base layer, and another has uploaded a layer.
        expect(second.registry().blob("app", sha256(shared), "HEAD"), 200)
        pending = third.registry().image("other", None, [new], push=False)
        for name, image in images.items():
            expect(first.registry().manifest(name, image.digest, "DELETE"), 202)
        waited = admin(third, "gc", "run")
        assert (waited["deleted_blobs"], waited["waiting"][0]["first_freed_in_ms"] > 24 * 3_600_000) == (0, True)
        assert "nothing was collected" in refused(third, "gc", "run", "--now")

        done = admin(third, "gc", "run", "--now", "--yes")
        assert (done["purged_manifests"], done["kept_for_pushes"]) == (2, 2)
        [kept] = done["unfinished"]
        assert (kept["repository"], kept["bytes"] // 1000, kept["kept_for_ms"] <= 3_600_000) == ("other", 600, True)
        for layer in gone, shared:
            assert not list(cluster.directory.glob(f"**/*{sha256(layer)[7:]}*"))
        # The push that was overtaken fails cleanly, and works when it is repeated.
        expect(second.registry().put_manifest("app", "v2", images["app"].body), 400, code="MANIFEST_BLOB_UNKNOWN")
        second.registry().image("app", "v2", [shared])
        first.registry().holds("app", sha256(shared), shared)
        expect(third.registry().put_manifest("other", "v1", pending.body), 201)
        admin(first, "check")
        second.kill()
        assert "node 2 does not respond" in refused(third, "gc", "run", "--now", "--yes")


def test_it_fails_for_as_long_as_a_node_cannot_remove_a_file(stable_leader):
    with Cluster() as cluster:
        first, _, third = cluster.nodes
        third.stop()
        third.environment = {"FAILPOINTS": "unlink_before_trash=return"}
        third.start()
        third.wait_ready()
        image = third.registry().image("app", "v1", [random.randbytes(600_000)])
        expect(first.registry().manifest("app", image.digest, "DELETE"), 202)
        for _ in range(2):
            assert "node 3 failed to free its space" in refused(first, "gc", "run", "--now", "--yes")
