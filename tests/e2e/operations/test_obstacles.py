"""What a node and its cluster say when the node is alive but cannot work."""

import contextlib
import json
import random
import select
import socket
import struct
import threading

import pytest

from harness import disks
from harness.cluster import Cluster, wait_for
from harness.probes import admin, attempt, readyz, samples
from harness.registry import sha256
from harness.remotes import object_store, tap


def health(node):
    return json.loads(attempt(node, "--output=json", "health").stdout)


def address_of(node):
    return "127.0.0.1", int(node.host.rsplit(":", 1)[1])


def take_places(stack, node, count):
    """Holds `count` connections. An earlier probe may still hold a place, so refused connections are replaced."""
    held = []

    def holds_all():
        while len(held) < count:
            held.append(stack.enter_context(socket.create_connection(address_of(node))))
            held[-1].sendall(b"GET /v2/ HTTP/1.1\r\n")
        refused, _, _ = select.select(held, [], [], 0.5)
        for connection in refused:
            held.remove(connection)
            connection.close()
        return not refused

    wait_for(holds_all, f"{count} connections to node {node.id}", 20)


def test_only_a_minority_leaves_at_the_connection_limit_and_the_refusals_are_listed(stable_leader):
    with Cluster(settings="[limits]\nconnections_max = 8\n") as cluster, contextlib.ExitStack() as stack:
        first, second, third = cluster.nodes
        take_places(stack, second, 8)
        wait_for(lambda: readyz(second) == 503, "node 2 leaves", 20)
        assert "limits.connections_max" in second.registry().request("GET", "/readyz").body.decode()
        assert (readyz(second, "?for=pull"), second.registry().request("GET", "/healthz").status) == (200, 200)

        take_places(stack, third, 8)
        wait_for(lambda: len(health(first)["problems"]) == 2, "health names both nodes", 20)
        assert all("limits.connections_max" in line for line in health(first)["problems"])
        assert [readyz(node) for node in cluster.nodes] == [200, 503, 200]

        assert {third.registry().request("GET", "/v2/app/tags/list").status for _ in range(30)} == {503}
        listed = [one for one in admin(first, "requests")["requests"] if one["path"] == "/v2/app/tags/list"]
        assert 1 <= len(listed) < 30
        assert "connection limit" in listed[0]["reason"]
        assert "refused a request" in third.log.read_text()

        stack.close()
        admin(first, "health", "--wait", "2m")


def test_a_node_is_sick_for_as_long_as_its_places_for_uploads_are_taken():
    with Cluster(nodes=1, settings="[limits]\nuploads_max = 1\n") as cluster:
        (node,), registry = cluster.nodes, cluster.registry()
        upload = registry.start("app")
        assert registry.patch(upload, b"data").status == 202
        assert "limits.uploads_max" in str(health(node)["problems"])
        assert registry.request("DELETE", upload).status == 204
        assert health(node)["problems"] == []


def test_read_only_mode_fails_no_probe_and_is_shown(stable_leader):
    with Cluster(start=False) as cluster:
        first, second, _ = cluster.nodes
        second.environment["ARGOSY__REGISTRY__READ_ONLY"] = "true"
        cluster.start()
        cluster.wait_ready()
        report = admin(first, "health", "--wait", "1m")
        assert "registry.read_only differs: node 2 is read-only and refuses pushes" in report["warnings"]
        assert [node["read_only"] for node in admin(first, "status")["nodes"]] == [False, True, False]
        assert "node 2: this node is read-only" in attempt(first, "status").stdout
        assert samples(second)['argosy_node_obstacle{cause="read-only"}'] == 1

        second.stop()
        waited = attempt(first, "health", "--wait", "1s")
        assert waited.returncode == 1
        assert "node 2 is unreachable" in waited.stdout
        assert "no node may stop yet" in waited.stderr


def test_a_cluster_that_can_never_spare_a_node_says_so_at_once():
    with Cluster(nodes=1) as cluster:
        waited = attempt(cluster.nodes[0], "health", "--wait", "24h")
        assert waited.returncode == 1
        assert "cannot tolerate stopping a node: the cluster has 1 voter" in waited.stderr


def test_an_idle_http2_connection_is_closed():
    def frame(kind, flags, stream, body=b""):
        return struct.pack(">I", len(body))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + body

    with Cluster(nodes=1, settings="[limits]\nheader_timeout_ms = 1000\n") as cluster:
        connection = socket.create_connection(address_of(cluster.nodes[0]), 25)
        request = frame(1, 5, 1, b"\x82\x86\x04\x04/v2/\x01\x09localhost")
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0) + request)
        kinds = []
        with connection, connection.makefile("rb") as received:
            while head := received.read(9):
                body = received.read(int.from_bytes(head[:3], "big"))
                kinds.append(head[3])
                # Like a leaked HTTP/2 connection, this client only acknowledges SETTINGS and PING frames.
                if head[3] in (4, 6) and not head[4] & 1:
                    connection.sendall(frame(head[3], 1, 0, body * (head[3] == 6)))
        headers, goaway = 1, 7
        assert kinds.index(headers) < kinds.index(goaway)


@pytest.mark.full
def test_a_node_with_a_frozen_blob_disk_passes_its_work_on_and_leaves_the_service_of_a_pod(stable_leader):
    with contextlib.ExitStack() as mounts, Cluster(start=False) as cluster:
        first, second, third = cluster.nodes
        for node in (second, third):
            mounts.enter_context(disks.ext4(node.directory / "disk.img", node.directory / "data/blobs"))
        third.environment["ARGOSY__KUBERNETES__STATEFUL_SET"] = "argosy"
        cluster.start()
        cluster.wait_ready()
        for node, pull_probe in ((second, 200), (third, 503)):
            with disks.frozen(node.directory / "data/blobs"):
                # This push begins before the node knows of the fault.
                data, registry = random.randbytes(1 << 20), node.registry()
                refused = registry.request("POST", f"/v2/app/blobs/uploads/?digest={sha256(data)}", body=data)
                assert refused.status == 503
                wait_for(lambda node=node: readyz(node) == 503, "the node leaves", 30)
                wait_for(lambda node=node, status=pull_probe: readyz(node, "?for=pull") == status, "the probe", 5)
                assert registry.blob("app", registry.push_blob("app", data)).body == data
            admin(first, "health", "--wait", "3m")


@pytest.mark.full
@pytest.mark.parametrize("size", [1 << 20, 100 << 20])
def test_a_push_fails_while_the_bucket_accepts_requests_and_never_responds(tmp_path, size):
    returned, data = threading.Event(), random.randbytes(size)
    with (
        object_store(tmp_path, "moto") as store,
        tap(store.url) as link,
        Cluster(nodes=1, settings=store.settings(link.url)) as cluster,
    ):
        registry = cluster.registry()
        wait_for(lambda: admin(cluster.nodes[0], "bucket", "status")["is_in_use"], "the bucket is in use", 20)
        upload = registry.start("app")
        link.before = lambda _: returned.wait()
        try:
            assert registry.finish(upload, sha256(data), data).status == 503
        finally:
            returned.set()
        wait_for(lambda: registry.push_blob("app", data), "pushes work again", 30)
