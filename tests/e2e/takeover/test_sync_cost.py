"""What a sync run asks of the other registry when nothing has changed, and what it still notices."""

import random

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken
from harness.images import spoil
from harness.probes import admin, attempt
from harness.registry import OCI_EMPTY, OCI_LAYER, sha256
from harness.remotes import tap

IMAGES = 12


@pytest.mark.parametrize("direction", ["--to", "--from"])
def test_a_run_without_changes_asks_for_no_blob_and_still_finds_a_later_signature(direction):
    with Cluster(1) as near, Cluster(1) as far, tap(far.nodes[0].url) as link:
        node, sides = near.nodes[0], [near.registry(), far.registry()]
        source, destination = sides if direction == "--to" else reversed(sides)
        images = [source.image("app", f"v{number}", layers=3) for number in range(IMAGES)]
        admin(
            node, "sync", "add", "copy", direction, link.url, "--repos", "app", *["--no-events"] * (direction == "--to")
        )
        assert admin(node, "sync", "run", "copy")["copied_tags"] == IMAGES

        link.seen.clear()
        assert admin(node, "sync", "run", "copy")["unchanged_tags"] == IMAGES
        assert not [one.path for one in link.seen if "/blobs/" in one.path]
        assert len(link.seen) <= 4 * IMAGES, [(one.method, one.path) for one in link.seen]

        signature = images[0].digest.replace(":", "-") + ".sig"
        source.image("app", signature)
        admin(node, "sync", "run", "copy")
        assert signature in destination.tag_names("app")


def test_a_push_rule_repairs_a_blob_that_the_other_cluster_knows_to_be_damaged():
    layer = random.randbytes(300_000)
    with Cluster(1) as near, Cluster(1) as far:
        (node,), (other,) = near.nodes, far.nodes
        artifacts.push(node.registry(), "app", "v1", (OCI_EMPTY, {}), [(OCI_LAYER, layer)])
        admin(node, "sync", "add", "out", "--to", other.url, "--repos", "app", "--no-events")
        admin(node, "sync", "run", "out")
        other.stop()
        spoil(other.directory / "data/blobs/sha256", layer)
        other.start()
        other.wait_ready()
        with pytest.raises(Broken):
            other.registry().blob("app", sha256(layer))
        wait_for(lambda: "app:v1" in attempt(other, "health").stdout, "the damage is known", 30)
        # Only a HEAD with the purpose `repair` gets 404. Other HEADs must find the manifest, because the rule uses them
        # to check that a signature's subject exists.
        digest = sha256(other.registry().manifest("app", "v1").body)
        assert other.registry().manifest("app", digest, "HEAD", headers={"Argosy-Purpose": "sync"}).status == 200
        verified = attempt(node, "sync", "verify", "out")
        assert f"the blob {sha256(layer)}" in verified.stdout + verified.stderr
        admin(node, "sync", "run", "out")
        other.registry().holds("app", sha256(layer), layer)
