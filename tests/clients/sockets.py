"""The local socket: clusterctl on the machine of a node, with neither secret nor addresses."""

import json
import shutil
import stat
import tempfile

from harness.cluster import Cluster, binary
from harness.registry import check
from harness.secret import NO_SECRET
from harness.shell import run
from scenarios import scenario
from trusting import Authority, own_certificates, refused_start

SETTING = "ARGOSY__GRPC__SOCKET_FILE"
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")


def by_socket(socket, *arguments, **named):
    return run(binary("clusterctl"), "--socket", socket, "--output", "json", *arguments, **NO_SECRET, **named)


def reaches_all(socket):
    nodes = json.loads(by_socket(socket, "status"))["nodes"]
    check([node["reachable"] for node in nodes] == [True] * 3, f"{nodes}")


@scenario("socket", "the local socket opens the cluster to root and to no other user, also after a kill, and replaces no file")
def local_socket():
    with Cluster(start=False) as cluster:
        first, second, _ = cluster.nodes
        socket = first.environment[SETTING] = cluster.directory / "admin.sock"
        socket.write_text("somebody's file")
        refused_start(first, 1, "grpc.socket_file")
        check(socket.read_text() == "somebody's file", "the file was replaced")
        socket.unlink()
        cluster.start()
        reaches_all(socket)
        check(stat.S_IMODE(socket.stat().st_mode) == 0o600, f"{socket.stat()}")
        cluster.directory.chmod(0o755)
        program = shutil.copy(binary("clusterctl"), cluster.directory)
        # Kept out by the file first, then by the node.
        for mode in (0o600, 0o666):
            socket.chmod(mode)
            denied = run(*NOBODY, program, "--socket", socket, "status", check=False)
            check(denied.returncode == 1 and "permission denied; run as root" in denied.stderr, f"{denied}")
        first.kill()
        dead = by_socket(socket, "status", check=False)
        check(dead.returncode == 3 and len(dead.stderr.splitlines()) == 1, f"{dead}")
        first.start()
        cluster.wait_ready()
        reaches_all(socket)
        second.kill()
        second.environment[SETTING] = socket
        refused_start(second, 1, "grpc.socket_file")


@scenario("socket-own-authority", "the local socket with an operator's own authority; the node's key is written nowhere")
def with_own_authority():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        own_certificates(cluster, Authority(home, "ours"))
        socket = cluster.nodes[0].environment[SETTING] = cluster.directory / "admin.sock"
        cluster.start()
        reaches_all(socket)
        copy = cluster.directory / "operator.pem"
        refused = by_socket(socket, "certs", "operator", "--out", copy, check=False)
        check(refused.returncode == 1 and "external CA" in refused.stderr and not copy.exists(), f"{refused}")
