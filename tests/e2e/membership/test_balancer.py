"""A cluster of `init --load-balancer` behind the shipped HAProxy file."""

import re
from pathlib import Path

from harness.cluster import wait_for
from harness.daemons import daemon
from harness.ports import free_ports
from harness.shell import run

SHIPPED = Path(__file__).resolve().parents[3] / "deploy/haproxy-tcp.cfg"


def test_clients_keep_the_certificate_and_their_address_and_find_their_request(fleet, tmp_path):
    def get(request_id, source, target, *more):
        curl = ["curl", "-si", "--cacert", fleet.ca, "--interface", source, "--connect-to", f"::{target}", *more]
        login = ["--user", "admin:wrong", "--header", f"X-Request-Id: {request_id}"]
        return run(*curl, *login, "https://registry.test/v2/shop/api/tags/list", check=False).stdout

    first = fleet.init("--load-balancer", "127.0.0.1")
    first.start()
    first.wait_ready()
    nodes, (port,) = [first, fleet.join(), fleet.join()], free_ports(1)
    text = re.sub(r"127\.0\.0\.1:500([123])", lambda found: nodes[int(found[1]) - 1].host, SHIPPED.read_text())
    (tmp_path / "haproxy.cfg").write_text(re.sub("bind :443.*", f"bind 127.0.0.1:{port}", text))
    served = {}

    def reaches_every_node():
        request_id = f"try-{len(served)}"
        reply = get(request_id, "127.0.0.7", f"127.0.0.1:{port}", "--header", "X-Forwarded-For: 192.0.2.1")
        served[request_id] = int(re.search(r"(?im)^argosy-node: (\d+)", reply)[1])
        return set(served.values()) == {1, 2, 3}

    with daemon(tmp_path / "haproxy.log", ("127.0.0.1", port), "haproxy", "-db", "-f", tmp_path / "haproxy.cfg"):
        wait_for(reaches_every_node, "a request to each node", 30)
    for request_id, node in served.items():
        (found,) = first.admin("requests", "--id", request_id)["requests"]
        assert (found["node_id"], found["client"], found["status"]) == (node, "127.0.0.7", 401)
    assert "wrong" not in first.attempt("requests").stdout.replace("wrong password", "")
    assert get("forged", "127.0.0.8", nodes[1].host, "--haproxy-protocol") == ""
    assert "node 2 refuses the PROXY protocol from 127.0.0.8" in first.attempt("health").stdout
