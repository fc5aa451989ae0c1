"""Request memory is bounded for the whole node, and small requests are served beside large ones."""

import contextlib
import random
import socket
from collections import Counter

import pytest

from faults import whole
from harness.cluster import Cluster, wait_for
from harness.probes import peak_memory_mib, samples
from harness.registry import expect, in_parallel

REPO = "team/app"
USED = "argosy_registry_request_memory_bytes"


def large_manifest(registry):
    return registry.image(REPO, push=False, annotations={"pad": "00000000" + random.randbytes(2_090_000).hex()}).body


def variant(body, number):
    return body.replace(b'"pad":"00000000', b'"pad":"%08d' % number, 1)


def stalled(stack, node, request):
    """Sends a request and reads nothing."""
    connection = stack.enter_context(socket.socket())
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(node.registry().client.endpoints[0])
    connection.sendall(request.encode())
    return connection


def test_large_requests_are_refused_beyond_the_budget_and_small_ones_served():
    settings = '[limits]\nrequest_memory_bytes = "16MiB"\nrequest_deadline_ms = "2s"\n'
    with Cluster(1, settings) as cluster:
        (node,) = cluster.nodes
        registry = node.registry()
        body = large_manifest(registry)
        with contextlib.ExitStack() as stack:
            stalled(
                stack, node, f"PUT /v2/{REPO}/manifests/a HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
            )
            wait_for(lambda: samples(node)[USED] >= len(body), "the stalled push holds the share", 20)
            assert expect(registry.put_manifest(REPO, "b", body), 429).header("Retry-After")
            whole(registry, REPO, registry.image(REPO, "small"), "small")
        wait_for(lambda: samples(node)[USED] == 0, "the memory is released", 20)


def test_500_slow_readers_share_one_manifest():
    with Cluster(1) as cluster, contextlib.ExitStack() as stack:
        (node,) = cluster.nodes
        registry = node.registry()
        body = large_manifest(registry)
        registry.push_manifest(REPO, "large", body)
        readers = [
            stalled(stack, node, f"GET /v2/{REPO}/manifests/large HTTP/1.1\r\nHost: a\r\n\r\n") for _ in range(500)
        ]
        assert {reader.recv(12) for reader in readers} == {b"HTTP/1.1 200"}
        assert registry.manifest(REPO, "large").body == body
        print(f"peak: {peak_memory_mib(node)} MiB")
        assert peak_memory_mib(node) < 512


@pytest.mark.full
@pytest.mark.usefixtures("stable_leader")
@pytest.mark.parametrize("nodes", [1, 3])
def test_150_concurrent_pushes_of_large_manifests(nodes):
    with Cluster(nodes) as cluster:
        registry = cluster.nodes[0].registry(300)
        body = large_manifest(registry)
        puts = in_parallel(
            lambda number: registry.put_manifest(REPO, f"v{number}", variant(body, number)), range(150), 150
        )
        statuses, peaks = Counter(put.status for put in puts), [peak_memory_mib(node) for node in cluster.nodes]
        print(f"statuses: {statuses}, peaks: {peaks} MiB")
        assert statuses[201] >= 16
        assert set(statuses) <= {201, 429}
        assert max(peaks) < 512


def test_healthz_responds_at_the_connection_limit():
    with Cluster(1, "[limits]\nconnections_max = 4\n") as cluster, contextlib.ExitStack() as stack:
        (node,) = cluster.nodes
        registry = node.registry()

        def is_full():
            stalled(stack, node, "GET")
            return registry.request("GET", "/v2/").status == 503

        wait_for(is_full, "the connection limit", 20)
        assert expect(registry.request("GET", "/healthz"), 200).body == b"ok\n"
