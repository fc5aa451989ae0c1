"""Records what a release stores and offers, in releases/COMMIT. See node/docs/testing.md."""

import argparse
import json
import os
import tarfile
from pathlib import Path

from compat import content, surface
from harness import repeatable
from harness.registry import expect
from harness.shell import run

HERE = Path(__file__).resolve().parent


def without_diagnostics(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """RocksDB's text logs describe the machine, and nothing reads them."""
    return None if Path(entry.name).name.startswith("LOG") else entry


def record_data(release: Path) -> None:
    with content.stopped_cluster() as cluster:
        first, second, third = cluster.nodes
        cluster.start()
        # Enough entries for a snapshot and a purge of the log.
        image = first.registry().image("many/tags")
        for number in range(100):
            first.registry().push_manifest("many/tags", f"v{number}", image.body)
        paths = ["/v2/many/tags/tags/list", *content.populate(first)]
        backup = content.admin(first, "backup", "create", "--to", cluster.directory / "backups")
        registry = first.registry()
        expected = {
            "backup": backup["id"],
            "cluster_id": content.admin(first, "status")["cluster_id"],
            "upload": expect(registry.patch(registry.start("team/app"), content.UPLOAD), 202).location(),
            "responses": content.responses(first, paths),
            "records": content.records(first),
        }
        # One directory of each kind: crashed, restarted (its write-ahead logs have become tables), and shut down.
        third.kill()
        second.restart()
        second.wait_ready()
        first.stop()
        second.stop()
        with tarfile.open(release / "data.tar.gz", "w:gz") as archive:
            for node in cluster.nodes:
                archive.add(node.directory / "data", f"node-{node.id}/data", filter=without_diagnostics)
        with tarfile.open(release / "backup.tar.gz", "w:gz") as archive:
            archive.add(cluster.directory / "backups", "backups")
    (release / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    commit = parser.parse_args().commit
    release = HERE / "releases" / commit
    if release.exists():
        parser.error(f"{commit} is already recorded")
    os.environ["ARGOSY_BIN_DIR"] = str(Path(run(HERE.parent / "previous", commit, seconds=3600)).parent)
    repeatable.seed(commit)
    names = sorted(surface.names())
    release.mkdir(parents=True)
    (release / "names.txt").write_text("\n".join(names) + "\n")
    record_data(release)


if __name__ == "__main__":
    main()
