"""Rewinds, untagged images and named operators, by clusterctl."""

import json
import re
from pathlib import Path

import pytest

from harness import artifacts, pki
from harness.cluster import Cluster, wait_for
from harness.governance import digest_of, docker_pull, docker_push, now, refused
from harness.probes import admin, attempt, leader_of, wait_for_level
from harness.registry import encode
from harness.signatures import cosign


def test_a_rewind_undoes_a_bad_rule_and_can_be_rolled_back(cluster, name):
    node, registry, app, every = cluster.nodes[0], cluster.registry(), f"{name}/app", f"{name}/*"
    assert docker_push(f"{node.host}/{app}:v1", {}).returncode == 0
    index = artifacts.index(registry, f"{name}/multi", "v1")
    artifacts.attach(registry, f"{name}/multi", index, "application/spdx+json")
    before = now()
    artifacts.image(registry, app, "v2")
    admin(node, "repo", "rm", f"{name}/multi")
    admin(node, "retention", "add", every, "--keep-last", "1")
    assert admin(node, "retention", "run", every)["deleted_tags"] == 1

    assert "no tag" in refused(node, "release", "rewind", every, "--to", "2001-01-01")
    assert "future" in refused(node, "release", "rewind", every, "--to", "2999-01-01")
    planned = admin(node, "release", "rewind", every, "--to", before, "--dry-run")
    assert (len(planned["tags"]), digest_of(registry, app, "v1")) == (3, None)
    assert "retention rule" in planned["warnings"][0]
    admin(node, "retention", "rm", every)
    done = admin(node, "release", "rewind", every, "--to", before)
    assert docker_pull(f"{cluster.nodes[2].host}/{app}:v1") == ""
    assert len(registry.referrer_list(f"{name}/multi", index["digest"])) == 1
    assert admin(node, "release", "rewind", every, "--to", before)["name"] == ""
    admin(node, "release", "rollback", done["name"])
    assert [tag["name"] for tag in admin(node, "tag", "ls", app)] == ["v2"]

    admin(node, "immutable", "add", app, "v2")
    partial = attempt(node, "release", "rewind", every, "--to", before, "-o", "json")
    assert (partial.returncode, [one["name"] for one in json.loads(partial.stdout)["skipped"]]) == (1, [f"{app}:v2"])
    assert f"still points to {digest_of(registry, app, 'v2')}" in partial.stdout
    artifacts.image(registry, app, "v1")
    assert "has moved" in refused(node, "release", "rollback", json.loads(partial.stdout)["name"])


def test_a_rewind_brings_back_deleted_blobs_and_states_what_the_quota_lacks(cluster, name):
    node, registry = cluster.nodes[0], cluster.registry()
    images = [artifacts.image(registry, name, f"v{number}", 100 << 10) for number in range(3)]
    layer, before = f"/v2/{name}/blobs/{registry.manifest(name, 'v0').json()['layers'][0]['digest']}", now()
    for path in [*(f"/v2/{name}/manifests/{image['digest']}" for image in images), layer]:
        assert registry.request("DELETE", path).status == 202
    admin(node, "gc", "run")
    admin(node, "quota", "set", name, "150KiB")
    assert re.search(r"needs 30\d", refused(node, "release", "rewind", name, "--to", before))
    admin(node, "quota", "set", name, "310KiB")
    admin(node, "immutable", "add", name, "v1")
    admin(node, "retention", "add", name, "--untagged", "7d")
    (warning,) = admin(node, "release", "rewind", name, "--to", before)["warnings"]
    assert "cannot be rolled back" in warning
    assert registry.request("GET", layer).status == 200
    admin(node, "check")


def test_a_rewind_keeps_added_signatures_and_brings_back_replaced_ones(cluster, name, tmp_path):
    registry, key = cluster.registry(), pki.issue(tmp_path, "key")
    image = artifacts.image(registry, name, "v1")
    cosign(registry, name, image, key)
    tag, before = image["digest"].replace(":", "-") + ".sig", now()
    signed = registry.manifest(name, tag).json()
    other = {**signed["layers"][0], "annotations": {}}
    for layers, moved in [([*signed["layers"], other], 0), ([other], 1)]:
        registry.push_manifest(name, tag, encode({**signed, "layers": layers}))
        assert len(admin(cluster.nodes[0], "release", "rewind", name, "--to", before)["tags"]) == moved


