"""Rules that say in which regions blobs may be, on real nodes: proved by `clusterctl`, and by what is on their disks."""

import json
import random
import time

from harness.cluster import Cluster, binary, wait_for
from harness.registry import check, descriptor, encode, expect, sha256
from harness.shell import run
from scenarios import scenario

SETTINGS = ("[raft]\ntick_ms = 200\n[storage]\ntrash_ttl_ms = 0\n"
            "[repair]\ninterval_ms = 500\nsuspect_after_ms = 1000\ndown_after_ms = 3000\n")
PLACES = [("eu", "eu-1"), ("eu", "eu-1"), ("eu", "eu-2"), ("us", "us-1"), ("asia", "asia-1")]
RULES = """
[[rule]]
repositories = "eu/*"
regions = ["eu"]
copies = 2

[[rule]]
repositories = "both/*"
regions = ["eu", "us"]
copies = 2
acknowledge = "per-region"
"""
# Each of the three nodes in the region has to have a blob before its push is acknowledged.
ALL = """
[[rule]]
repositories = "kept/*"
regions = ["eu"]
copies = 3
acknowledge = "all"
"""


def cluster_of_regions():
    cluster = Cluster(len(PLACES), SETTINGS, start=False)
    for node, (region, zone) in zip(cluster.nodes, PLACES):
        node.environment = {"ARGOSY__NODE__REGION": region, "ARGOSY__NODE__ZONE": zone}
    return cluster


def placement(cluster, *arguments):
    endpoints = ",".join(node.grpc for node in cluster.running())
    return run(binary("clusterctl"), "--endpoints", endpoints, "placement", *arguments)


def asked(cluster, *arguments):
    return json.loads(placement(cluster, "--output", "json", *arguments))


def set_rules(cluster, text):
    path = cluster.directory / "rules.toml"
    path.write_text(text)
    return placement(cluster, "set", str(path))


