"""A node under a memory limit delays or refuses work, and is not killed. The tests need root, to make a cgroup."""

import contextlib
import os
import random
import socket
from pathlib import Path

import pytest

from faults import whole
from harness.cluster import Cluster, wait_for
from harness.probes import attempt
from harness.registry import OCI_MANIFEST, descriptor, encode, expect, in_parallel, next_link, sha256

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("stable_leader")]
LIMIT_BYTES = 256 << 20


@contextlib.contextmanager
def cgroup(name):
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    parent, limit = (f"memory{own['memory']}", "memory.limit_in_bytes") if "memory" in own else ("", "memory.max")
    group = Path("/sys/fs/cgroup", parent, f"argosy-test-{os.getpid()}-{name}")
    group.mkdir()
    try:
        (group / limit).write_text(str(LIMIT_BYTES))
        yield group
    finally:
        wait_for(lambda: group.rmdir() is None, "the cgroup is empty", 10)


@contextlib.contextmanager
def limited(nodes, settings="", witness=False):
    with contextlib.ExitStack() as stack:
        groups = [stack.enter_context(cgroup(number)) for number in range(nodes)]
        cluster = stack.enter_context(Cluster(nodes, settings, start=False))
        for node, group in zip(cluster.nodes, groups, strict=True):
            node.wrapper = ["sh", "-c", 'echo $$ > "$0"/cgroup.procs; exec "$@"', str(group)]
        if witness:
            cluster.nodes[-1].environment = {"ARGOSY__NODE__BLOBS": "none"}
        cluster.start()
        yield cluster.nodes
        assert [node.process.poll() for node in cluster.nodes] == [None] * nodes


def test_paused_and_abandoned_uploads_leave_room_for_a_push():
    with limited(3) as (node, _, other), contextlib.ExitStack() as stack:
        registry, start = node.registry(), random.randbytes(700_000)

        def pause(number):
            connection = stack.enter_context(socket.create_connection(registry.client.endpoints[0]))
            target = f"/v2/app/blobs/uploads/?digest={sha256(str(number).encode())}"
            connection.sendall(f"POST {target} HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\n".encode() + start)

        in_parallel(pause, range(400))
        in_parallel(lambda _: expect(registry.patch(registry.start("app"), start), 202), range(400))
        whole(other.registry(), "app", registry.image("app", "v1", [random.randbytes(20 << 20)]), "v1")


def test_large_referrers_are_listed_in_pages():
    with limited(1) as (node,):
        registry = node.registry()
        image = registry.image("app", "v1")
        subject = descriptor(OCI_MANIFEST, image.body)
        for _ in range(24):
            registry.image("app", subject=subject, annotations={str(key): "x" * 3500 for key in range(1024)})

        def count(_):
            target, found = f"/v2/app/referrers/{image.digest}", 0
            while target:
                page = expect(registry.request("GET", target), 200, 429)
                if page.status == 200:
                    target, found = next_link(page), found + len(page.json()["manifests"])
            return found

        assert set(in_parallel(count, range(16))) == {24}


def test_health_names_a_setting_that_cannot_fit():
    with limited(1, '[limits]\nrequest_memory_bytes = "256MiB"\n') as (node,):
        assert "lower or remove `limits.request_memory_bytes`" in attempt(node, "health").stdout


def test_slow_clients_of_a_witness_do_not_hold_up_other_pulls():
    with limited(3, witness=True) as (holder, _, witness), contextlib.ExitStack() as stack:
        data, registry = random.randbytes(40 << 20), witness.registry(20)
        digest = holder.registry().push_blob("app", data)
        for _ in range(20):
            connection = stack.enter_context(socket.create_connection(registry.client.endpoints[0], 20))
            connection.sendall(f"GET /v2/app/blobs/{digest} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            assert connection.recv(12) == b"HTTP/1.1 200"
        registry.holds("app", digest, data)


def test_a_burst_of_large_referrers_is_replicated():
    with limited(3) as nodes:
        registry = nodes[0].registry()
        subject = descriptor(OCI_MANIFEST, registry.image("app", "v1").body)
        fields = registry.manifest("app", "v1").json() | {"subject": subject}

        def push(number):
            body = encode(fields | {"annotations": {"x": random.randbytes(2_000_000).hex()}})
            return expect(nodes[number % 3].registry(300).put_manifest("app", sha256(body), body), 201, 429).status

        assert in_parallel(push, range(45), 30).count(201) >= 10