def test_untagged_images_are_listed_and_expire():
    with Cluster(1, settings="[raft]\ntick_ms = 100\n") as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        old, _ = (artifacts.index(registry, "app", "latest", 50_000) for _ in range(2))
        (listed,) = admin(node, "manifest", "list", "app", "--untagged")
        assert (listed["digest"], listed["image"]["size_bytes"] // 50_000) == (old["digest"], 2)
        admin(node, "retention", "add", "app", "--untagged", "200ms")
        Path("rules.toml").write_text(attempt(node, "get", "retention").stdout)
        assert [one["action"] for one in admin(node, "apply", "-f", "rules.toml")["resources"]] == ["keep"]
        wait_for(lambda: admin(node, "retention", "run")["deleted_untagged"], "the expiry", 30)
        assert [one["tags"] for one in admin(node, "manifest", "list", "app")] == [["latest"], [], []]
        admin(node, "retention", "remove", "app", "--untagged")


def test_an_index_is_deleted_with_the_platforms_that_nothing_else_needs(cluster, name):
    node, registry = cluster.nodes[0], cluster.registry()
    index = artifacts.index(registry, name, "v1")["digest"]
    tagged, other = (one["digest"] for one in registry.manifest(name, index).json()["manifests"])
    registry.push_manifest(name, "one", registry.manifest(name, tagged).body)
    assert index in refused(node, "manifest", "rm", name, other)
    before = now()
    assert admin(node, "manifest", "rm", f"{name}@{index}") == {"tags": ["v1"], "platforms": 1}
    assert [one["digest"] for one in admin(node, "manifest", "list", name)] == [tagged]
    assert "does not exist" in refused(node, "manifest", "rm", name, index)
    planned = admin(node, "release", "rewind", name, "--to", before, "--dry-run")
    assert planned["restored"] == [f"{name}@{other}", f"{name}@{index}"]
    admin(node, "manifest", "restore", name, index)
    assert len(admin(node, "manifest", "list", name)) == 3


def test_the_audit_log_names_the_operator(cluster, name):
    node = next(node for node in cluster.nodes if node is not leader_of(cluster.nodes))
    assert "letters" in refused(node, "certs", "operator", "--out", "bad.pem", "--name", "a b")
    assert attempt(node, "certs", "operator", "--out", "ann.pem", "--name", "Ann.Lee").returncode == 0
    for command in (["immutable", "add", name], ["gc", "run"], ["gc", "pause"], ["gc", "resume"]):
        admin(node, "--identity", "ann.pem", *command)
    admin(node, "immutable", "rm", name)
    events = admin(node, "audit", "list", "--principal", "clusterctl:ann.lee")
    assert [event["action"] for event in events] == ["gc.resume", "gc.pause", "gc.run", "immutable.put"]


@pytest.mark.full
def test_the_audit_log_names_who_removed_a_node():
    with Cluster(4) as cluster:
        node, leaving, _ = (node for node in cluster.nodes if node is not leader_of(cluster.nodes))
        wait_for_level(node, 3)
        assert attempt(node, "certs", "operator", "--out", "bob.pem", "--name", "bob").returncode == 0
        for verb in ("drain", "remove"):
            admin(node, "--identity", "bob.pem", "member", verb, str(cluster.nodes.index(leaving) + 1))
        events = admin(node, "audit", "list", "--principal", "clusterctl:bob")
        assert [event["action"] for event in events] == ["member.remove", "node.remove", "node.state"]


def test_ls_works_wherever_list_does(cluster):
    assert admin(cluster.nodes[0], "sync", "ls") == admin(cluster.nodes[0], "sync", "list")


def test_a_public_key_is_named_as_such(cluster):
    admin(cluster.nodes[0], "snapshot", "keygen", "--out", "near")
    assert "is a public key" in refused(cluster.nodes[0], "snapshot", "export", "--to", "a.tar", "--key", "near.pub")
    Path("empty").touch(0o600)
    assert "no PEM private key" in refused(cluster.nodes[0], "snapshot", "export", "--to", "a.tar", "--key", "empty")
