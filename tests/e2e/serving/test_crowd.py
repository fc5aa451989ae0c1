"""A rollout: many machines connect, log in and pull one layer at the same moment."""

import contextlib
import http.client
import random
import re
import signal
import socket
import ssl
from pathlib import Path

from harness import pki
from harness.cluster import Cluster
from harness.logins import add_user
from harness.probes import admin

LOGINS, PULLS = 400, 80


def bytes_read(node):
    return int(re.match(r"rchar: (\d+)", Path(f"/proc/{node.process.pid}/io").read_text())[1])


def response_of(link):
    response = http.client.HTTPResponse(link)
    response.begin()
    return response


def test_a_crowd_is_queued_and_shares_one_password_check():
    with Cluster(1) as cluster, contextlib.ExitStack() as stack:
        (node,) = cluster.nodes
        login = add_user(node, "fleet", "pull")
        admin(node, "auth", "enable")
        links = [stack.enter_context(socket.socket()) for _ in range(LOGINS)]
        node.process.send_signal(signal.SIGSTOP)
        stack.callback(node.process.send_signal, signal.SIGCONT)
        for link in links:
            link.settimeout(60)
            link.connect(node.registry().client.endpoints[0])
            link.sendall(f"GET /v2/token HTTP/1.1\r\nHost: x\r\nAuthorization: {login}\r\n\r\n".encode())
        node.process.send_signal(signal.SIGCONT)
        assert {response_of(link).status for link in links} == {200}


def test_pulls_over_tls_share_their_reads(tmp_path):
    ca, layer = pki.issue(tmp_path, "ca"), random.randbytes(6 << 20)
    with Cluster(1) as cluster, contextlib.ExitStack() as stack:
        (node,) = cluster.nodes
        digest = node.registry().push_blob("app", layer)
        with (node.directory / "config.toml").open("a") as config:
            config.write(pki.tls_settings(pki.issue(tmp_path, "server", ca, ("127.0.0.1",))))
        node.restart()
        node.wait_ready()
        context, links = ssl.create_default_context(cafile=ca.file), []
        for _ in range(PULLS):
            link = stack.enter_context(socket.socket())
            link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            link.connect(node.registry().client.endpoints[0])
            links.append(stack.enter_context(context.wrap_socket(link, server_hostname="127.0.0.1")))
        assert links[0].cipher()[0] == "TLS_AES_128_GCM_SHA256"
        before = bytes_read(node)
        for link in links:
            link.sendall(f"GET /v2/app/blobs/{digest} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        responses = [response_of(link) for link in links]
        for start in range(0, len(layer), 1 << 16):
            assert all(response.read(1 << 16) == layer[start : start + (1 << 16)] for response in responses)
        # The first client is alone until the second comes.
        assert bytes_read(node) - before < 5 * len(layer)
