"""Clients and receivers that need something of their own."""

import base64
import contextlib
import itertools
import json
import random
import threading
import time

import pytest

from harness.cluster import Cluster, wait_for
from harness.daemons import daemon
from harness.logins import add_robot, ping
from harness.ports import free_ports
from harness.probes import admin, wait_for_level
from harness.receiver import receiver
from harness.registry import expect, sha256
from harness.remotes import client, object_store, tap


@pytest.mark.parametrize(
    ("agent", "is_absolute"), [("ollama/0.12.0", True), ("python-requests/2.32", True), ("docker/28", False)]
)
def test_only_clients_that_need_absolute_urls_get_them(agent, is_absolute):
    with Cluster(1) as cluster:
        started = expect(cluster.registry().request("POST", "/v2/app/blobs/uploads/", {"User-Agent": agent}), 202)
        assert started.header("Location").startswith(cluster.nodes[0].url) == is_absolute


def test_a_token_may_be_pasted_with_a_space():
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        login = base64.b64decode(add_robot(node, "ci", "pull").split()[1])
        admin(node, "auth", "enable")
        assert ping(f"Basic {base64.b64encode(login + b' ').decode()}", node) == 200


def test_chat_messages_are_paced():
    times = []
    with Cluster(1) as cluster, receiver() as chat, tap(chat.url) as watch:
        wait_for_level(cluster.nodes[0], 3)
        watch.before = lambda _: times.append(time.monotonic())
        admin(cluster.nodes[0], "webhook", "add", "chat", watch.url, "--format", "slack")
        for number in range(3):
            cluster.registry().image("app", f"v{number}")
        wait_for(lambda: len(chat.accepted()) == 3, "the messages", 30)
    assert all("app" in json.loads(post.body)["text"] for post in chat.posts)
    assert min(later - earlier for earlier, later in itertools.pairwise(times)) >= 1


@pytest.mark.full
def test_a_paused_upload_does_not_block_its_http2_connection(tmp_path):
    (port,), gate, layer = free_ports(1), threading.Event(), random.randbytes(96 << 20)
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(object_store(tmp_path, "minio"))
        watch = stack.enter_context(tap(store.url))
        (node,) = stack.enter_context(Cluster(1, store.settings(watch.url))).nodes
        (tmp_path / "haproxy.cfg").write_text(
            "global\n nbthread 1\ndefaults\n mode http\n timeout connect 9s\n timeout client 5m\n timeout server 5m\n"
            f"listen registry\n bind 127.0.0.1:{port}\n http-reuse always\n server node {node.host} proto h2\n"
        )
        stack.enter_context(daemon(tmp_path / "log", ("127.0.0.1", port), "haproxy", "-f", tmp_path / "haproxy.cfg"))
        registry = client(f"http://127.0.0.1:{port}")
        wait_for(lambda: registry.push_blob("app") and store.names("argosy/blobs/"), "the bucket is in use", 60)
        image = registry.image("app", "v1")
        watch.before = lambda exchange: gate.wait(100) if "partNumber" in exchange.path else None
        upload = threading.Thread(target=registry.push_blob, args=("app", layer))
        upload.start()
        wait_for(lambda: watch.count("PUT", "partNumber"), "the upload waits", 30)
        time.sleep(3)
        registry.push_manifest("app", "v2", image.body)
        assert upload.is_alive()
        gate.set()
        upload.join()
        expect(registry.blob("app", sha256(layer), "HEAD"), 200)
