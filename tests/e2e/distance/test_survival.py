"""Clusters of `init` and `join` that lose a region, or a link between two."""

import json
import random
import threading

import pytest

from harness.cluster import wait_for
from harness.engine import isolated_machine
from harness.images import root_file_system
from harness.registry import sha256
from harness.shell import run
from harness.world import health, wait_survives, wait_votes

LAYER = 1 << 20


def push_layers(contents, node, count):
    layers = {sha256(data): data for data in (random.randbytes(LAYER) for _ in range(count))}
    for digest, data in layers.items():
        assert contents.request(node, "POST", f"blobs/uploads/?digest={digest}", data)[0] == 201
    return layers


def pull_layers(contents, node, layers):
    for digest, data in layers.items():
        assert contents.request(node, "GET", f"blobs/{digest}") == (200, data)


@pytest.mark.full
def test_two_sites_and_a_witness_go_on_without_one_site(world, tmp_path):
    first, contents = world.found("eu", "2s")
    assert health(first)["survival"] is None
    assert world.risks(first, "region") == {"chosen": 1, "unexpected": 0}
    _, us, _ = world.grow("eu us us")
    first.says("add a node or a witness in a third region", "health")
    assert first.admin("placement", "goal", "ZONE") == {"goal": "zone"}
    wait_for(lambda: "losing region" not in str(health(first)["warnings"]), "the risk is accepted", 10)
    first.says("losing region", "status")
    first.admin("placement", "goal", "region")
    world.grow("asia?")
    assert wait_votes(first, "eu eu us us asia")["survival"]["can_lose_any_region"]
    first.admin("autopilot", "enable", "--replace-after=10m")
    for words in (["health"], ["status"], ["autopilot", "status"]):
        first.says("any one region can be lost", *words)
    page = ["curl", "-sS", "--cacert", world.ca, "-u", f"admin:{world.password}", f"https://{first.host}/ui/cluster"]
    assert "The cluster can survive the loss of any one region" in run(*page)

    assert world.risks(us, "region") == {"chosen": 0, "unexpected": 0}
    contents.push(first, "before")
    for node in world.of("eu"):
        node.kill()
    wait_for(lambda: contents.push(us, "during"), "a push without eu", 40)
    assert not contents.failures(us)
    assert health(us)["survival"]["lost_regions"] == ["eu"]
    assert world.risks(us, "region")["unexpected"]
    refused = us.attempt("member", "drain", world.of("us")[1].id, "--no-wait")
    assert (refused.returncode, "region eu is lost" in refused.stderr) == (1, True)
    for node in world.of("eu"):
        node.start()
    wait_survives(us)

    (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "app"\nregions = ["us"]\n')
    us.admin("placement", "set", tmp_path / "rules.toml")
    contents.push(us, "resident")
    us.says("losing region us loses app", "health")
    wait_for(lambda: world.risks(us, "region") == {"chosen": 1, "unexpected": 0}, "the rule is the only risk", 20)
    (tmp_path / "rules.toml").write_text("")
    us.admin("placement", "set", tmp_path / "rules.toml", "--yes")
    wait_survives(us)
    drained = us.attempt("member", "drain", us.id, "--no-wait")
    assert "warning: losing region eu stops pushes" in drained.stderr


@pytest.mark.full
def test_a_cut_link_moves_the_leader_and_a_removed_node_returns_with_its_blobs(world):
    eu, contents = world.found("eu", "3s")
    us, asia, _ = world.grow("us asia eu")
    eu.admin("autopilot", "enable", "--leader-region=eu")
    wait_votes(eu, "eu us asia")
    layers = push_layers(contents, eu, 12)
    wait_survives(eu)

    asia.environment = {"ARGOSY__STORAGE__MIN_FREE_BYTES": str(1 << 50)}
    asia.restart()
    for node in (eu, asia):
        node.says("losing region us stops pushes", "status")
    asia.environment = {}
    asia.restart()
    wait_survives(eu)

    world.cut("asia", "eu")
    for node in (eu, us, asia):
        node.says("cannot reach each other", "health")
    wait_for(lambda: us.admin("status")["leader"] == us.id, "us leads", 30, pause=0.5)
    assert [node["id"] for node in wait_votes(us, "eu us asia")["nodes"]] == [1, 2, 3, 4]
    pull_layers(contents, asia, layers)

    world.cut("asia", "us")
    wait_for(lambda: len(eu.admin("member", "list")) == 3, "asia is removed", 40, pause=0.5)
    before = world.received("asia")
    world.routes.heal()
    assert [node["id"] for node in wait_votes(eu, "eu us asia")["nodes"]] == [1, 2, 4, 5]
    wait_survives(eu)
    pull_layers(contents, asia, layers)
    assert world.received("asia") - before < 3 * LAYER


@pytest.mark.full
@pytest.mark.parametrize("goal", ["zone", "region"])
def test_a_layer_crosses_to_a_region_of_holders_once(world, goal):
    first, contents = world.found("eu", "2s")
    first.admin("placement", "goal", goal)
    first.admin("autopilot", "enable", "--max-voters=3")
    *_, one, other = world.grow("us africa asia asia")
    wait_for(lambda: first.admin("status")["copies"] == 3, "three copies", 30, pause=0.5)
    # It would rebalance.
    first.admin("autopilot", "disable")

    def caches():
        url = f"https://{first.host}/api/v1/cluster"
        nodes = json.loads(run("curl", "-sS", "--cacert", world.ca, "-u", f"admin:{world.password}", url))["nodes"]
        return [node["report"] for node in nodes if node["region"] == "asia"]

    layers = push_layers(contents, first, 60)
    wait_for(lambda: not first.admin("status")["missing_copies"], "no copy is missing", 30, pause=0.5)
    far = [
        digest
        for digest in layers
        if all(copy["region"] != "asia" for copy in first.admin("placement", "explain", digest)["copies"])
    ]
    assert far
    before = world.received("asia")
    for node in (one, other):
        pull_layers(contents, node, layers)
    assert world.received("asia") - before < (len(far) + 1) * LAYER
    wait_for(lambda: min(node["cache"]["blobs"] for node in caches()) >= len(far), "both keep them", 10, pause=1)
    for node in (one, other):
        node.restart()
        node.wait_ready()
        pull_layers(contents, node, {digest: layers[digest] for digest in far})
    wait_for(lambda: [node["cache"]["hits"] for node in caches()] == [len(far)] * 2, "no miss", 10, pause=1)


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_docker_pushes_while_each_region_in_turn_is_lost(world, tmp_path):
    first, _ = world.found("eu", "10m")
    world.grow("eu eu us us asia asia")
    world.routes.is_far = True
    wait_survives(first)
    acknowledged, stop = [], threading.Event()

    def push_all(machine):
        for number in range(10_000):
            running = [node for node in world.nodes if node.process]
            reference = f"{random.choice(running).host}/app:{number}"
            run("tar", "-C", root_file_system(tmp_path / str(number), str(number)), "-cf", tmp_path / "root.tar", ".")
            image = machine.docker("import", tmp_path / "root.tar", reference)
            if machine.docker("push", reference, check=False).returncode == 0:
                acknowledged.append((number, image))
            machine.docker("rmi", reference)
            if stop.wait(1):
                return

    def wait_pushes():
        count = len(acknowledged)
        wait_for(lambda: len(acknowledged) >= count + 2, "two more pushes", 60)

    with isolated_machine() as machine:
        for node in world.nodes:
            machine.docker("login", "-u", "admin", "-p", world.password, node.host)
        pusher = threading.Thread(target=push_all, args=(machine,))
        pusher.start()
        try:
            for region, other in (("eu", "us"), ("us", "asia"), ("asia", "eu")):
                wait_pushes()
                for node in world.of(region):
                    node.kill()
                wait_pushes()
                for number, image in list(acknowledged):
                    reference = f"{random.choice(world.of(other)).host}/app:{number}"
                    source = ["--src-creds", f"admin:{world.password}", "--src-cert-dir", world.ca.parent]
                    run("skopeo", "--insecure-policy", "copy", *source, f"docker://{reference}", f"dir:{tmp_path}/got")
                    assert json.loads((tmp_path / "got/manifest.json").read_text())["config"]["digest"] == image.strip()
                for node in world.of(region):
                    node.start()
                wait_survives(world.of(other)[0])
        finally:
            stop.set()
            pusher.join()
