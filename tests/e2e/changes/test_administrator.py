"""Tests the commands that an administrator can run after `clusterctl login`."""

import json
import subprocess
from pathlib import Path

import pytest

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.logins import PASSWORD, add_user, basic, caller, remote
from harness.probes import admin, leader_of, wait_for_level
from harness.secret import NO_SECRET
from harness.shell import environment, run


def as_json(node, token, line, stdin=""):
    done = remote(node.url, token, "-o", "json", *line.split(), stdin=stdin)
    assert done.returncode == 0, (line, done.stderr)
    return json.loads(done.stdout)


@pytest.fixture(scope="module")
def owner(node):
    add_user(node, "olga", "owner", "shop/*")
    return admin(node, "token", "create", "olga")["token"]


@pytest.fixture(scope="module")
def layer(node, root):
    """The digest of a blob in `shop/app` that all nodes have."""
    registry = caller(basic("root", root), node)
    artifacts.image(registry, "shop/app", "v1")
    wait_for(lambda: admin(node, "status")["missing_copies"] == 0, "all copies exist", 60)
    return registry.manifest("shop/app", "v1").json()["layers"][0]["digest"]


@pytest.mark.usefixtures("layer")
@pytest.mark.parametrize(
    "line",
    [
        "auth can-i user:root push shop/app",
        "auth status",
        "backup schedule status",
        "bucket status",
        "edge list",
        "member list",
        "placement explain shop/app",
        "placement rules",
        "route explain 10.0.0.1",
        "skipped list",
        "snapshot list",
        "sync status",
        "upgrade status",
        "upstream list",
    ],
)
def test_an_administrator_sees_what_an_operator_sees(node, root, owner, line):
    assert as_json(node, root, line) == admin(node, *line.split())
    assert "admin" in remote(node.url, owner, *line.split()).stderr


@pytest.mark.parametrize("line", ["autopilot status", "gc dry-run", "gc status", "placement status", "status"])
def test_a_status_that_changes_has_the_same_fields_for_both(node, root, owner, line):
    assert as_json(node, root, line).keys() == admin(node, *line.split()).keys()
    assert "admin" in remote(node.url, owner, *line.split()).stderr


def test_a_command_that_asks_every_node_reaches_them_through_one(node, root, layer):
    nodes = as_json(node, root, "status")["nodes"]
    assert len({one["http_address"] for one in nodes}) == 3
    faults = {one["node"]: one["fault"] for one in as_json(node, root, "audit verify")}
    assert faults == {1: None, 2: None, 3: None}
    assert remote(node.url, root, "gc", "explain", layer).stdout.count(": has ") == 3


def test_each_change_is_audited_under_the_administrators_name(node, root, owner):
    run(binary("clusterctl"), "snapshot", "keygen", "--out", "hq")
    Path("users").write_text(run("htpasswd", "-Bbn", "imported", PASSWORD))
    for line in [
        "user add bob --password-stdin",
        "user passwd bob --password-stdin",
        "user import users",
        "group add developers bob",
        "group remove developers bob",
        "auth rotate-key",
        "upstream add hub http://127.0.0.1:9",
        "upstream remove hub",
        "sync add far --from http://127.0.0.1:9 --repos far/*",
        "sync remove far",
        "snapshot trust add hq hq.pub",
        "snapshot trust remove hq",
        "gc pause",
        "gc resume",
        "gc run",
    ]:
        before = admin(node, "audit", "list", "--limit", "1")[0]["sequence"]
        assert "admin" in remote(node.url, owner, *line.split(), stdin=PASSWORD).stderr, line
        as_json(node, root, line, PASSWORD)
        events = [one for one in admin(node, "audit", "list", "--limit", "20") if one["sequence"] > before]
        assert {one["principal"] for one in events} - {""} == {"user:root"}, (line, events)


@pytest.mark.parametrize("line", ["upstream add kept {}", "sync add kept --repos kept/* --from {}"])
def test_a_stored_password_never_goes_to_an_administrators_proxy(node, root, line):
    words = line.format("http://127.0.0.1:9").split()
    login = ["--username", "ann", "--password-stdin"]
    assert remote(node.url, root, *words, *login, stdin=PASSWORD).returncode == 0
    done = remote(node.url, root, *words, "--replace", "--proxy", "http://127.0.0.1:8", "--dry-run")
    admin(node, words[0], "remove", "kept")
    assert (done.returncode, "needs an operator" in done.stderr) == (1, True), done.stderr


def test_hints_and_reasons_name_the_right_role(node, root, owner):
    def hint(token):
        return next(part["freed_by"] for part in as_json(node, token, "usage")["parts"] if part["name"] == "cached")

    assert ("#" in hint(root), hint(owner).endswith("by an administrator")) == (False, True)
    as_json(node, root, "gc pause")
    reason = admin(node, "gc", "status")["paused"]
    admin(node, "gc", "resume")
    assert reason == "paused by an administrator"


@pytest.mark.parametrize("line", ["gc status", "tag delete shop/app:v1"])
def test_a_refusal_blames_a_limited_token_and_not_its_administrator(node, line):
    token = admin(node, "token", "create", "root", "--role", "pull")["token"]
    assert "this token of user:root needs the role" in remote(node.url, token, *line.split()).stderr


def test_the_files_for_clients_are_those_of_an_operator(node, root):
    admin(node, "upstream", "add", "quay", "http://127.0.0.1:9", "--namespace", "quay.io")
    admin(node, "mirror-config", "containerd", "--to", "operator")
    as_json(node, root, "mirror-config containerd --to login")
    admin(node, "upstream", "remove", "quay")
    assert Path("login/quay.io/hosts.toml").read_text() == Path("operator/quay.io/hosts.toml").read_text()


def test_an_administrator_follows_events(node, root, name):
    variables = environment(CLUSTERCTL_SERVER=node.url, CLUSTERCTL_TOKEN=root, **NO_SECRET)
    command, output = [binary("clusterctl"), "events", "--follow", "--since", "0"], Path("events")
    with output.open("w") as file, subprocess.Popen(command, stdout=file, env=variables) as follower:
        try:
            wait_for(output.read_text, "the earlier events are printed", 30)
            admin(node, "robot", "add", name)
            wait_for(lambda: name in output.read_text(), "the new event is printed", 30)
        finally:
            follower.terminate()


@pytest.mark.parametrize(
    "line", ["auth disable", "backup schedule remove", "certs status", "check", "gc run --now", "recover"]
)
def test_an_operators_command_is_refused_before_it_does_anything(node, root, line):
    done = remote(node.url, root, *line.split())
    assert (done.returncode, done.stdout, "needs an operator" in done.stderr) == (1, "", True), done.stderr


@pytest.mark.usefixtures("layer")
def test_an_option_of_level_8_needs_no_right_to_the_status(node, owner):
    wait_for_level(node, 8)
    as_json(node, owner, "manifest delete shop/app --untagged --spare-in-use --dry-run")


def test_the_status_names_dead_nodes_and_needs_no_quorum():
    with Cluster() as cluster:
        node = leader_of(cluster.nodes)
        add_user(node, "root", "admin", "*")
        token = admin(node, "token", "create", "root")["token"]
        admin(node, "auth", "enable")
        for alive, other in zip((2, 1), [one for one in cluster.nodes if one is not node], strict=True):
            other.kill()
            assert sum(one["reachable"] for one in as_json(node, token, "status")["nodes"]) == alive
        wait_for(lambda: not as_json(node, token, "status")["has_quorum"], "the quorum is lost", 60)
        assert as_json(node, token, "autopilot status").keys() == admin(node, "autopilot", "status").keys()
