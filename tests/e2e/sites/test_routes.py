"""Downloads that routes send to the nearest node."""

import random
from urllib.parse import urlsplit

import pytest

from harness import pki
from harness.cluster import wait_for
from harness.logins import add_user, caller
from harness.probes import admin, attempt, samples
from harness.regions import regions
from harness.registry import expect, in_parallel, sha256

LAYER = random.randbytes(1 << 20)
CLIENT = {"X-Forwarded-For": "10.4.0.9"}


@pytest.fixture(scope="module")
def routed():
    with regions(["hub"], ["asia", "asia"]) as cluster:
        hub = cluster.nodes[0]
        hub.stop()
        hub.environment["ARGOSY__HTTP__TRUSTED_PROXIES"] = '["127.0.0.1"]'
        hub.start()
        hub.wait_ready()
        registry = caller(add_user(hub, "ann", "push"), hub)
        admin(hub, "auth", "enable")
        admin(hub, "route", "add", "10.4.0.0/16", "--region", "asia")
        image = registry.image("app", "v1", [LAYER])
        wait_for(lambda: all(not node["obstacle"] for node in explain(hub)["nodes"]), "both edges", 20)
        # Both edges have to know the layer, and the hub learns that from a ping.
        for edge in cluster.nodes[1:]:
            admin(hub, "member", "drain", edge.id)
            wait_for(lambda: download(registry).status == 307, "a redirect to the other edge", 20)
            admin(hub, "member", "drain", edge.id, "--undo")
        yield cluster, registry, image


def explain(node, address="10.4.0.9"):
    return admin(node, "route", "explain", address)


def download(registry, data=LAYER, name="app", headers=CLIENT):
    return registry.blob(name, sha256(data), headers=headers)


def target(cluster, response):
    url = urlsplit(expect(response, 307).header("Location"))
    return next(node for node in cluster.nodes if node.host == url.netloc), f"{url.path}?{url.query}"


def test_a_crowd_gets_a_layer_from_the_edge_and_it_crosses_once(routed):
    cluster, registry, image = routed
    before = cluster.crossed()

    def pull(_):
        edge, path = target(cluster, download(registry))
        return caller("Bearer for-another-host", edge).request("GET", path).body

    assert in_parallel(pull, range(20)) == [LAYER] * 20
    assert cluster.crossed() - before < 1.5 * len(LAYER)
    assert download(registry, image.config).body == image.config
    assert download(registry, headers={"X-Forwarded-For": "10.4.0.9, 10.9.0.1"}).body == LAYER
    assert explain(cluster.nodes[0], "10.9.0.1")["network"] == ""
    expect(download(caller(None, cluster.nodes[0])), 401)
    expect(download(registry, name="other"), 404)


def test_the_url_opens_one_blob_and_stays_out_of_the_logs(routed):
    cluster, registry, image = routed
    edge, path = target(cluster, download(registry))
    signature, stranger = path.partition("=")[2], caller(None, edge)
    assert stranger.request("GET", path, {"Range": "bytes=5-9"}).body == LAYER[5:10]
    for other in (path.replace(sha256(LAYER), sha256(image.config)), path.replace("/app/", "/b/"), path[:-4]):
        expect(stranger.request("GET", other), 403)
    expect(stranger.request("GET", path.replace(signature, "open")), 403)
    expect(stranger.request("DELETE", path), 401)
    expect(stranger.request("GET", f"/v2/app/manifests/v1?{path.partition('?')[2]}"), 401)
    expect(caller(f"Bearer {signature}", edge).manifest("app", "v1"), 401)
    wait_for(lambda: "user:ann" in edge.log.read_text(), "the principal in the log", 10)
    assert not any(signature[-20:] in node.log.read_text() for node in cluster.nodes)


def test_no_redirect_leaves_https_or_the_regions_of_a_rule(routed, tmp_path):
    cluster, registry, _ = routed
    assert download(registry, headers={**CLIENT, "X-Forwarded-Proto": "https"}).body == LAYER
    (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "bound"\nregions = ["hub"]\n')
    layer = random.randbytes(1 << 20)
    registry.image("bound", "v1", [layer])
    admin(cluster.nodes[0], "placement", "set", tmp_path / "rules.toml")
    assert download(registry, layer, "bound").body == layer


def test_mistakes_in_routes_are_named(routed):
    hub = routed[0].nodes[0]
    assert "you may mean 10.5.0.0/16" in attempt(hub, "route", "add", "10.5.0.1/16", "--region", "asia").stderr
    assert "no node" in attempt(hub, "route", "add", "10.5.0.1", "--region", "Asia").stderr
    assert "the region Asia" in str(admin(hub, "health")["warnings"])
    admin(hub, "route", "remove", "10.5.0.1")
    wait_for(lambda: "the region Asia" not in str(admin(hub, "health")), "the warning ends", 10)
    assert admin(hub, "route", "list") == [{"network": "10.4.0.0/16", "region": "asia"}]


def test_redirects_leave_a_drained_node(routed):
    cluster, registry, _ = routed
    first, _ = target(cluster, download(registry))
    admin(cluster.nodes[0], "member", "drain", first.id)
    assert target(cluster, download(registry))[0] is not first
    assert "it is drained" in str(explain(cluster.nodes[0]))
    admin(cluster.nodes[0], "member", "drain", first.id, "--undo")


def test_redirects_leave_a_node_that_hangs(routed):
    cluster, registry, _ = routed
    # On a busy machine, the preferred edge can miss a ping. The test would then pause the other edge, and redirects
    # would return to the preferred one before the hub notices the hang.
    wait_for(lambda: "it is unreachable" not in str(explain(cluster.nodes[0])), "both edges are reachable", 20)
    first, _ = target(cluster, download(registry))
    first.pause()
    try:
        wait_for(lambda: target(cluster, download(registry))[0] is not first, "the other edge", 30)
        assert "it is unreachable" in str(explain(cluster.nodes[0]))
    finally:
        first.resume()


def test_redirects_leave_a_dead_node(routed):
    cluster, registry, _ = routed
    for edge in cluster.nodes[1:]:
        edge.kill()
    series = 'argosy_redirects_total{outcome="unreachable",target="node"}'
    wait_for(lambda: download(registry).body == LAYER and series in samples(cluster.nodes[0]), "no redirect", 30, 0.2)


def test_health_names_a_node_whose_certificate_lacks_its_host(tmp_path):
    with regions(["hub"], ["asia"]) as cluster:
        hub, edge = cluster.nodes
        authority = pki.issue(tmp_path, "ca")
        server = pki.issue(tmp_path, "server", authority, ("elsewhere.test",))
        edge.stop()
        edge.environment |= {
            "ARGOSY__TLS__CERTIFICATE_FILE": str(server.file),
            "ARGOSY__TLS__KEY_FILE": str(server.key_file),
        }
        edge.environment["ARGOSY__HTTP__ADVERTISE"] = "edge.test:5000"
        edge.start()
        admin(hub, "route", "add", "127.0.0.0/8", "--region", "asia")
        wait_for(lambda: "its certificate is not valid" in attempt(hub, "health").stdout, "a warning", 30, 0.2)
        hub.registry().image("app", "v1", [LAYER])
        assert download(hub.registry()).body == LAYER

        pki.issue(tmp_path, "server", authority, ("edge.test",))
        edge.restart()
        edge.wait_ready()
        wait_for(lambda: "its certificate is not valid" not in str(admin(hub, "health")), "the warning ends", 30, 0.2)
