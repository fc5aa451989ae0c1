"""Pulls go on without a quorum: at the level `available`, on an edge, and through the shipped balancers."""

import contextlib
import re
from collections import Counter

import pytest

from addresses import MOVING, PORT, Switched, holder, keepalived
from balanced import balancer
from drivers import Skopeo, client
from edges import WithEdge
from faults import patiently, whole
from harness.cluster import Cluster, wait_for
from harness.http_raw import Client
from harness.machines import Apart
from harness.network import Network
from harness.probes import readyz, samples
from harness.registry import Registry, expect
from harness.shell import run
from nginx import nginx
from operating import clusterctl, complete
from tools import pulled

REPO = "team/app"
AVAILABLE = '[registry]\nread_level = "available"\n'
# With these rules a node reaches no peer, while clients and keepalived still reach its machine.
NO_PEERS = """table inet cut {
    chain input { type filter hook input priority 0; tcp dport 5100 drop; tcp sport 5100 drop; }
}
"""


def pushed(cluster):
    image = patiently(lambda: cluster.registry().image(REPO, "v1"))
    wait_for(lambda: complete(cluster.nodes[0], 3), "three copies", 30)
    for node in cluster.running():
        patiently(lambda node=node: whole(node.registry(), REPO, image, "v1"))
    return image


def age_ms(response):
    return int(re.match(r"ms=(\d+);", response.header("Argosy-Lag"))[1])


def test_pulls_survive_a_lost_quorum_and_a_restart():
    with Cluster(3, AVAILABLE) as cluster, client(Skopeo) as skopeo:
        node, *others = cluster.nodes
        made, reference = skopeo.make(), f"{node.host}/{REPO}:real"
        skopeo.push(made, reference)
        image, registry = pushed(cluster), node.registry()
        wait_for(lambda: not registry.manifest(REPO, "v1").header("Argosy-Lag"), "a linearizable read", 20)
        for other in others:
            other.kill()
        assert age_ms(expect(registry.manifest(REPO, "v1"), 200)) > 0
        assert (readyz(node), readyz(node, "?for=pull"), readyz(node, "?for=tea")) == (503, 200, 400)
        expect(registry.manifest(REPO, "v1", headers={"Argosy-Read": "available; max-ms=1"}), 503)
        node.kill()
        node.start()
        wait_for(lambda: readyz(node, "?for=pull") == 200, "the restarted node serves pulls", 20)
        whole(registry, REPO, image, "v1")
        pulled(skopeo, made, reference)
        # It cannot know that nobody pushed this.
        expect(registry.manifest(REPO, "unknown"), 503)


@pytest.mark.full
def test_the_documented_edge_needs_no_link():
    with contextlib.closing(Network(0.025)) as network, WithEdge(network) as cluster:
        first, *_, edge = cluster.nodes
        # Or the voters would learn its direct address, which the cut does not affect.
        edge.environment["ARGOSY__GRPC__ADVERTISE"] = network.link(first, edge)
        for node in cluster.nodes:
            node.start()
        edge.wait_answers()
        clusterctl(first, "member", "add", f"4={network.link(first, edge)}")
        image = pushed(cluster)
        wait_for(lambda: samples(edge)["argosy_cache_blobs"] == 2, "the image is cached", 20)
        before = samples(edge)
        whole(edge.registry(), REPO, image, "v1")
        changed = {series for series, value in samples(edge).items() if "_reads" in series and value != before[series]}
        assert changed == {'argosy_registry_reads{level="tags"}'}
        network.cut(edge)
        edge.restart()
        wait_for(lambda: readyz(edge, "?for=pull") == 200, "the edge serves pulls", 20)
        assert readyz(edge) == 503
        whole(edge.registry(), REPO, image, "v1")


def statuses(url, reads=100):
    registry = Registry(Client([url], 60))
    return Counter(registry.manifest(REPO, "v1").status for _ in range(reads))


@pytest.mark.full
def test_haproxy_sends_no_pull_to_a_dead_node():
    with Cluster(3, AVAILABLE) as cluster, balancer(cluster) as front:
        pushed(cluster)
        for node in cluster.nodes[1:]:
            node.kill()
        wait_for(lambda: all(row["status"] == "DOWN" for row in front.servers()), "no node is ready", 20)
        assert statuses(front.url, 400) == {200: 400}


@pytest.mark.full
@pytest.mark.usefixtures("stable_leader")
def test_nginx_keeps_serving_after_a_503_from_every_node():
    with Cluster(3, AVAILABLE + '[limits]\nrequest_deadline_ms = "5s"\n') as cluster, nginx(cluster) as front:
        pushed(cluster)
        registry, (first, second, owner) = Registry(Client([front.url], 60)), cluster.nodes
        upload = owner.registry().start(REPO)
        owner.kill()
        wait_for(lambda: first.registry().image(REPO), "a leader", 20)
        expect(registry.request("GET", upload), 503)
        assert statuses(front.url) == {200: 100}
        second.kill()
        expect(registry.manifest(REPO, "unknown"), 502, 503)
        wait_for(lambda: readyz(first) == 503, "the lost quorum is noticed", 20)
        expect(registry.manifest(REPO, "unknown"), 502, 503)
        assert statuses(front.url) == {200: 100}


@pytest.mark.full
def test_keepalived_prefers_a_quorum_and_stays_without_one(tmp_path):
    with Switched() as machines, Apart(machines, AVAILABLE) as cluster:
        for node in cluster.nodes:
            node.environment = {"ARGOSY__HTTP__LISTEN": f"0.0.0.0:{PORT}", "ARGOSY__HTTP__ADVERTISE": node.host}
        cluster.start()
        image, moving = pushed(cluster), Registry(Client([f"http://{MOVING}:{PORT}"], timeout=5))
        with keepalived(machines, tmp_path):
            wait_for(lambda: holder(machines), "a machine has the address", 30)
            first = cluster.nodes[holder(machines) - 1]
            run(*first.wrapper, "nft", "--file", "-", stdin=NO_PEERS)
            wait_for(lambda: holder(machines) not in (None, first.id), "the address moves to the quorum", 30)
            for node in cluster.nodes:
                if node is not first:
                    node.kill()
            wait_for(lambda: holder(machines) == first.id, "the address returns to the last node", 30)
            wait_for(lambda: whole(moving, REPO, image, "v1") is None, "a pull without a quorum", 20)
