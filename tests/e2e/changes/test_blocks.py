"""Blocked digests: who may block them, and that nothing gets past a block."""

import json
from pathlib import Path

import pytest

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.logins import add_user, basic, bearer, caller, remote
from harness.probes import admin, attempt, wait_for_level
from harness.regions import form
from harness.registry import OCI_INDEX, OCI_MANIFEST, descriptor, encode, expect, sha256
from harness.shell import run


def index_of(registry, name, tag, *platforms):
    body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": platforms})
    registry.push_manifest(name, tag, body, OCI_INDEX)
    return sha256(body)


def test_nothing_gets_past_an_administrators_block(node, root, name):
    registry, app = caller(basic("root", root), node), f"{name}/app"
    shared, own, clean = (artifacts.image(registry, app, None, architecture=one) for one in ("amd64", "arm64", "s390x"))
    bad = index_of(registry, app, "bad", shared, own)
    index_of(registry, app, "sibling", shared, clean)
    index_of(registry, app, "good", clean)
    admin(node, "tag", "copy", f"{app}:bad", f"{name}-other/app")
    layer = registry.manifest(app, own["digest"]).json()["layers"][0]["digest"]
    plan = admin(node, "manifest", "block", f"{app}:bad", "--reason", "leaked <key>", "--dry-run")["plan"]
    assert [one["target"] for one in plan["effects"]] == [f"{app}:sibling", f"{name}-other/app:bad", f"{app}:bad"]
    assert ("shared platform" in plan["warnings"][0], "layers stay readable" in plan["notes"][0]) == (True, True)
    admin(node, "manifest", "block", f"{app}:bad", "--reason", "leaked <key>", "--plan", plan["id"])

    pushing = caller(bearer(basic("root", root), node, f"repository:{app}:pull,push"), node)
    for reference in ("bad", "sibling", bad, own["digest"]):
        for client, agent in ((registry, "docker/28"), (registry, "cosign/v3"), (pushing, "helm/4")):
            refused = expect(client.manifest(app, reference, headers={"User-Agent": agent}), 403)
            assert "leaked <key>" in refused.json()["errors"][0]["message"]
        assert registry.manifest(app, reference, "HEAD").status != 200
    expect(registry.manifest(f"{name}-other/app", "bad"), 403)
    expect(registry.manifest(app, "good"), 200)
    expect(registry.blob(app, layer), 200)
    assert "blocked" in admin(node, "explain", f"{app}:sibling")["pull"]["reason"]
    for target in ("stable", f"{name}/prod"):
        assert "blocked" in attempt(node, "tag", "copy", f"{app}:bad", target).stderr

    # The platforms stay refused after the index is gone, and after the block has gone through a file.
    admin(node, "manifest", "delete", f"{app}@{bad}")
    Path("blocks.toml").write_text(attempt(node, "get", "block").stdout.replace("leaked <key>", "another reason"))
    admin(node, "apply", "-f", "blocks.toml")
    assert "another reason" in expect(registry.manifest(app, shared["digest"]), 403).body.decode()
    assert bad in attempt(node, "manifest", "unblock", f"{app}:sibling").stderr
    admin(node, "manifest", "unblock", bad)
    expect(registry.manifest(app, "sibling"), 200)


def test_an_owner_blocks_only_within_their_pattern(node, root, name):
    registry = caller(basic("root", root), node)
    digest = artifacts.image(registry, f"{name}/app", "v1")["digest"]
    for target in (f"{name}/prod", f"{name}-other/app"):
        admin(node, "tag", "copy", f"{name}/app:v1", target)
    add_user(node, name, "owner", f"{name}/*")
    token = admin(node, "token", "create", name)["token"]

    def owner(*words):
        return remote(node.url, token, "-o", "json", "manifest", *words)

    def statuses():
        return [registry.manifest(one, "v1").status for one in (f"{name}/app", f"{name}/prod", f"{name}-other/app")]

    assert owner("block", f"{name}-other/app:v1", "--reason", "no").returncode == 1
    assert f"{name}-other" not in owner("block", f"{name}/app:v1", "--reason", "old", "--dry-run").stdout
    assert owner("block", f"{name}/app:v1", "--reason", "old").returncode == 0
    assert statuses() == [403, 403, 200]
    assert "blocked" in attempt(node, "tag", "copy", f"{name}-other/app:v1", f"{name}/new").stderr
    admin(node, "manifest", "block", f"{name}/app:v1", "--reason", "leak")
    assert {"old", "leak"} <= {one["reason"] for one in json.loads(owner("list-blocked").stdout)}
    assert "pulls stay refused" in owner("unblock", digest).stderr
    assert "only an administrator" in owner("unblock", f"{name}/app:v1").stderr
    assert statuses() == [403] * 3
    admin(node, "manifest", "unblock", f"{name}/app:v1")
    assert statuses() == [200] * 3

    foreign = artifacts.image(registry, f"{name}-other/app", "v2")["digest"]
    admin(node, "manifest", "block", foreign, "--reason", "a secret of another team")
    listed = owner("list-blocked").stdout
    assert (foreign in listed, "another team" in listed) == (False, False)


