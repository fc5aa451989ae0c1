"""`explain` through the command line, the REST API and the web UI."""

import html
import json

from harness import artifacts
from harness.cluster import Cluster, Node, wait_for
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin
from harness.registry import expect
from harness.rest import Api


def test_every_door_gives_the_same_explanation(node: Node, name: str) -> None:
    add_user(node, name, "owner", f"{name}/*")
    token = admin(node, "token", "create", name)["token"]
    owner, api = caller(basic(name, token), node), Api(node, f"Bearer {token}")
    image, path, robot = f"{name}/app:v1", f"repositories/{name}/app/-/images/v1", f"robot:{name}.ci"
    artifacts.image(owner, f"{name}/app", "v1")
    for command in (f"immutable add {name}/* v*", f"robot add {name}.ci", f"grant add {robot} push {name}/*"):
        assert remote(node.url, token, *command.split()).returncode == 0

    reply = api.get(f"{path}/explanation?as={robot}")
    assert (reply["pull"]["outcome"], reply["push"]["outcome"]) == ("allowed", "refused")
    assert "immutable" in [reason["kind"] for reason in reply["reasons"]]
    printed = json.loads(remote(node.url, token, "explain", image, "--as", robot, "-o", "json").stdout)
    # The last copy may arrive between the two.
    assert {**printed, "storage": None} == {**reply, "storage": None}

    text = remote(node.url, token, "explain", image, "--as", robot).stdout
    page = expect(owner.request("GET", f"/ui/{path}?as={robot}"), 200).body.decode()
    for phrase in (f"set by user:{name}", reply["pull"]["reason"], *(one["text"] for one in reply["reasons"])):
        assert phrase in text
        assert phrase in html.unescape(page)

    api.get(f"{path}/explanation?as=user:root", 403)
    assert (
        "can check the access of user:root"
        in expect(owner.request("GET", f"/ui/{path}?as=user:root"), 200).body.decode()
    )
    assert admin(node, "explain", image, "--as", "anonymous")["pull"]["outcome"] == "refused"

    artifacts.image(owner, f"{name}/app", "gone")
    admin(node, "tag", "delete", f"{name}/app:gone")
    page = expect(owner.request("GET", f"/ui/repositories/{name}/app/-/images/gone"), 404).body.decode()
    assert "deleted by clusterctl" in page


def test_a_cached_tag_depends_on_its_upstream(node: Node, name: str) -> None:
    with Cluster(1) as origin:
        digest = artifacts.image(caller(None, *origin.nodes), "app", "v1")["digest"]
        admin(node, "upstream", "add", name, origin.nodes[0].url)
        expect(caller(basic("root"), node).manifest(f"{name}/app", "v1"), 200)
        wait_for(lambda: admin(node, "explain", f"{name}/app:v1")["state"] == "stored", "the image is cached", 10)
        images = (f"{name}/app:v1", f"{name}/app@{digest}")
        assert [admin(node, "explain", image)["pull"]["outcome"] for image in images] == ["unknown", "allowed"]
        admin(node, "upstream", "remove", name)
