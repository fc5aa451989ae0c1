"""Immutable tags, quotas and retention."""

import random

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.governance import denied, digest_of, docker_push, refused
from harness.probes import admin, leader_of
from harness.registry import OCI_INDEX, OCI_LAYER, descriptor, encode, expect, in_parallel, sha256


def used(node, pattern):
    (quota,) = [one for one in admin(node, "quota", "list") if one["repositories"] == pattern]
    return int(quota["status"].split("(")[1].split()[0])


def test_an_immutable_tag_holds_on_every_way(cluster, name):
    node, registry, app = cluster.nodes[1], cluster.registry(), f"{name}/app"
    old, child, other = registry.image(app, "v1"), registry.image(app), registry.image(app, "latest")
    index = registry.index(child)
    registry.push_manifest(app, "v1", index, OCI_INDEX)
    admin(node, "immutable", "add", f"{name}/*", "v*")
    for each in (one.registry() for one in cluster.nodes):
        assert f"'{name}/* v*'" in denied(each.put_manifest(app, "v1", other.body))
        for reference in ("v1", sha256(index), child.digest):
            assert "immutable" in denied(each.manifest(app, reference, "DELETE"))
        assert "immutable" in denied(each.blob(app, sha256(child.layers[0]), "DELETE"))
        each.push_manifest(app, "v1", index, OCI_INDEX)
    assert "is immutable" in docker_push(f"{node.host}/{app}:v1", {}).stderr
    assert "immutable" in refused(node, "tag", "delete", app, "v1")
    assert "immutable" in refused(node, "repo", "delete", app)
    assert "immutable" in refused(node, "manifest", "delete", f"{app}@{child.digest}", "--yes")
    assert digest_of(registry, app, "latest") == other.digest
    revision = next(one for one in admin(node, "tag", "history", app, "v1") if one["digest"] == old.digest)["revision"]
    assert "immutable" in refused(node, "tag", "restore", app, "v1", "--revision", revision)

    registry.push_manifest(app, "v2", other.body)
    registry.push_manifest(app, "latest", old.body)
    admin(node, "immutable", "remove", f"{name}/*", "v*")
    expect(registry.manifest(app, "v1", "DELETE"), 202)


def test_an_existing_tag_is_restored_only_to_a_past_revision(cluster, name):
    cluster.registry().image(name, "v1")
    assert "give a revision" in refused(cluster.nodes[0], "tag", "restore", name, "v1")
    assert "does not exist yet" in refused(cluster.nodes[0], "tag", "restore", name, "v1", "--revision", 1 << 40)


def test_a_quota_is_exact_under_concurrent_pushes(cluster, name):
    node, registry, pattern = cluster.nodes[2], cluster.registry(), f"{name}/*"
    shared = random.randbytes(1000)

    def prepare(number):
        repository, layer = f"{name}/app{number % 4}", random.randbytes(1000)
        for data in (shared, layer):
            registry.push_blob(repository, data)
        body = {"schemaVersion": 2, "config": descriptor("a/b", shared), "layers": [descriptor(OCI_LAYER, layer)]}
        return repository, f"v{number}", encode(body)

    first, *rest = [prepare(number) for number in range(19)]
    registry.push_manifest(*first)
    admin(node, "quota", "set", pattern, "8kB")
    assert used(node, pattern) == 2000
    responses = in_parallel(lambda push: cluster.registry().put_manifest(*push), rest)
    assert sorted(one.status for one in responses) == [201] * 6 + [403] * 12
    assert [used(one, pattern) for one in cluster.nodes] == [8000] * 3

    # The upload ends on another node than the one that holds it.
    target, data = cluster.nodes[0].registry().start(f"{name}/new"), random.randbytes(2048)
    assert "7.8 KiB of 7.8 KiB are used" in denied(node.registry().finish(target, sha256(data), data))
    outside = registry.push_blob(f"{name}-outside")
    denied(registry.request("POST", f"/v2/{name}/new/blobs/uploads/?mount={outside}&from={name}-outside"))
    assert f"the quota of {pattern} is exceeded" in docker_push(f"{node.host}/{name}/big:v1", {}).stderr

    admin(node, "quota", "set", pattern, "7kB")
    expect(registry.manifest(first[0], sha256(first[2]), "DELETE"), 202)
    assert used(node, pattern) == 7000
    assert "quota" in refused(node, "manifest", "restore", first[0], sha256(first[2]))
    admin(node, "quota", "remove", pattern)
    admin(node, "manifest", "restore", first[0], sha256(first[2]))


def test_retention_explains_itself_and_can_be_undone(cluster, name):
    node, registry, app = cluster.nodes[0], cluster.registry(), f"{name}/app"
    index = artifacts.index(registry, app, "b1", size=5000)
    images = {tag: artifacts.image(registry, app, tag) for tag in ("b2", "b-keep", "b-pinned", "b3", "b4", "other")}
    signature = images["b4"]["digest"].replace(":", "-") + ".sig"
    artifacts.image(registry, app, signature)
    admin(node, "immutable", "add", app, "*-pinned")
    admin(node, "retention", "add", f"{name}/*", "b*", "--keep-last", 2, "--keep-tags", "*-keep", "--pulled-within", 0)

    plan = admin(node, "retention", "run", app, "--dry-run")
    assert {one["tag"]: one["reason"] for one in plan["tags"]} == {
        **dict.fromkeys(("b1", "b2"), f"not kept by the rule {name}/* b*"),
        **dict.fromkeys(("b3", "b4"), "among the last 2 pushed"),
        "b-keep": "matches *-keep",
        "b-pinned": f"immutable by the rule {app} *-pinned",
        "other": "no rule covers it",
        signature: "belongs to an image",
    }
    assert 11_000 <= plan["freed_bytes"] < 12_000
    assert len(registry.tag_names(app)) == 8
    children = [one["digest"] for one in registry.manifest(app, "b1").json()["manifests"]]
    assert plan.pop("plan")["counts"] == {"delete-tag": 2, "delete-image": 4}
    assert admin(cluster.nodes[1], "retention", "run", app) == plan
    assert [digest_of(registry, app, one) for one in ("b1", "b2", *children)] == [None] * 4

    admin(node, "tag", "restore", app, "b1")
    assert [digest_of(registry, app, one) for one in ("b1", *children)] == [index["digest"], *children]


@pytest.mark.full
def test_rules_hold_and_retention_runs_after_a_change_of_leader():
    with Cluster(settings="[retention]\ninterval_ms = 200\npull_interval_ms = 100\n") as cluster:
        leader = leader_of(cluster.nodes)
        pinned = cluster.registry().image("rel/app", "v1")
        admin(leader, "immutable", "add", "rel/*")
        admin(leader, "quota", "set", "rel/*", "2kB")
        admin(leader, "retention", "add", "ci/*", "--pulled-within", "3s")
        leader.kill()
        registry = cluster.registry()
        wait_for(lambda: registry.put_manifest("rel/app", "v1", pinned.body).status == 201, "a new leader", 30)
        for each in (node.registry() for node in cluster.running()):
            denied(each.manifest("rel/app", "v1", "DELETE"))
            denied(each.finish(each.start("rel/app"), sha256(bytes(2000)), bytes(2000)))

        # The older one stays, because it is pulled all the time.
        registry.image("ci/app", "pulled")
        registry.image("ci/app", "idle")
        wait_for(
            lambda: digest_of(registry, "ci/app", "pulled") and registry.tag_names("ci/app") == ["pulled"],
            "retention",
            10,
        )
        assert admin(cluster.running()[0], "audit", "list", "--action", "tag.delete")[0]["principal"] == "retention"
