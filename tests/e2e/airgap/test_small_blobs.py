"""Small blobs travel in batches. One bad blob must cost only its own image."""

import json
import random

from harness.cluster import Cluster
from harness.probes import admin, attempt
from harness.registry import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, descriptor, encode, sha256

# These blobs fill more than two batches.
IMAGES = 150


def write_layout(directory, layers):
    def blob(media_type, content):
        (directory / "blobs" / sha256(content).replace(":", "/")).write_bytes(content)
        return descriptor(media_type, content)

    (directory / "blobs/sha256").mkdir(parents=True)
    entries = []
    for number, layer in enumerate(layers):
        body = {"schemaVersion": 2, "config": blob(OCI_CONFIG, b"{}"), "layers": [blob(OCI_LAYER, layer)]}
        tag = {"org.opencontainers.image.ref.name": f"v{number}"}
        entries.append(blob(OCI_MANIFEST, encode(body)) | {"annotations": tag})
    (directory / "index.json").write_bytes(encode({"schemaVersion": 2, "manifests": entries}))
    (directory / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')


def spoil(directory, layer):
    (path,) = (one for one in directory.rglob(f"*{sha256(layer)[-20:]}") if one.is_file())
    path.chmod(0o600)
    path.write_bytes(bytes(len(layer)))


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

    spoil(tmp_path / "store", layers.pop(100))
    with Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as cluster:
        (node,) = cluster.nodes
        node.start()
        node.wait_answers()
        report = admin(node, "backup", "restore", "latest", "--from", tmp_path / "store", "--allow-missing")
        assert (report["restored_blobs"], len(report["missing"])) == (IMAGES - 1, 1)
        for layer in layers:
            node.registry().holds("app", sha256(layer), layer)
