"""Machines that change their address, are cut off, or lose power."""

import concurrent.futures
import http.client
import json
import random
import re
import shutil
import socket

import pytest

from harness.balancers import DEPLOY
from harness.cluster import Cluster, binary, wait_for
from harness.daemons import daemon
from harness.machines import INTERFACE, Apart, InstalledMachines, Machines
from harness.network import Network
from harness.ports import free_ports
from harness.probes import readyz
from harness.registry import sha256
from harness.shell import run

NETWORK = "198.19.94"


@pytest.mark.parametrize("flags", ["", f"--grpc {NETWORK}.1:5100"], ids=["any-address", "bound-address"])
def test_clusterctl_reaches_its_own_node_after_the_machine_has_changed_its_address(flags):
    def warnings(access):
        return str(json.loads(machines.type(1, f"clusterctl {access} --output json health"))["warnings"])

    with InstalledMachines(NETWORK, [1]) as machines:
        for program in ("argosy", "clusterctl"):
            shutil.copy(binary(program), machines.file(1, "/usr/local/bin"))
        machines.type(1, f"mkdir -m 700 /run/argosy; argosy init --host registry.test {flags}")
        serve = "ARGOSY__GRPC__SOCKET_FILE=/run/argosy/admin.sock argosy serve --config /etc/argosy.toml"
        machines.type(1, f"{serve} >serve.log 2>&1 </dev/null & echo $! >pid")
        machines.type(1, "for _ in $(seq 200); do clusterctl health && exit; sleep 0.3; done; cat serve.log; false")
        assert "does not have" not in warnings("")

        machines.type(1, f"ip address flush dev {INTERFACE}; ip address add {NETWORK}.21/24 dev {INTERFACE}")
        for access in ("", "--secret-file /etc/argosy.secret"):
            assert f"replace it with {NETWORK}.21 in the `[grpc]` section" in warnings(access)
        if flags:
            machines.type(1, "kill $(cat pid); until grep -q 'node stopped' serve.log; do sleep 0.1; done", 60)
            wait_for(lambda: "does not have that address" in machines.type(1, f"{serve} || true", 60), "the hint", 20)


def test_clusterctl_prefers_an_endpoint_that_has_a_quorum():
    with Cluster(network=Network()) as cluster:
        first = cluster.nodes[0]
        cluster.network.cut(first)
        wait_for(lambda: [readyz(node) for node in cluster.nodes] == [503, 200, 200], "the partition shows", 30)
        endpoints = ",".join(node.grpc for node in cluster.nodes)
        added = run(binary("clusterctl"), "--endpoints", endpoints, "robot", "add", "ci", check=False)
        assert (added.returncode, "trying the next endpoint" in added.stderr) == (0, True), added


@pytest.mark.full
def test_haproxy_ends_transfers_with_a_machine_that_has_lost_power(tmp_path):
    layer, (port,) = random.randbytes(64 << 20), free_ports(1)

    def ends(transfer):
        """A timeout of the client is not caught. It would mean that the balancer has kept the connection open."""
        try:
            return transfer()
        except (ConnectionError, http.client.HTTPException):
            return "broken off"

    def finish_upload():
        upload.send(layer[1 << 20 :])
        return "broken off" if upload.getresponse().status >= 500 else "accepted"

    with Machines(NETWORK, [1]) as machines:
        machines.plug_this_process(200)
        with Apart(machines) as cluster:
            (node,) = cluster.nodes
            node.start()
            node.wait_ready()
            node.registry().push_blob("app", layer)
            text = re.sub(r"127\.0\.0\.1:500[123]", node.host, (DEPLOY / "haproxy.cfg").read_text())
            (tmp_path / "haproxy.cfg").write_text(re.sub("bind :5000.*", f"bind 127.0.0.1:{port}", text))
            with daemon(tmp_path / "log", ("127.0.0.1", port), "haproxy", "-db", "-f", tmp_path / "haproxy.cfg"):
                download, upload = (http.client.HTTPConnection("127.0.0.1", port, timeout=200) for _ in range(2))
                download.connect()
                download.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
                download.request("GET", f"/v2/app/blobs/{sha256(layer)}")
                response = download.getresponse()
                assert response.status == 200
                target = f"/v2/other/blobs/uploads/?digest={sha256(layer)}"
                upload.request("POST", target, layer[: 1 << 20], {"Content-Length": str(len(layer))})
                machines.cable(1, "down")
                with concurrent.futures.ThreadPoolExecutor() as pool:
                    assert list(pool.map(ends, [response.read, finish_upload])) == ["broken off"] * 2
