"""While an upgrade is held, every node can go back to its release."""

import pytest

from compat.content import admin, stopped_cluster
from faults import whole
from harness.cluster import Cluster, wait_for
from harness.governance import denied
from harness.probes import attempt
from harness.registry import sha256
from harness.releases import FEATURE_LEVEL, binaries
from harness.shell import run
from versions import LEVEL

THIRD = sha256(bytes(1024)), bytes(1024)


@pytest.mark.full
def test_a_held_cluster_and_its_backup_go_back_to_the_release(tmp_path):
    old, level, images = binaries(), FEATURE_LEVEL, {}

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
        roll(None, [first])
        assert admin(others[0], "upgrade", "hold")["is_held"]
        assert "upgrade or remove them" in attempt(first, "upgrade", "finalize").stderr
        roll(None, others)
        admin(first, "retention", "add", "app", "--pushed-within=30d")
        admin(first, "retention", "run")
        # Level 8 refuses the third upload, and the release would not.
        admin(first, "quota", "set", "small", "1500")
        for _ in range(3):
            first.registry().push_blob("small")
        backup = admin(first, "backup", "create", "--to", tmp_path)["id"]
        assert f"held at feature level {level}" in attempt(first, "health").stdout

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
        wait_for(lambda: "held at feature level" not in str(admin(first, "health")), "the warning ends", 10)
        assert "does not allow a rollback now" in attempt(first, "upgrade", "hold").stderr
        for _ in range(2):
            first.registry().push_blob("small")
        assert "without a manifest" in denied(first.registry().finish(first.registry().start("small"), *THIRD))
        first.stop()
        refused = run(old / "argosy", "serve", "--config", first.directory / "config.toml", check=False, seconds=60)
        assert f"the cluster uses {LEVEL}" in refused.stderr
