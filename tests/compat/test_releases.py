"""What a release stored still opens, and the names it offered still exist."""

import json
import tomllib
from pathlib import Path

import pytest

from backups import fresh
from compat import content, surface
from faults import whole
from harness.cluster import binary
from harness.registry import expect, sha256
from harness.shell import run
from operating import clusterctl

RELEASES = sorted(Path(__file__).with_name("releases").iterdir())
pytestmark = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)


@pytest.fixture
def expected(release):
    return json.loads((release / "expected.json").read_text())


def assert_intact_and_writable(nodes, expected):
    for node in nodes:
        assert content.responses(node, expected["responses"]) == expected["responses"]
        assert content.records(node) == expected["records"]
    clusterctl(nodes[0], "tag", "restore", "team/app", "deleted")
    restored = expect(nodes[-1].registry().manifest("team/app", "deleted"), 200).json()
    for blob in (restored["config"], *restored["layers"]):
        assert sha256(nodes[-1].registry().blob("team/app", blob["digest"]).body) == blob["digest"]
    whole(nodes[-1].registry(), "team/new", nodes[0].registry().image("team/new", "v1"), "v1")
    clusterctl(nodes[0], "check")


def assert_same_rules(text):
    (rule,) = tomllib.loads(text)["rule"]
    assert tomllib.loads(content.RULES)["rule"][0].items() <= rule.items()


def test_data_directories_open(release, expected):
    with content.stopped_cluster() as cluster:
        first = cluster.nodes[0]
        run("tar", "-xf", release / "data.tar.gz", "-C", cluster.directory)
        directories = [node.directory / "data" for node in cluster.nodes]
        for directory in directories:
            run(binary(), "accept-copy", "--data", directory)
        # Before the start, after which repair would hide a copy that cannot be read.
        run(binary(), "fsck", "--data", *directories)
        cluster.start()
        assert content.admin(first, "status")["cluster_id"] == expected["cluster_id"]
        assert_same_rules(clusterctl(first, "placement", "rules"))
        assert_intact_and_writable(cluster.nodes, expected)
        expect(first.registry().finish(expected["upload"], sha256(content.UPLOAD + b"end"), b"end"), 201)


def test_backup_restores(release, expected, tmp_path):
    run("tar", "-xf", release / "backup.tar.gz", "-C", tmp_path)
    backup = (expected["backup"], "--from", tmp_path / "backups")
    with fresh() as cluster:
        (node,) = cluster.nodes
        clusterctl(node, "backup", "verify", *backup)
        assert_same_rules(clusterctl(node, "backup", "rules", *backup))
        clusterctl(node, "backup", "restore", *backup)
        node.wait_ready()
        assert_intact_and_writable([node], expected)


@pytest.mark.parametrize("kind", ["cli", "config", "json", "metric"])
def test_names_still_exist(release, kind):
    released = {line for line in (release / "names.txt").read_text().splitlines() if line.startswith(kind)}
    assert released
    assert sorted(released - surface.names()) == []