def test_a_block_covers_all_of_an_owners_patterns_and_the_audit_log_finds_it(node, root, name):
    registry, images = caller(basic("root", root), node), (f"{name}/app", f"{name}-prod/app")
    digest = artifacts.image(registry, images[0], "v1")["digest"]
    admin(node, "tag", "copy", f"{images[0]}:v1", images[1])
    add_user(node, name, "owner", f"{name}/*")
    admin(node, "grant", "add", name, "owner", f"{name}-prod/*", f"{name}-empty/*")
    token = admin(node, "token", "create", name)["token"]
    for line, status in ((f"block {images[0]}:v1 --reason bad", 403), (f"unblock {digest[7:19]}", 200)):
        done = remote(node.url, token, "manifest", *line.split())
        assert (done.returncode, "no repository" in done.stderr) == (0, False), done.stderr
        assert [registry.manifest(one, "v1").status for one in images] == [status] * 2
    for action, found in (("manifest.block", "block.put"), ("unblock", "block.delete")):
        for target, count in ((digest, 3), (images[0], 1), (f"{images[1]}@{digest}", 1)):
            events = admin(node, "audit", "list", "--action", action, "--target", target)
            # The blocks that administrators set in other tests cover these repositories too.
            assert [one["action"] for one in events if not one["target"].startswith("*")] == [found] * count, target
    assert admin(node, "audit", "list", "--action", "push", "--target", digest)[0]["target"] == images[0]


@pytest.mark.full
def test_an_index_that_is_too_large_to_check_is_refused(node, root, name):
    registry = caller(basic("root", root), node)
    bad = artifacts.image(registry, name, "bad")
    inner = index_of(registry, name, "inner", bad)
    manifest = registry.manifest(name, "bad").json()
    others = []
    for number in range(1030):
        body = encode({**manifest, "annotations": {"number": str(number)}})
        registry.push_manifest(name, sha256(body), body)
        others.append(descriptor(OCI_MANIFEST, body))
    index_of(registry, name, "outer", descriptor(OCI_INDEX, registry.manifest(name, inner).body), *others)
    admin(node, "manifest", "block", bad["digest"], "--reason", "bad")
    assert "too many to check" in expect(registry.manifest(name, "outer"), 403).body.decode()


def test_sync_rules_mention_a_block_on_both_sides(node, root, name):
    artifacts.image(caller(basic("root", root), node), name, "v1")
    with Cluster(1) as other:
        wait_for_level(other.nodes[0], 7)
        admin(node, "sync", "add", name, "--to", other.nodes[0].url, "--repos", name)
        assert "block the image there too" in attempt(node, "manifest", "block", f"{name}:v1", "--reason", "bad").stderr
        admin(node, "sync", "remove", name)
        login = ("--username", "root", "--password-stdin")
        pulling = ("--endpoints", other.nodes[0].grpc, "sync", "add", "in", "--from", node.url, "--repos", name)
        run(binary("clusterctl"), *pulling, *login, stdin=root)
        done = attempt(other.nodes[0], "sync", "run", "in")
        assert "has blocked the image: bad" in done.stdout + done.stderr


def test_a_cache_refuses_a_digest_that_it_has_never_stored():
    with Cluster(1) as origin, Cluster(1) as cache:
        node, registry = cache.nodes[0], cache.registry()
        bad, clean = (artifacts.image(origin.registry(), "app", tag) for tag in ("bad", "good"))
        index_of(origin.registry(), "app", "multi", bad, clean)
        wait_for_level(node, 7)
        admin(node, "upstream", "add", "up", origin.nodes[0].url)
        admin(node, "manifest", "block", bad["digest"], "--reason", "malware")
        references = ("bad", "multi", bad["digest"], "good")
        for _ in range(2):
            assert [registry.manifest("up/app", one).status for one in references] == [403, 403, 403, 200]


def test_an_edge_refuses_an_image_that_it_has_cached():
    with Cluster(2, start=False) as cluster:
        form(cluster, ["eu"], ["shop"])
        voter, edge = cluster.nodes
        wait_for_level(voter, 7)
        digest = artifacts.image(voter.registry(), "app", "v1")["digest"]
        wait_for(lambda: edge.registry().manifest("app", "v1").status == 200, "the edge serves the image", 20)
        admin(voter, "manifest", "block", "app:v1", "--reason", "malware")
        wait_for(lambda: edge.registry().manifest("app", digest).status == 403, "the edge applies the block", 20)
        assert "malware" in expect(edge.registry().manifest("app", "v1"), 403).body.decode()
