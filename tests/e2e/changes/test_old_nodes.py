"""clusterctl and a node that is older than the last release."""

from harness.cluster import Cluster
from harness.governance import refused
from harness.probes import admin


def test_clusterctl_says_that_a_node_is_too_old_and_changes_nothing():
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        cluster.registry().image("app", "v1")
        admin(node, "robot", "add", "ci")
        before = admin(node, "audit", "list")

        def restart_as(version):
            node.environment["FAILPOINTS_VERSION"] = version
            node.restart()
            node.wait_ready()

        restart_as("0.5.0")
        for command in ("token create robot:ci --role pull", "tag delete app:v1 --dry-run", "tag delete app:v1"):
            assert "runs version 0.5.0" in refused(node, *command.split())
        for version in ("0.6.0", "0.10.1", "1.0.0-rc.1"):
            restart_as(version)
            assert admin(node, "audit", "list") == before
