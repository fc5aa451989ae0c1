"""A small registry with one of everything that is stored, and how clients see it."""

import json
import random
from typing import Any

from harness.cluster import Cluster, Node, wait_for
from harness.registry import ALL_MANIFESTS, OCI_INDEX, OCI_MANIFEST, Registry, descriptor, expect, sha256, sha512
from harness.remotes import Store
from harness.repeatable import STABLE_LEADER
from operating import clusterctl, complete

# Blobs of more than 1 KiB are files, and the log is compacted early.
SETTINGS = """
[raft]
snapshot_entries = 100
keep_entries = 5
[storage]
inline_max_bytes = 1024
reserve_bytes = 0
[repair]
interval_ms = 200
[limits]
stop_notice_ms = 0
"""
RULES = '[[rule]]\nrepositories = "team/*"\nregions = ["eu"]\ncopies = 3\n'
UPLOAD = b"an unfinished upload " * 100


def stopped_cluster(nodes: int = 3, members: bool = True, settings: str = "") -> Cluster:
    cluster = Cluster(nodes, SETTINGS + settings, members=members, start=False)
    for node in cluster.nodes:
        node.environment = {**STABLE_LEADER, "ARGOSY__NODE__REGION": "eu", "ARGOSY__NODE__ZONE": f"eu-{node.id}"}
    return cluster


def bucket_cluster(store: Store) -> Cluster:
    cluster = stopped_cluster(1, settings=store.settings(prefix="site/a"))
    cluster.nodes[0].environment["ARGOSY__STORAGE__CACHE_MAX_BYTES"] = "0"
    return cluster


def admin(node: Node, *arguments: object) -> Any:
    return json.loads(clusterctl(node, "--output", "json", *arguments))


def populate(node: Node) -> list[str]:
    """Fills a cluster of three nodes; returns the paths that read everything back."""
    rules = node.directory / "rules.toml"
    rules.write_text(RULES)
    clusterctl(node, "placement", "set", rules)
    registry = node.registry()
    old, new, deleted = (registry.image("team/app", tag, layers=2) for tag in ("latest", "latest", "deleted"))
    signature = registry.image("team/app", subject=descriptor(OCI_MANIFEST, new.body), artifactType="text/signature")
    registry.push_manifest("team/app", "index", registry.index(old, new), OCI_INDEX)
    expect(registry.manifest("team/app", deleted.digest, "DELETE"), 202)
    file, other = random.randbytes(5000), random.randbytes(2000)
    blobs = [registry.push_blob("team/app", file), registry.push_blob("team/app", other, sha512(other))]
    expect(registry.request("POST", f"/v2/team/mounted/blobs/uploads/?mount={blobs[0]}&from=team/app"), 201)
    blobs += [sha256(data) for image in (old, new, signature) for data in (image.config, *image.layers)]
    wait_for(lambda: complete(node, 3), "three copies of every blob", 60)
    references = ["latest", "index", "deleted", old.digest, new.digest, deleted.digest, signature.digest]
    return [
        "/v2/_catalog",
        "/v2/team/app/tags/list",
        f"/v2/team/app/referrers/{new.digest}",
        f"/v2/team/mounted/blobs/{blobs[0]}",
        *(f"/v2/team/app/manifests/{reference}" for reference in references),
        *(f"/v2/team/app/blobs/{digest}" for digest in blobs),
    ]


def responses(registry: Registry, paths: list[str]) -> dict[str, str]:
    """The status of each path, with the media type and digest of a body or the code of an error."""
    seen = {}
    for path in paths:
        response = registry.request("GET", path, {"Accept": ALL_MANIFESTS})
        facts = [response.header("Content-Type"), sha256(response.body)] if response.status == 200 else response.codes()
        seen[path] = " ".join([str(response.status), *facts])
    return seen


def records(node: Node) -> dict[str, object]:
    """What is stored and no pull shows."""
    return {
        "history": [entry["digest"] for entry in admin(node, "tag", "history", "team/app", "latest")],
        "deleted": [[entry["digest"], entry["tags"]] for entry in admin(node, "manifest", "list-deleted", "team/app")],
    }


def assert_contains(now: Any, recorded: Any, path: str) -> None:
    """Equal, except that objects may have gained keys."""
    if isinstance(recorded, dict):
        for key, value in recorded.items():
            assert key in now, f"{path}.{key}"
            assert_contains(now[key], value, f"{path}.{key}")
    elif isinstance(recorded, list):
        assert len(now) == len(recorded), path
        for one, other in zip(now, recorded, strict=True):
            assert_contains(one, other, f"{path}[]")
    else:
        assert now == recorded, path
