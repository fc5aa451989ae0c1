"""While an upgrade is held, every node can go back to its release."""

import pytest

from compat.content import admin, stopped_cluster
from faults import whole
from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.probes import attempt
from harness.releases import binaries
from harness.shell import run
from versions import LEVEL, LEVELS

NEEDS_LEVEL_7 = (
    "manifest block app:v0 --reason old",
    "grant add user:eve auditor *",
    "scan set app --block high --ignore-unfixed",
    "webhook add refused http://127.0.0.1:9 --format cloudevents --action scan.refuse",
    "webhook add chat http://127.0.0.1:9 --format slack",
    "webhook add deploy http://127.0.0.1:9 --action tag.update",
)


@pytest.mark.full
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0"])
def test_a_held_cluster_and_its_backup_go_back_to_the_release(version, tmp_path):
    old, level, images = binaries(version), LEVELS[version], {}

    def roll(program, nodes):
        for node in nodes:
            node.program = program
            node.restart()
            node.wait_ready()
            tag = f"v{len(images)}"
            images[tag] = node.registry().image("app", tag)

    def has_all(node):
        for tag, image in images.items():
            whole(node.registry(), "app", image, tag)

    with stopped_cluster() as cluster, Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as empty:
        first, *others = cluster.nodes
        for node in cluster.nodes:
            node.program = old / "argosy"
        cluster.start()
        wait_for(lambda: admin(first, "status")["feature_level"] == level, f"level {level}", 20)
        if version == "0.3.0":
            assert "no reachable node runs version 0.4.0" in attempt(first, "upgrade", "hold").stderr
        roll(None, [first])
        assert admin(others[0], "upgrade", "hold")["is_held"]
        assert "upgrade or remove them" in attempt(first, "upgrade", "finalize").stderr
        roll(None, others)
        admin(first, "retention", "add", "app", "--pushed-within=30d")
        admin(first, "retention", "run")
        backup = admin(first, "backup", "create", "--to", tmp_path)["id"]
        assert f"held at feature level {level}" in attempt(first, "health").stdout

        for line in NEEDS_LEVEL_7:
            assert "feature level 7" in attempt(first, *line.split()).stderr, line
        # A quota's warning is an event, which an older node would not write.
        admin(first, "quota", "set", "full", "100kB")
        artifacts.image(first.registry(), "full", "v1", size=95_000)
        assert admin(first, "audit", "list", "--action", "quota.warning") == []

        (drill,) = empty.nodes
        drill.program = old / "argosy"
        drill.start()
        drill.wait_answers()
        run(old / "clusterctl", "--endpoints", drill.grpc, "backup", "restore", backup, "--from", tmp_path)
        drill.wait_ready()
        has_all(drill)

        for program in (old / "argosy", None):
            roll(program, cluster.nodes)
            has_all(first)
            admin(first, "check")
            assert admin(first, "status")["feature_level"] == level
        assert admin(first, "upgrade", "finalize")["feature_level"] == LEVEL
        assert "does not allow a rollback now" in attempt(first, "upgrade", "hold").stderr
        first.stop()
        refused = run(old / "argosy", "serve", "--config", first.directory / "config.toml", check=False, seconds=60)
        assert f"the cluster uses {LEVEL}" in refused.stderr
