"""Edges and holders behind long links."""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.engine import isolated_machine
from harness.http_raw import build_head, with_query
from harness.logins import add_user, bearer, caller, ping
from harness.probes import admin, attempt, readyz, samples
from harness.regions import fetched, regions
from harness.registry import expect, in_parallel, sha256
from harness.remotes import tap
from harness.rest import Api
from operating import complete

MIB, NAME = 1 << 20, "team/app"


def test_a_region_is_warmed_and_pulls_over_one_crossing(tmp_path):
    with regions(["hub"], ["far"] * 3) as cluster:
        hub, *edges = cluster.nodes
        cluster.network.delay_seconds = 0.02
        data = random.randbytes(8 * MIB)
        digest = hub.registry().push_blob(NAME, data)
        in_parallel(lambda edge: edge.registry().holds(NAME, digest, data), edges)
        index = artifacts.index(hub.registry(), NAME, "v1", 2 * MIB)
        warmed = admin(hub, "edge", "warm", f"{NAME}:v1", "--region", "far", "--wait")
        assert (warmed["digest"], [edge["state"] for edge in warmed["edges"]]) == (index["digest"], ["ready"] * 3)
        size = len(data) + warmed["edges"][0]["size_bytes"]
        caches = [edge["cache"] for edge in admin(hub, "edge", "list")]
        assert [sum(cache[f"fetched_{source}_bytes"] for cache in caches) for source in ("far", "near")] == [
            size,
            2 * size,
        ]
        assert cluster.crossed() < 1.2 * size
        assert Api(hub).get("cluster")["nodes"][0]["report"]["cache"]["bytes"] == size
        assert b"Hit rate" in hub.registry().request("GET", "/ui/cluster").body

        for words in ([f"{NAME}:v2"], [f"{NAME}:v1", "--region", "far,moon"]):
            assert attempt(hub, "edge", "warm", *words).returncode == 1
        (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "bound"\nregions = ["hub"]\n')
        admin(hub, "placement", "set", tmp_path / "rules.toml")
        layer = hub.registry().image("bound", "v1").layers[0]
        refused = attempt(hub, "edge", "warm", "bound:v1", "--wait")
        assert (refused.returncode, refused.stdout.count("excluded")) == (1, 3)
        for edge in edges:
            edge.registry().holds("bound", sha256(layer), layer)
        assert [samples(edge)["argosy_cache_bytes"] for edge in edges] == [size] * 3

        child = hub.registry().manifest(NAME, "v1").json()["manifests"][0]["digest"]
        expect(hub.registry().request("DELETE", f"/v2/{NAME}/manifests/{child}"), 202)
        assert attempt(hub, "edge", "warm", f"{NAME}:v1").returncode == 1
        admin(hub, "edge", "warm", f"{NAME}:v1", "--allow-partial")
        edges[0].kill()
        late = attempt(
            hub, "--output", "json", "edge", "warm", f"{NAME}:v1", "--wait", "--timeout=1s", "--allow-partial"
        )
        states = [edge["state"] for edge in json.loads(late.stdout)["edges"]]
        assert (late.returncode, states) == (1, ["unavailable", "partial", "partial"])


@pytest.mark.full
def test_striped_transfers_resume_and_a_push_crosses_once():
    with regions(["hub"] * 3, ["far"]) as cluster, ThreadPoolExecutor() as pool:
        hub, *_, edge = cluster.nodes
        network, (up, down) = cluster.network, (random.randbytes(MIB) * 96 for _ in range(2))
        edge.registry().push_blob(NAME, up[: 8 * MIB])
        wait_for(lambda: complete(hub, 3), "three copies", 20)
        assert cluster.crossed() < 10 * MIB
        hub.registry().push_blob(NAME, down)
        network.delay_seconds = 0.15
        # Striping stays off for 30 s after the last fast ping.
        time.sleep(30)

        def interrupted(work):
            before, running = set(network.open), pool.submit(work)
            wait_for(lambda: running.done() or len(set(network.open) - before) >= 12, "stripes", 20)
            assert not running.done(), f"it used no stripes: {running.result()}"
            crossed = cluster.crossed()
            wait_for(lambda: running.done() or cluster.crossed() > crossed + 24 * MIB, "they carry data", 20)
            network.cut(edge)
            network.heal()
            running.result()

        interrupted(lambda: edge.registry().push_blob(NAME, up))
        hub.registry().holds(NAME, sha256(up), up)
        network.cut(edge)
        network.heal()
        interrupted(lambda: edge.registry().holds(NAME, sha256(down), down))
        assert fetched(edge, "far") == len(down)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_containerd_survives_a_dead_neighbour_and_a_cut_link(fault):
    with regions(["hub"], ["far"] * 2) as cluster, isolated_machine() as machine, ThreadPoolExecutor() as pool:
        (hub, *edges), network = cluster.nodes, cluster.network
        layer = hub.registry().image(NAME, "v1", [random.randbytes(32 * MIB)]).layers[0]
        network.delay_seconds, network.bytes_per_second = 0.02, 2 * MIB
        ctr = ["ctr", "--address", machine.directory / "containerd.sock", "content"]
        # It shows which edge fetches for both.
        expect(edges[0].registry().blob(NAME, sha256(layer), headers={"Range": "bytes=0-9"}), 206)
        edge, neighbour = sorted(edges, key=lambda edge: fetched(edge, "far"))
        pull = pool.submit(machine.run, *ctr, "fetch", "--plain-http", f"{edge.host}/{NAME}:v1")
        wait_for(lambda: fetched(edge, "near") > 6 * MIB, "it fills from its neighbour", 20)
        getattr(neighbour, fault)()
        wait_for(lambda: fetched(edge, "far") > 2 * MIB, "it turns to the hub", 20)
        network.cut(edge)
        wait_for(lambda: not samples(edge)["argosy_consensus_has_quorum"], "the cut is noticed", 20)
        network.heal()
        pull.result()
        network.cut(edge)
        machine.run(*ctr, "rm", sha256(layer))
        machine.run(*ctr, "fetch", "--plain-http", f"{edge.host}/{NAME}:v1")
        assert sha256(layer) in machine.run(*ctr, "ls", "--quiet")


@pytest.mark.full
def test_a_client_lifts_the_rate_limit_of_its_neighbour():
    with regions(["hub"], ["far"] * 2, '[repair]\nbytes_per_second = "100kB"\n') as cluster:
        hub, *edges = cluster.nodes
        # At that rate it takes longer than a test may.
        layer = hub.registry().image(NAME, "v1", [random.randbytes(MIB) * 80]).layers[0]
        admin(hub, "edge", "warm", f"{NAME}:v1")
        wait_for(lambda: max(fetched(edge, "far") for edge in edges) > MIB / 2, "one of them fetches", 20)
        assert cluster.crossed() < 12 * MIB
        min(edges, key=lambda edge: fetched(edge, "far")).registry().holds(NAME, sha256(layer), layer)
        assert cluster.crossed() < 90 * MIB


@pytest.mark.full
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_push_survives_its_relay(fault):
    with regions(["hub"] * 3, ["far"]) as cluster, ThreadPoolExecutor() as pool:
        (*hubs, edge), data = cluster.nodes, random.randbytes(16 * MIB)
        cluster.network.bytes_per_second = 2 * MIB
        push = pool.submit(edge.registry().push_blob, NAME, data)
        wait_for(lambda: cluster.crossed() > 3 * MIB, "it is under way", 20)
        other, _, relay = sorted(hubs, key=cluster.network.carried)
        getattr(relay, fault)()
        other.registry().holds(NAME, push.result(), data)


@pytest.mark.parametrize("owner", [0, 1])
def test_an_upload_outlasts_other_changes_but_not_its_revocation(owner):
    with regions(["hub"], ["far"]) as cluster:
        hub, edge = cluster.nodes
        add_user(hub, "root", "admin")
        login = add_user(hub, "ci", "push")
        admin(hub, "auth", "enable")
        token = bearer(login, edge, f"repository:{NAME}:pull,push")
        for change, status in ((["add", "user:ci", "pull", "other"], 201), (["remove", "user:ci", "push", "*"], 403)):
            registry, data, before = caller(token, edge), random.randbytes(3 * MIB), cluster.crossed()
            target = with_query(caller(token, cluster.nodes[owner]).start(NAME), f"digest={sha256(data)}")
            with registry.client.connect() as connection:
                connection.send(build_head("PUT", target, edge.host, [("Authorization", token)], data) + data[:-1])
                wait_for(lambda before=before: cluster.crossed() > before + MIB, "the request is admitted", 20)
                admin(hub, "grant", *change)
                connection.send(data[-1:])
                expect(connection.read("PUT"), status)


@pytest.mark.full
def test_a_lagging_edge_catches_up_before_it_refuses():
    with (
        regions(["hub"], ["far"], 'bounded_ms = "1h"\n') as cluster,
        Cluster(1) as upstream,
        tap(upstream.nodes[0].url) as outside,
    ):
        hub, edge = cluster.nodes
        root, login = add_user(hub, "root", "admin"), add_user(hub, "ci")
        admin(hub, "upstream", "add", "outside", outside.url, "--default")
        admin(hub, "auth", "enable")
        assert ping(login, edge) == ping(root, edge) == 200
        cluster.network.delay_seconds = 0.5
        image = caller(root, hub).image(NAME)
        expect(caller(root, edge).manifest(NAME, image.digest), 200)
        assert not outside.count("GET", NAME)
        with ThreadPoolExecutor() as pool:
            pool.submit(admin, hub, "grant", "add", "user:ci", "pull", NAME)
            wait_for(lambda: caller(login, hub).tags(NAME).status == 200, "the grant is committed", 20)
            expect(caller(bearer(login, edge, f"repository:{NAME}:pull"), edge).tags(NAME), 200)


@pytest.mark.full
def test_an_edge_that_cannot_dial_out_is_cut_off():
    with regions(["hub"], ["far"]) as cluster:
        hub, edge = cluster.nodes
        hub.registry().image(NAME, "v1")
        cluster.network.cut_way(edge, hub)
        wait_for(lambda: admin(hub, "edge", "list")[0]["state"] == "cut off", "it shows", 30)
        assert (attempt(hub, "health").returncode, readyz(edge), readyz(edge, "?for=pull")) == (1, 503, 200)
        assert expect(edge.registry().manifest(NAME, "v1"), 200).header("Argosy-Lag")
        cluster.network.heal()
        edge.wait_ready()
