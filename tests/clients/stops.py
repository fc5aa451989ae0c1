"""Stopping a node on purpose: nobody notices."""

import os
import socket
import threading
import time

from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken, build_head, with_query
from harness.registry import OCTETS, check, expect, sha256
from operating import clusterctl, status
from scenarios import scenario

BLOB_BYTES = 32 << 20


@scenario("graceful-stop", "SIGTERM: readiness goes off, transfers in flight end whole, exit code 0")
def graceful_stop():
    # The time for transfers is not what this is about.
    with Cluster(settings="[limits]\ndrain_ms = 120000\n") as cluster:
        for node in cluster.nodes:
            registry, data = node.registry(), os.urandom(BLOB_BYTES)
            digest = registry.push_blob("team/app", data)
            upload = with_query(registry.start("team/app"), f"digest={sha256(data + b'!')}")
            codes = []
            with registry.client.connect() as download, registry.client.connect() as push:
                download.send(build_head("GET", f"/v2/team/app/blobs/{digest}", "x"))
                headers = {**OCTETS, "Content-Length": str(len(data) + 1), "Expect": "100-continue"}
                push.send(build_head("PUT", upload, "x", headers) + data[:1000])
                # Both are in flight once something comes back.
                check(push._head().status == 100, "the upload does not begin")
                check(download.socket.recv(1, socket.MSG_PEEK), "the download does not begin")
                stopper = threading.Thread(target=lambda: codes.append(node.stop()))
                stopper.start()
                time.sleep(0.5)
                wait_for(lambda: not_ready(node), "a stopping node says that it is not ready", 20)
                push.send(data[1000:] + b"!")
                expect(push.read("PUT"), 201)
                check(download.read().body == data, "the download was cut off")
            stopper.join()
            check(codes == [0], f"exit codes {codes}")
            for other in cluster.nodes:
                if other is not node:
                    other.registry().holds("team/app", sha256(data + b"!"), data + b"!")
            node.start()
            node.wait_ready()


@scenario("stop-alone", "SIGTERM of a leader whose peers are dead: it does not wait for them")
def stop_alone():
    with Cluster() as cluster:
        for first in (0, 1):
            survivor, others = cluster.nodes[first], cluster.nodes[:first] + cluster.nodes[first + 1:]
            lead(survivor)
            for node in others:
                node.kill()
            code = survivor.stop()
            check(code == 0, f"exit code {code}")
            check("leadership transfer to node" not in survivor.log.read_text(), "it waited for peers that are dead")
            cluster.start()


def lead(node):
    """Makes this node the leader. An election may come between."""
    def leads():
        clusterctl(node, "leader", "transfer", str(node.id))
        return status(node)["leader"] == node.id

    wait_for(leads, f"node {node.id} leads", 60)


def not_ready(node):
    """503, or not even listening any more."""
    try:
        return node.registry(timeout=5).request("GET", "/readyz").status == 503
    except (Broken, OSError):
        return True


@scenario("restart-others", "nodes restarted one by one under load: nothing fails through the others", slow=True)
def restart_others():
    with Cluster() as cluster:
        for node in cluster.nodes:
            others = [one for one in cluster.nodes if one is not node]
            failures, stopping = [], threading.Event()

            def push(one):
                while not stopping.is_set():
                    try:
                        one.registry().image(f"team/app{one.id}", "latest")
                    except Exception as error:  # Collected: a thread cannot fail the scenario itself.
                        failures.append(f"through node {one.id}: {error}")

            threads = [threading.Thread(target=push, args=(one,)) for one in others]
            for thread in threads:
                thread.start()
            time.sleep(1)
            code = node.stop()
            node.start()
            node.wait_ready()
            stopping.set()
            for thread in threads:
                thread.join()
            check(code == 0, f"exit code {code}")
            check(not failures, f"{len(failures)} failures while node {node.id} restarted: {failures[:2]}")
