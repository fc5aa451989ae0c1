"""Adds the records that version 0.5.0 and feature level 6 introduced to the cluster of `initialized`."""

from pathlib import Path
from typing import Any

from compat import governed
from harness.cluster import Cluster, wait_for
from harness.fleet import Fleet, Member
from harness.registry import sha256

# A pod reports an image ID that no registry has, which makes an optional member of the image set.
POD = f"""\
spec:
  containers:
  - image: spared/app:v2
status:
  containerStatuses:
  - name: app
    imageID: spared/app@{sha256(b"unknown")}
"""
# An absence of this length cannot be mistaken for a new one that began when the test started the cluster.
ABSENCE_MS = 120_000


def export_snapshots(home: Path) -> None:
    """Writes a snapshot, and a delta that deletes the tag `spared/app:v2`."""
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        for repository in ("spared/app", "expired/app"):
            for tag in ("v1", "v2"):
                registry.image(repository, tag)
        governed.call(node, "snapshot keygen", "--out", home / "vendor")
        export = ("snapshot export", "--key", home / "vendor", "--to")
        base = governed.call(node, *export, home / "vendor.tar")
        governed.call(node, "tag delete", "spared/app:v2")
        governed.call(node, *export, home / "vendor-delta.tar", "--since", base["id"])


def listings(node: Member) -> dict[str, Any]:
    (status,) = node.admin("imageset", "status", "pods")
    return {
        "deleted_with_manifest": node.admin("audit", "list", "--action", "manifest.delete", "--target", "own/gone:v1"),
        "deleted_by_retention": node.admin("audit", "list", "--action", "delete", "--target", "expired/app"),
        "edge_policy": node.admin("get", "edge-policy"),
        "routes": node.admin("get", "route"),
        "set_members": [image["state"] for image in status["images"]],
    }


def absence_ms(node: Member) -> int:
    """Returns how long the cluster's only edge has been absent, or 0 if the edge is present."""
    (edge,) = node.admin("edge", "list")
    return int(edge["absent_ms"] or 0)


def populate(fleet: Fleet) -> dict[str, Any]:
    """Writes the records while the third node is down, so that a later version must apply the entries on that node."""
    first, second, _, edge = fleet.nodes
    home = fleet.directory / "snapshots"
    # A new leader's first entry carries no command, which apply records as a gap in the history.
    for leader in (second, first):
        first.admin("leader", "transfer", leader.id)
    first.admin("snapshot", "trust", "add", "vendor", home / "vendor.pub")
    first.admin("snapshot", "import", home / "vendor.tar")
    first.admin("imageset", "apply", "pods", "-f", "-", "--wait", stdin=POD)
    # The import spares the deleted tag, because the image set selects it too.
    first.admin("snapshot", "import", home / "vendor-delta.tar", "--prune")
    first.admin("retention", "add", "expired/app", "v1", "--pushed-within", "1ms")
    wait_for(lambda: first.admin("retention", "run", "expired/app")["deleted_tags"], "retention deletes a tag", 20)
    first.admin("route", "add", "192.0.2.0/24", "--region", "site", "--clients-trust-ca")
    first.admin("edge", "set", "--max-absence", "3d")
    edge.stop()
    wait_for(lambda: absence_ms(first) > ABSENCE_MS + 30_000, "the edge is absent for long enough", 300, pause=2)
    recorded = listings(first)
    assert all(recorded.values()), recorded
    return recorded
