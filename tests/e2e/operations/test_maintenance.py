"""Tests maintenance mode on two voters and an edge, with logins."""

import re
import time
from urllib.parse import urlencode

import pytest

from harness.cluster import wait_for
from harness.logins import PASSWORD, add_user, basic, caller, ping, remote
from harness.probes import admin, attempt, readyz, wait_for_level
from harness.regions import regions
from harness.registry import expect
from harness.rest import Api
from harness.shell import run

MESSAGE = 'Back at <b>noon</b>, "probably"'
NOTICE = f"the registry is read-only for maintenance: {MESSAGE}"


@pytest.fixture(scope="module")
def cluster():
    with regions(["hub", "hub"], ["asia"], "[retention]\ninterval_ms = 200\n") as cluster:
        node = cluster.nodes[0]
        wait_for_level(node, 8)
        add_user(node, "root", "admin")
        add_user(node, "ann", "maintain")
        admin(node, "auth", "enable")
        yield cluster


@pytest.fixture
def node(cluster):
    yield cluster.nodes[0]
    admin(cluster.nodes[0], "maintenance", "off")


def metric(node):
    page = expect(caller(basic("root"), node).request("GET", "/metrics"), 200).body.decode()
    return int(re.search(r"^argosy_maintenance (\d)", page, re.M)[1])


def test_every_node_refuses_writes_with_the_message_and_still_serves_the_rest(cluster, node):
    image = caller(basic("ann"), node).image("app", "v1")
    assert admin(node, "maintenance", "on", "--message", MESSAGE)["unconfirmed_nodes"] == []
    for one in cluster.nodes:
        registry = caller(basic("ann"), one)
        for refused in [
            registry.put_manifest("app", "v2", image.body),
            registry.manifest("app", "v1", "DELETE"),
            registry.request("POST", "/v2/app/blobs/uploads/"),
        ]:
            assert expect(refused, 405).json()["errors"][0]["message"] == NOTICE
        assert expect(registry.manifest("app", "v1"), 200).body == image.body
        assert (readyz(one), metric(one)) == (200, 1)
    copy = ["skopeo", "--insecure-policy", "copy", "--src-tls-verify=false", "--dest-tls-verify=false"]
    logins = [f"--{side}-creds=ann:{PASSWORD}" for side in ("src", "dest")]
    pushed = run(*copy, *logins, f"docker://{node.host}/app:v1", f"docker://{node.host}/other:v1", check=False)
    assert (pushed.returncode != 0, "read-only for maintenance" in pushed.stderr) == (True, True), pushed.stderr
    token = admin(node, "token", "create", "ann")["token"]
    assert NOTICE in remote(node.url, token, "tag", "delete", "app:v1").stderr

    # Access can still be granted and revoked, and an operator can still change images.
    login = add_user(node, "bob", "pull")
    assert ping(login, node) == 200
    admin(node, "user", "remove", "bob")
    assert ping(login, node) == 401
    admin(node, "tag", "copy", "app:v1", "by-operator")
    health = admin(node, "health")
    assert (health["healthy"], any(NOTICE in line for line in health["warnings"])) == (True, True)

    admin(node, "maintenance", "off")
    assert "maintenance" not in str(admin(node, "health")["warnings"])
    for one in cluster.nodes:
        expect(caller(basic("ann"), one).put_manifest("app", "v2", image.body), 201)
    assert admin(node, "maintenance", "off")["changed"] == 0


def test_retention_waits_and_resumes_even_on_nodes_that_started_meanwhile(cluster, node):
    registry = caller(basic("ann"), node)
    for tag in ("old", "new"):
        registry.image("kept", tag)
    admin(node, "maintenance", "on")
    admin(node, "retention", "add", "kept", "--keep-last", "1", "--pulled-within", "0", "--yes")
    for voter in cluster.nodes[:2]:
        voter.restart()
    cluster.wait_ready()
    time.sleep(1)
    assert registry.tag_names("kept") == ["new", "old"]
    admin(node, "maintenance", "off")
    wait_for(lambda: registry.tag_names("kept") == ["new"], "retention runs again", 30)


def test_the_command_the_api_and_the_page_switch_the_same_mode(node):
    api, root = Api(node, basic("root")), admin(node, "token", "create", "root")["token"]
    Api(node, basic("ann")).call("PUT", "maintenance", {"message": "no"}, 403)
    api.call("PUT", "maintenance", {"message": "first"})
    assert api.call("PUT", "maintenance", {})["changed"] == admin(node, "maintenance", "on")["changed"] == 0
    assert admin(node, "maintenance", "status") == {"is_on": True, "message": "first"}
    assert remote(node.url, root, "maintenance", "off").returncode == 0
    assert (api.get("maintenance"), metric(node)) == ({"is_on": False, "message": ""}, 0)

    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    pages = caller(basic("root"), node)
    expect(pages.request("POST", "/ui/maintenance", form, urlencode({"message": MESSAGE}).encode()), 303)
    page = expect(caller(basic("ann"), node).request("GET", "/ui/"), 200).body.decode()
    assert ("read-only for maintenance: Back at" in page, "<b>noon" in page) == (True, False)
    assert "noon" not in expect(node.registry().request("GET", "/ui/login"), 200).body.decode()
    page = expect(pages.request("GET", "/ui/maintenance"), 200).body.decode()
    assert ("End maintenance" in page, 'value="Back at' in page) == (True, True)
    expect(pages.request("POST", "/ui/maintenance/end", form, b""), 303)
    events = admin(node, "audit", "list", "--action", "maintenance.*", "--limit", "2")
    assert [(one["action"], one["principal"]) for one in events] == [
        ("maintenance.delete", "user:root"),
        ("maintenance.put", "user:root"),
    ]


def test_a_stopped_edge_is_named_and_obeys_when_it_returns_even_if_it_is_read_only(cluster, node):
    edge = cluster.nodes[2]
    edge.stop()
    said = attempt(node, "maintenance", "on", "--message", MESSAGE).stderr
    edge.environment["ARGOSY__REGISTRY__READ_ONLY"] = "true"
    edge.start()
    edge.wait_ready()
    assert "node 3 did not confirm the change. A client cannot push" in said

    def refusal():
        return expect(caller(basic("ann"), edge).request("POST", "/v2/app/blobs/uploads/"), 405).json()

    wait_for(lambda: refusal()["errors"][0]["message"] == NOTICE, "the edge shows the message", 30)
    del edge.environment["ARGOSY__REGISTRY__READ_ONLY"]
    edge.restart()
    edge.wait_ready()


@pytest.mark.parametrize("message", ["a\nb", "a\u2028b", "\x1b[2J", "x" * 501], ids=["lf", "ls", "escape", "long"])
def test_a_bad_message_changes_nothing(node, message):
    assert "one line of at most 500" in attempt(node, "maintenance", "on", "--message", message).stderr
    assert not admin(node, "maintenance", "status")["is_on"]
