"""A hub with edges in regions of their own, some of which are switched off."""

import contextlib
import os
import random
import re
import shutil

from harness.cluster import wait_for
from harness.fleet import Fleet
from harness.network import Network
from harness.probes import admin
from harness.regions import Regions, form, regions
from harness.registry import expect, sha256
from harness.shell import run


def peers_of(node, others):
    """The IDs of those `others` to whose gRPC port the node has a connection."""
    sockets = run("ss", "-tnpH", "state", "established")
    addresses = set(re.findall(rf"(\S+) +users:.*pid={node.process.pid},", sockets))
    return {other.id for other in others if other.grpc in addresses}


def output(done):
    return done.stdout + done.stderr


def test_edges_that_are_off(tmp_path):
    with Fleet(tmp_path) as fleet:
        hub = fleet.init("--region", "hq")
        hub.start()
        hub.wait_ready()
        on, off = (fleet.join("--edge", "--region", region) for region in ("east", "west"))
        fleet.push(hub)
        assert fleet.pull_all(on)
        wait_for(lambda: peers_of(on, fleet.nodes) == {hub.id}, "the edge is connected only to the hub", 30)
        hub.says("2 edges: 2 ready\nthe cluster is healthy", "health")
        assert on.grpc not in hub.attempt("status").stdout

        off.pause()
        wait_for(lambda: hub.admin("edge", "list")[1]["absent_ms"] is not None, "the absence", 60)
        assert hub.attempt("health").returncode == 1
        checked = hub.attempt("check")
        assert checked.returncode == 3
        assert f"node {off.id} is an absent edge" in checked.stderr
        assert checked.stderr.startswith(f"clusterctl: node {off.id} is unreachable")
        assert hub.attempt("edge", "set", "--max-absence", "6M").returncode == 2
        assert off.grpc in hub.attempt("status").stdout
        assert hub.admin("gc", "run", "--now", "--yes")["skipped_edges"] == [off.id]
        assert f"node {off.id}" in output(hub.attempt("grant", "add", "anonymous", "pull", "public/*"))

        hub.admin("edge", "set", "--max-absence", "3d")
        # Through an edge, which has not pinged the other.
        assert on.admin("health")["edges"] == {"ready": 1, "not_ready": 0, "unreachable": 1}
        checked = hub.attempt("check")
        assert (checked.returncode, checked.stderr) == (
            0,
            f"clusterctl: skipping edge nodes that are unreachable: node {off.id}\n",
        )
        hub.admin("certs", "status")
        hub.admin("edge", "set", "--max-absence", "1s")
        hub.says("this edge has been absent for", "health")

        off.resume()
        wait_for(lambda: hub.admin("edge", "list")[1]["absent_ms"] is None, "the return", 60)
        hub.says("the cluster is healthy", "health")

        off.kill()
        hub.admin("edge", "set", "--max-absence", "0s")
        wait_for(lambda: hub.admin("edge", "list")[1]["absent_ms"] is not None, "the absence", 60)
        assert re.search(f"node {off.id} is an absent edge .*refused", hub.attempt("check").stderr)
        hub.says("pass --remove-absent-edges", "certs", "rotate")
        assert len(hub.admin("member", "list")) == 3
        rotated = hub.attempt("certs", "rotate", "--remove-absent-edges")
        assert rotated.returncode == 0, output(rotated)
        assert f"node {off.id} may serve the old images" in rotated.stderr
        assert hub.admin("health")["edges"] == {"ready": 1, "not_ready": 0, "unreachable": 0}
        fleet.push(hub)
        assert fleet.pull_all(on)

        off.wipe()
        shutil.copy(hub.config.with_suffix(".secret"), off.config.with_suffix(".secret"))
        off.start()
        off.wait_ready()
        assert fleet.pull_all(off)


def test_an_edge_learns_of_a_route_target_from_the_leader():
    proxies = {"ARGOSY__HTTP__TRUSTED_PROXIES": '["127.0.0.1"]'}
    with regions(["hub"], ["east", "west"]) as cluster:
        hub, asked, target = cluster.nodes
        cluster.network.cut_link(asked, target)
        asked.stop()
        asked.environment |= proxies
        asked.start()
        asked.wait_ready()
        layer = random.randbytes(1 << 20)
        hub.registry().image("app", "v1", [layer])
        admin(hub, "route", "add", "10.4.0.0/16", "--region", "west")
        assert admin(asked, "route", "explain", "10.4.0.9")["nodes"][0]["obstacle"] == ""

        def download():
            return asked.registry().blob("app", sha256(layer), headers={"X-Forwarded-For": "10.4.0.9"})

        wait_for(lambda: download().status == 307, "a redirect", 20)
        assert target.host in expect(download(), 307).header("Location")
        target.kill()
        wait_for(lambda: download().body == layer, "the edge serves the layer itself", 20)


def test_an_edge_that_returns_without_a_way_to_the_leader_blocks_no_collection_or_rotation(tmp_path):
    with contextlib.closing(Network()) as network, Regions(["hub", "east"], "", network) as cluster:
        hub, edge = cluster.nodes
        # A rotation rewrites these files, and other tests share the original.
        own = shutil.copy(os.environ["CLUSTERCTL_SECRET_FILE"], tmp_path / "secret")
        for node in cluster.nodes:
            node.environment["ARGOSY__CLUSTER__SECRET_FILE"] = str(shutil.copy(own, node.directory / "secret"))
        form(cluster, ["hub"], ["east"])
        edge.kill()
        wait_for(lambda: admin(hub, "edge", "list")[0]["absent_ms"] is not None, "the absence", 60)
        cluster.network.cut_way(edge, hub)
        edge.start()
        wait_for(lambda: admin(hub, "edge", "list")[0]["state"] != "unreachable", "its response", 60)
        assert admin(hub, "gc", "run", "--now", "--yes")["skipped_edges"] == [edge.id]
        admin(hub, "--secret-file", own, "certs", "rotate", "--remove-absent-edges")
        assert len(admin(hub, "--secret-file", own, "member", "list")) == 1
        assert (hub.directory / "secret").read_text() == own.read_text() != (edge.directory / "secret").read_text()