def nodes_with(cluster, data):
    """The nodes that have these bytes anywhere below their data directories: a slice is enough, wherever it is stored."""
    slices = [data[at:at + 64] for at in (0, len(data) // 2)]
    def has(node):
        files = [path for path in (node.directory / "data").rglob("*") if path.is_file()]
        return any(one in read(path) for path in files for one in slices)
    return {node.id for node in cluster.nodes if has(node)}


def read(path):
    """Nothing, when it is gone: databases remove files at any time."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def image(registry, name):
    """An image with a layer that is a file and one that is not; returns all its blobs."""
    config, layers = encode({"salt": random.randbytes(40).hex()}), [random.randbytes(1 << 20), random.randbytes(4000)]
    for data in (config, *layers):
        registry.push_blob(name, data)
    body = encode({"schemaVersion": 2, "config": descriptor("application/vnd.oci.image.config.v1+json", config),
                   "layers": [descriptor("application/octet-stream", data) for data in layers]})
    registry.push_manifest(name, "v1", body)
    return [config, *layers]


@scenario("regions-residency", "blobs of a repository stay in its region: pushed and pulled from elsewhere, with a node lost")
def residency():
    with cluster_of_regions() as cluster:
        cluster.start()
        set_rules(cluster, RULES)
        # Node 5 is on another continent: it takes the requests, and its disk gets nothing.
        far = cluster.nodes[4].registry()
        blobs = image(far, "eu/app")
        for node in cluster.nodes[3:]:
            for data in blobs:
                node.registry().holds("eu/app", sha256(data), data)
        expect(far.request("POST", f"/v2/eu/app/blobs/uploads/?digest={sha256(b'whole')}", {}, b"whole"), 201)
        for data in blobs:
            check(nodes_with(cluster, data) <= {1, 2, 3}, f"bytes are outside: {nodes_with(cluster, data)}")
        proof = asked(cluster, "explain", "eu/app")
        check(proof["blobs"] == 4 and proof["regions"] == ["eu"] and proof["outside_copies"] == 0, f"no proof: {proof}")
        check("no copy of any blob is outside" in placement(cluster, "explain", "eu/app"), "it is not said")

        # Two zones, two copies: one in each. When the only node of a zone is lost, the other zone has both.
        digest = sha256(blobs[1])

        def holders():
            return {copy["node"] for copy in asked(cluster, "explain", digest)["copies"] if copy["state"] == "up"}

        wait_for(lambda: len(holders()) == 2 and 3 in holders(), "a copy in each zone", 30)
        cluster.nodes[2].kill()
        wait_for(lambda: holders() == {1, 2}, "the copy is made anew in the region", 60)
        check(nodes_with(cluster, blobs[1]) <= {1, 2, 3}, "the loss of a node moved bytes out of the region")
        cluster.nodes[0].registry().holds("eu/app", digest, blobs[1])


@scenario("regions-rules", "rules set on a running cluster move its blobs, what is wrong changes nothing, mounts obey")
def rules():
    with cluster_of_regions() as cluster:
        cluster.start()
        registry = cluster.registry()
        blobs = image(registry, "eu/app")
        for text, reason in [
            ('[[rule]]\nrepositories = "EU/*"\n', "no repository can match"),
            ('[[rule]]\nrepositories = "eu/*"\nregions = ["mars"]\n', "no node of the region"),
            ('[[rule]]\nrepositories = "eu/*"\nregions = ["us"]\n', "copies required, but only"),
            ('[[rule]]\nrepositories = "eu/*"\ncopys = 2\n', "unknown field"),
            (f"revision = 7\n{RULES}", "changed concurrently"),
        ]:
            path = cluster.directory / "wrong.toml"
            path.write_text(text)
            answer = run(binary("clusterctl"), "--endpoints", cluster.nodes[0].grpc, "placement", "set", str(path),
                         check=False)
            check(answer.returncode in (1, 2) and reason in answer.stderr and answer.stderr.count("\n") == 1,
                  f"wanted one line with {reason!r}: {answer}")
        check(asked(cluster, "rules")["rule"] == [], "a refusal changed the rules")
        path.write_text(RULES)
        planned = asked(cluster, "set", "--dry-run", str(path))["rules"][0]
        check(planned["blobs"] == 3, f"a dry run does not tell what the rule is about: {planned}")
        set_rules(cluster, RULES)

        def is_settled():
            status = asked(cluster, "status")
            return status["recounting"] is None and all(
                rule["missing_copies"] == rule["misplaced_copies"] == 0 for rule in status["rules"])

        wait_for(is_settled, "every copy is where its rule wants it", 60)
        # Small blobs are in a database, which keeps their bytes until it compacts.
        wait_for(lambda: nodes_with(cluster, blobs[1]) <= {1, 2, 3}, "the bytes are gone elsewhere", 30)

        # A mount does not carry a blob out of its regions, whether it names the source or not.
        for source in ("&from=eu/app", ""):
            answer = registry.request("POST", f"/v2/free/app/blobs/uploads/?mount={sha256(blobs[1])}{source}")
            expect(answer, 202)
            expect(registry.request("DELETE", answer.location()), 204)
        expect(registry.request("POST", f"/v2/eu/other/blobs/uploads/?mount={sha256(blobs[1])}&from=eu/app"), 201)
        # A mount into a repository that wants copies elsewhere, too, is answered with an upload.
        digest = sha256(blobs[1])
        answer = registry.request("POST", f"/v2/both/app/blobs/uploads/?mount={digest}&from=eu/app")
        expect(answer, 202)
        expect(registry.finish(answer.location(), digest, blobs[1]), 201)
        copies = asked(cluster, "explain", digest)["copies"]
        check({"eu", "us"} <= {copy["region"] for copy in copies}, f"not in both regions: {copies}")
        proof = asked(cluster, "explain", "eu/app")
        rights = [copy["allowed_by"] for copy in proof["outside"]]
        check(proof["outside_copies"] > 0 and proof["misplaced_copies"] == 0 and rights[0] == [2],
              f"the copy in us is there by the right of both/app: {proof}")


@scenario("regions-all", "a rule that wants all copies for a push: 503 while one of their nodes is down, 201 when it is back")
def all_copies():
    with cluster_of_regions() as cluster:
        for node in cluster.nodes:
            node.environment["ARGOSY__REPLICATION__COPIES_TIMEOUT_MS"] = "5000"
        cluster.start()
        set_rules(cluster, ALL)
        lost, registry = cluster.nodes[2], cluster.nodes[4].registry()

        def push(data):
            return registry.finish(registry.start("kept/app"), sha256(data), data)

        first, second = random.randbytes(1 << 20), random.randbytes(1 << 20)
        # Five seconds for three copies are few when a disk is slow.
        wait_for(lambda: push(first).status == 201, "a push is acknowledged", 60)
        check(nodes_with(cluster, first) == {1, 2, 3}, f"acknowledged with copies on {nodes_with(cluster, first)}")
        killed = time.monotonic()
        lost.kill()

        def refused_at_once():
            """Whether the refusal names the node: one that waited for the copies does not."""
            refused = expect(push(second), 503)
            check(refused.header("Retry-After"), "no Retry-After")
            registry.absent("kept/app", sha256(second))
            return "while nodes are down: 3" in refused.json()["errors"][0]["message"]

        # `down_after_ms` counts from when the leader looked last.
        is_down = refused_at_once()
        check(not is_down or time.monotonic() - killed > 2, "node 3 is held to be down already")
        wait_for(refused_at_once, "a push is refused at once for node 3, which is down", 40)
        # Where no rule says so, a push does not wait for it.
        wait_for(lambda: registry.push_blob("other/app", second), "a push without a rule is acknowledged", 60)
        lost.start()
        wait_for(lambda: push(second).status == 201, "a push is acknowledged again", 60)
        check(nodes_with(cluster, second) >= {1, 2, 3}, f"acknowledged with copies on {nodes_with(cluster, second)}")
