"""Records what a release stores and offers, in releases/COMMIT. See node/docs/release-tests.md."""

import argparse
import json
import os
import shutil
import tarfile
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

from compat import content, governed, initialized, level6, level7, sites, surface
from compat.peer import peer
from harness import repeatable, secret
from harness.cluster import wait_for
from harness.fleet import Fleet
from harness.logins import caller
from harness.probes import attempt
from harness.registry import expect, sha256, sha512
from harness.remotes import BUCKET, object_store
from harness.shell import run
from operating import complete

HERE = Path(__file__).resolve().parent
TOURS = 3


def without_diagnostics(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """RocksDB's text logs describe the machine, and nothing reads them."""
    return None if Path(entry.name).name.startswith("LOG") else entry


def pack(path: Path, directories: dict[str, Path]) -> None:
    with tarfile.open(path, "w:gz") as archive:
        for name, directory in directories.items():
            archive.add(directory, name, filter=without_diagnostics)


def record_data(release: Path) -> dict[str, Any]:
    # The webhook fails, so that its event stays in the backlog.
    with peer(webhook_status=503), content.stopped_cluster() as cluster:
        first, second, third = cluster.nodes
        governed.install_scanner(cluster.nodes)
        cluster.start()
        # Enough entries for a snapshot and a purge of the log.
        image = first.registry().image("many/tags")
        for number in range(100):
            first.registry().push_manifest("many/tags", f"v{number}", image.body)
        paths = ["/v2/many/tags/tags/list", *content.populate(first)]
        population = governed.Population(first)
        population.add_all()
        wait_for(lambda: complete(first, 3), "three copies of every blob", 60)
        third.kill()
        facts = {
            **population.facts,
            "level7": level7.populate(first),
            "token_key_writes": governed.token_key_writes(first),
            "listings": governed.listings(first),
            "audit_head": json.loads(attempt(first, "--output=json", "audit", "verify").stdout)[0]["head"],
        }
        backup = content.admin(first, "backup", "create", "--to", cluster.directory / "backups")
        registry = caller(governed.ROOT, first)
        expected = {
            "backup": backup["id"],
            "cluster_id": content.admin(first, "status")["cluster_id"],
            "upload": expect(registry.patch(registry.start("team/app"), content.UPLOAD), 202).location(),
            "responses": content.responses(registry, paths + population.paths),
            "records": content.records(first),
            "governed": facts,
        }
        # One directory of each kind: crashed, restarted (its write-ahead logs have become tables), and shut down.
        second.restart()
        second.wait_ready()
        first.stop()
        second.stop()
        pack(release / "data.tar.gz", {f"node-{node.id}/data": node.directory / "data" for node in cluster.nodes})
        pack(release / "backup.tar.gz", {"backups": cluster.directory / "backups"})
        pack(release / "snapshots.tar.gz", {"snapshots": population.snapshots})
    return expected


def record_bucket(release: Path, home: Path) -> dict[str, str]:
    """One node without a cache, so that its blobs are only in the bucket."""
    with object_store(home, "moto") as store, content.bucket_cluster(store) as cluster:
        (node,) = cluster.nodes
        cluster.start()
        wait_for(lambda: content.admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        registry = node.registry()
        image, large = registry.image("team/app", "v1"), bytes(range(256)) * 20
        blobs = [sha256(image.config), sha256(image.layers[0])]
        blobs += [registry.push_blob("team/app", large), registry.push_blob("team/app", large, sha512(large))]
        paths = ["/v2/team/app/manifests/v1", *(f"/v2/team/app/blobs/{digest}" for digest in blobs)]
        responses = content.responses(registry, paths)
        wait_for(lambda: any(key.endswith("/argosy/reserve") for key in store.names()), "the bucket's reserve", 30)
        node.stop()
        for key in store.names():
            path = home / "objects" / key
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(store.api.get_object(Bucket=BUCKET, Key=key)["Body"].read())
        pack(release / "bucket.tar.gz", {"node-1/data": node.directory / "data", "objects": home / "objects"})
    return responses


def record_initialized(release: Path, home: Path) -> dict[str, Any]:
    with peer():
        index = sites.export_snapshots(home / "snapshots")
    level6.export_snapshots(home / "snapshots")
    with peer(), Fleet(home, initialized.PORTS) as fleet, patch.dict(os.environ, initialized.ENVIRONMENT):
        facts = initialized.populate(fleet)
        facts["sites"]["index"] = index
        machines = [path for node in fleet.nodes for path in node.directory.iterdir() if path != node.log]
        paths = [*machines, fleet.ca, home / "backups", home / "snapshots"]
        pack(release / "initialized.tar.gz", {str(path.relative_to(home)): path for path in paths})
    return facts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--binaries", type=Path, help="a directory with its argosy and clusterctl; default: build them")
    options = parser.parse_args()
    release = HERE / "releases" / options.commit
    if release.exists():
        parser.error(f"{options.commit} is already recorded")
    binaries = options.binaries or Path(run(HERE.parent / "previous", options.commit, seconds=3600)).parent
    os.environ["ARGOSY_BIN_DIR"] = str(binaries.resolve())
    repeatable.seed(options.commit)
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        draft = home / "release"
        draft.mkdir()
        secret_file = secret.write(home / "secret")
        os.environ.update(dict.fromkeys(secret.VARIABLES, str(secret_file)))
        expected = {"secret": secret_file.read_text(), **record_data(draft), "bucket": record_bucket(draft, home)}
        expected["initialized"] = record_initialized(draft, home / "machines")
        (draft / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
        # A name that depends on timing would make the gate flaky.
        names = set.intersection(*(surface.collect() for _ in range(TOURS)))
        (draft / "names.txt").write_text("\n".join(sorted(names)) + "\n")
        shutil.copytree(draft, release)


if __name__ == "__main__":
    main()
