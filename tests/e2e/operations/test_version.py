"""Binaries and nodes name the commit that they were built from."""

import re
from pathlib import Path

from harness.cluster import Cluster, binary
from harness.probes import admin, attempt
from harness.shell import run


def test_the_version_and_the_status_name_a_commit_of_this_repository():
    version, commit = re.fullmatch(r"argosy (\S+) \((\S+)\)", run(binary(), "--version")).groups()
    assert run(binary("clusterctl"), "--version").startswith(f"clusterctl {version} ({commit.removesuffix('-dirty')}")
    assert run("git", "cat-file", "-t", commit.removesuffix("-dirty"), cwd=Path(__file__).parent) == "commit"
    with Cluster(1) as cluster:
        (node,) = admin(cluster.nodes[0], "status")["nodes"]
        assert (node["version"], node["commit"]) == (version, commit)
        assert f"version {version} ({commit}) on node 1\n" in attempt(cluster.nodes[0], "status").stdout
