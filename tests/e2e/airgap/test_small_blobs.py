"""Small blobs travel in batches. One bad blob must cost only its own image."""

import json
import random

import pytest

from harness.cluster import Cluster
from harness.images import spoil
from harness.layouts import Layout
from harness.probes import admin, attempt
from harness.registry import OCI_CONFIG, OCI_LAYER, sha256
from harness.releases import binaries

# These blobs fill more than two batches.
IMAGES = 150


def write_layout(directory, layers):
    layout = Layout(directory)
    for number, layer in enumerate(layers):
        image = layout.manifest(config=layout.blob(OCI_CONFIG, b"{}"), layers=[layout.blob(OCI_LAYER, layer)])
        layout.add(image, f"v{number}")
    layout.save()


def test_an_import_a_backup_and_a_restore_lose_only_what_is_damaged(tmp_path):
    layers = sorted((random.randbytes(random.choice([20, 3000, 70_000])) for _ in range(IMAGES)), key=sha256)
    write_layout(tmp_path / "layout", layers)
    spoil(tmp_path / "layout", layers.pop(30))
    with Cluster() as cluster:
        node = cluster.nodes[0]
        report = json.loads(attempt(node, "--output=json", "import", tmp_path / "layout", "--repository=app").stdout)
        assert report["added"] == IMAGES - 1
        for layer in layers:
            cluster.nodes[2].registry().holds("app", sha256(layer), layer)
        assert admin(node, "backup", "create", "--to", tmp_path / "store")["written_blobs"] == IMAGES
        assert admin(node, "backup", "rules", "latest", "--from", tmp_path / "store") == {"rule": []}

    spoil(tmp_path / "store", layers.pop(100))
    with Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as cluster:
        (node,) = cluster.nodes
        node.start()
        node.wait_answers()
        report = admin(node, "backup", "restore", "latest", "--from", tmp_path / "store", "--allow-missing")
        assert (report["restored_blobs"], len(report["missing"])) == (IMAGES - 1, 1)
        for layer in layers:
            node.registry().holds("app", sha256(layer), layer)


@pytest.mark.full
def test_a_node_of_the_last_release_gets_the_blobs_one_by_one(tmp_path):
    layers = [random.randbytes(3000) for _ in range(IMAGES)]
    write_layout(tmp_path / "layout", layers)
    with Cluster(1, start=False) as cluster:
        (node,) = cluster.nodes
        node.program, node.is_open = binaries() / "argosy", False
        cluster.start()
        assert admin(node, "import", tmp_path / "layout", "--repository=app")["added"] == IMAGES
        for layer in layers:
            node.registry().holds("app", sha256(layer), layer)
