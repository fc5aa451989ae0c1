"""One verdict for the command line, REST and the UI."""

import json

import pytest

from harness.cluster import FULL_DISK, Cluster, wait_for
from harness.probes import admin, attempt, leader_of, readyz, samples
from harness.registry import expect, sha256
from harness.remotes import distribution, object_store, tap


def verdict(node):
    return json.loads(attempt(node, "--output", "json", "health").stdout)


def test_a_follower_reports_the_leaders_jobs_and_a_killed_node(tmp_path, stable_leader):
    with Cluster() as cluster, distribution(tmp_path) as origin, tap(origin) as source:
        leader = leader_of(cluster.nodes)
        node, other = (one for one in cluster.nodes if one is not leader)
        source.fail(500)
        admin(node, "sync", "add", "in", "--from", source.url, "--repos", "*", "--every", "1s")

        def job():
            return next((one for one in admin(node, "job", "list") if one["name"] == "sync:in"), {})

        wait_for(lambda: job().get("failures"), "a failure", 30)
        assert (job()["node_id"], "500" in job()["last_error"]) == (leader.id, True)
        assert "job sync:in is" in attempt(node, "health").stdout
        assert attempt(node, "job", "list").stdout.splitlines()[1].split()[0] == "sync:in"
        assert samples(leader)['argosy_job_consecutive_failures{name="sync:in"}'] > 0
        source.before = None
        wait_for(lambda: job()["state"] == "ok", "the rule works again", 60)
        assert verdict(node)["healthy"]

        other.kill()
        assert verdict(node)["problems"] == [f"node {other.id} is unreachable"]
        assert admin(node, "status")["nodes"][other.id - 1]["state"] != "up"
        anonymous = json.loads(expect(node.registry().request("GET", "/api/v1/health"), 200).body)
        details = {"problems": [], "warnings": [], "jobs": [], "survival": None, "zone_survival": None, "edges": None}
        assert anonymous == {"healthy": False, "has_quorum": True, **details}
        assert b"The cluster is unhealthy" in node.registry().request("GET", "/ui/cluster").body


def test_a_node_without_a_quorum_reports_what_it_knows(stable_leader):
    with Cluster() as cluster:
        node = leader_of(cluster.nodes)
        node.registry().image("app", "v1")

        def own():
            return admin(node, "status")["nodes"][node.id - 1]

        for other in cluster.nodes:
            if other is not node:
                other.kill()
        wait_for(lambda: not own()["has_quorum"], "the quorum is lost", 60)
        assert f"leader {node.id} is unreachable" not in own()["reason"]

        node.stop()
        node.start()
        wait_for(lambda: attempt(node, "status").returncode == 0, "the node answers", 30)
        restarted = own()
        assert restarted["committed_index"] >= restarted["applied_index"] > 0
        assert samples(node)["argosy_consensus_committed_index"] > 0


def test_a_full_disk_is_a_problem():
    with Cluster(1, FULL_DISK) as cluster:
        (node,) = cluster.nodes
        assert readyz(node) == 503
        assert verdict(node)["problems"] == ["node 1 is not ready: this node takes no pushes: its disk is full"]


@pytest.mark.full
def test_a_push_that_only_full_nodes_could_copy_gets_507():
    with Cluster(start=False) as cluster:
        for full in cluster.nodes[1:]:
            (full.directory / "config.toml").write_text(cluster.configuration(full, FULL_DISK))
            full.probe = "/readyz?for=pull"
        cluster.start()
        registry = cluster.nodes[0].registry()
        for data in (b"small", bytes(4 << 20)):
            expect(registry.finish(registry.start("app"), sha256(data), data), 507)


def test_a_bucket_that_refuses_writes_is_a_problem(tmp_path):
    with object_store(tmp_path, "moto") as store, tap(store.url) as link, Cluster(1, store.settings(link.url)) as one:
        node, registry = one.nodes[0], one.registry()
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        link.fail(403, lambda exchange: exchange.method == "PUT")
        expect(registry.finish(registry.start("app"), sha256(b"x"), b"x"), 503)
        wait_for(lambda: "job bucket is failing on node 1" in str(verdict(node)["problems"]), "a problem", 30)
        wait_for(lambda: samples(node).get("argosy_health_problems", 0) > 0, "the metric of ArgosyUnhealthy rises", 20)
        link.before = None
        wait_for(lambda: verdict(node)["healthy"], "a healthy cluster", 30)
        wait_for(lambda: samples(node)["argosy_health_problems"] == 0, "the metric falls", 20, 0.2)


def test_paused_garbage_collection_is_a_warning():
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        admin(node, "gc", "pause", "--reason", "audit")
        assert admin(node, "health")["warnings"] == ["garbage collection is paused: audit"]
        admin(node, "gc", "resume")
        assert admin(node, "health")["warnings"] == []


def test_explain_does_not_count_down_while_collection_is_paused():
    untagged = 'untagged = [{ pattern = "*", min_age_ms = 3600000, pulled_within_ms = 0 }]'
    with Cluster(1, settings=f"[gc]\n{untagged}\n") as cluster:
        (node,) = cluster.nodes
        image = f"app@{cluster.registry().image('app').digest}"
        assert "will delete this untagged manifest in" in attempt(node, "explain", image).stdout
        admin(node, "gc", "pause", "--reason", "audit")
        assert "garbage collection is paused" in attempt(node, "explain", image).stdout


def test_a_setting_that_differs_between_nodes_is_a_warning():
    with Cluster(2, start=False) as cluster:
        cluster.nodes[1].environment["ARGOSY__HTTP__PREFIX"] = "/images"
        cluster.start()
        health = verdict(cluster.nodes[0])
        assert health["healthy"]
        assert [line for line in health["warnings"] if "differs" in line] == [
            'http.prefix differs: node 1 has ""',
            'http.prefix differs: node 2 has "images"',
        ]
        first, second = (samples(node) for node in cluster.nodes)
        differing = [name for name in first if name.startswith("argosy_setting") and first[name] != second[name]]
        assert differing == ['argosy_setting_checksum{key="http.prefix",scope=""}']

        del cluster.nodes[1].environment["ARGOSY__HTTP__PREFIX"]
        cluster.nodes[1].restart()
        cluster.wait_ready()
        wait_for(lambda: "differs" not in str(admin(cluster.nodes[0], "health")), "the warning ends", 10)
