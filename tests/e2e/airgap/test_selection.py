"""Platforms, repeated selections, pruning and quotas."""

import pytest

from harness import artifacts
from harness.registry import OCI_INDEX, expect
from harness.shell import run


def delete(site, app, *references):
    for reference in references:
        expect(site.registry.request("DELETE", f"/v2/{app}/manifests/{reference}"), 202)


def has(site, app, *images):
    return [site.registry.manifest(app, image["digest"]).status == 200 for image in images]


def signed_index(source, app):
    index = artifacts.index(source.registry, app, "v1")
    images = [index, *source.registry.manifest(app, "v1").json()["manifests"]]
    for image in images:
        artifacts.attach(source.registry, app, image, "text/signature")
        source.registry.image(app, image["digest"].replace(":", "-") + ".sig")
    return images


def referrers(site, app, images):
    return [len(site.registry.referrer_list(app, image["digest"])) for image in images]


@pytest.mark.parametrize("tags", [(), ("--tags", "v*")])
def test_a_platform_is_left_out_and_added_later(source, far, export, name, tags):
    app, amd64 = f"{name}/app", (*tags, "--platform", "linux/amd64")
    images = signed_index(source, app)
    first = export("1", *amd64)["id"]
    far.admin("snapshot", "import", "1")
    assert has(far, app, *images) == referrers(far, app, images) == [1, 1, 0]
    assert len(far.tags(name)) == 3
    pull = ["copy", "--src-tls-verify=false", f"docker://{far.cluster.nodes[0].host}/{app}:v1", "dir:pulled"]
    assert "linux/arm64 was left out" in run("skopeo", "--override-arch=arm64", *pull, check=False).stderr
    second = export("2", *tags, "--platform", "linux/amd64", "--platform", "linux/arm64", "--since", first)["id"]
    # A narrower selection deletes nothing.
    export("3", *amd64, "--since", second, "--layer-deltas")
    export("4", *amd64)
    for snapshot in "234":
        far.admin("snapshot", "import", snapshot, "--prune")
        assert has(far, app, *images) == referrers(far, app, images) == [1, 1, 1]
        assert far.tags(name) == source.tags(name)


def test_sync_copies_only_the_chosen_platform(source, far, name):
    images = signed_index(source, name)
    add = ["sync", "add", name, "--from", source.cluster.nodes[0].url, "--repos", name]
    assert run(*far.command(*add, "--platform", "linux/amd46"), check=False).returncode == 2
    for words, expected in (
        (["--platform", "linux/aarch64"], [1, 0, 1]),
        (["--replace"], [1, 0, 1]),
        (["--replace", "--unset", "platform"], [1, 1, 1]),
    ):
        far.admin(*add, *words)
        assert far.admin("sync", "run", name)["warnings"] == []
        far.admin("sync", "verify", name)
        assert has(far, name, *images) == referrers(far, name, images) == expected


def test_a_delta_repeats_its_selection_or_names_what_it_adds(source, key, export, name):
    source.registry.image(f"{name}/public", "v1")
    first = export("1", "--tags", "v*", "--platform", "linux/amd64", repos="public")["id"]
    for repository, tag in (("secret", "v1"), ("public", "nightly"), ("public", "v2")):
        artifacts.index(source.registry, f"{name}/{repository}", tag)
    delta = ["snapshot", "export", "--key", key, "--since", first, "--dry-run"]
    same = source.admin(*delta, "--same-selection")
    assert (same["tags"], same["manifests"]) == (1, 2)
    assert f"did not have: {name}/secret\n" in run(*source.command(*delta, "--repos", f"{name}/*"), check=False).stderr


@pytest.mark.parametrize("kind", ["full", "delta", "patches"])
def test_pruning_deletes_what_the_source_deleted_and_nothing_needs(source, far, export, name, kind):
    app, registry = f"{name}/app", source.registry
    gone = [artifacts.index(registry, app, "gone"), *registry.manifest(app, "gone").json()["manifests"]]
    signed, untagged, pinned = (artifacts.image(registry, app, tag) for tag in ("signed", "untagged", "pinned"))
    for image in (signed, pinned):
        artifacts.attach(registry, app, image, "text/signature")
    first = export("1")["id"]
    far.admin("snapshot", "import", "1")
    far.registry.push_manifest(app, "local", registry.manifest(app, "pinned").body)
    artifacts.attach(far.registry, app, signed, "text/local")
    signatures = [registry.referrer_list(app, image["digest"])[0] for image in (signed, pinned)]
    delete(source, app, "untagged", *(one["digest"] for one in (*gone, pinned, *signatures)))
    words = {"full": [], "delta": ["--since", first], "patches": ["--since", first, "--layer-deltas"]}[kind]
    export("2", *words)

    assert far.admin("snapshot", "import", "2")["pruned_manifests"] == 0
    for words in (["--dry-run"], []):
        assert all(has(far, app, *gone))
        assert far.admin("snapshot", "import", "2", "--prune", *words)["pruned_manifests"] == 4
    assert has(far, app, *gone, untagged, pinned) == [0, 0, 0, 1, 1]
    assert (has(far, app, *signatures), referrers(far, app, [signed])) == ([0, 1], [1])
    far.admin("tag", "restore", f"{app}:gone")
    assert all(has(far, app, *gone))


def test_an_image_that_the_far_side_keeps_stays_signed_after_the_source_has_collected_it(source, far, export, name):
    app = f"{name}/app"
    index = signed_index(source, app)[0]
    last = export("1")["id"]
    far.admin("snapshot", "import", "1")
    far.registry.push_manifest(app, "local", far.registry.manifest(app, "v1").body, OCI_INDEX)
    signature = index["digest"].replace(":", "-") + ".sig"
    referrer = far.registry.referrer_list(app, index["digest"])[0]
    for snapshot, reference in zip("234", [index["digest"], referrer["digest"], signature], strict=True):
        delete(source, app, reference)
        last = export(snapshot, "--since", last, "--layer-deltas")["id"]
        assert far.admin("snapshot", "import", snapshot, "--prune")["pruned_manifests"] == 0
    assert signature in far.registry.tag_names(app)


def test_a_repetition_prunes_the_image_of_a_tag_that_is_gone_already(source, far, export, name):
    app = f"{name}/app"
    old, _ = (source.registry.image(app, tag) for tag in ("v1", "v2"))
    export("1", "--tags", "v*")
    far.admin("snapshot", "import", "1")
    index = far.registry.push_manifest(app, None, far.registry.index(old), OCI_INDEX)
    delete(source, app, old.digest)
    export("2", "--tags", "v*")
    assert far.admin("snapshot", "import", "2", "--prune")["pruned_manifests"] == 0
    delete(far, app, index)
    assert far.admin("snapshot", "import", "2", "--prune")["pruned_manifests"] == 1


def test_a_dry_run_meets_the_quota_and_pruning_frees_it(source, far, export, name):
    app = f"{name}/app"
    far.admin("quota", "set", app, "150kB")
    old = artifacts.image(source.registry, app, "v1", 100_000)
    first = export("1")["id"]
    far.admin("snapshot", "import", "1")
    delete(source, app, old["digest"])
    second = export("2", "--since", first)["id"]
    artifacts.image(source.registry, app, "v2", 100_000)
    export("3", "--since", second)
    far.admin("snapshot", "import", "2")
    blobs = far.admin("status")["blobs"]
    for words in (["--dry-run"], []):
        assert "quota" in far.refusal("snapshot", "import", "3", *words)
    assert far.admin("status")["blobs"] == blobs
    far.admin("snapshot", "import", "2", "--prune")
    assert far.admin("snapshot", "import", "3")["added"] == 1


def test_a_full_snapshot_leaves_what_came_under_another_map(source, far, export, name):
    for team, target in (("b", f"{name}/site/b"), ("a", f"{name}/site")):
        source.registry.image(f"{name}/{team}/app", "v1")
        export(team, repos=f"{team}/*")
        far.admin("snapshot", "import", team, "--prune", "--map", f"{name}/{team}={target}")
    assert set(far.tags(name)) == {f"{name}/site/app:v1", f"{name}/site/b/app:v1"}


@pytest.mark.parametrize("is_pruned", [False, True])
def test_an_image_returns_with_its_signatures(source, far, export, name, is_pruned):
    app, receipt, since = f"{name}/app", ("--receipt", "receipt"), ("--since", "receipt")
    index, body = signed_index(source, app)[0], source.registry.manifest(app, "v1").body
    export("1")
    far.admin("snapshot", "import", "1", *receipt)
    delete(source if is_pruned else far, app, index["digest"])
    export("2", *since)
    far.admin("snapshot", "import", "2", "--prune", *receipt)
    signature = index["digest"].replace(":", "-") + ".sig"
    delete(far, app, signature, far.registry.referrer_list(app, index["digest"])[0]["digest"])
    source.registry.push_manifest(app, "stable", body, OCI_INDEX)
    if not is_pruned:
        export("3", *since)
        assert "--same-selection" in far.refusal("snapshot", "import", "3", *receipt)
    export("4", *since)
    far.admin("snapshot", "import", "4")
    assert referrers(far, app, [index]) == [1]
    assert signature in far.registry.tag_names(app)


def test_a_delta_reverts_another_since_the_same_base(source, far, export, name):
    app, registry = f"{name}/app", source.registry
    images = {tag: registry.image(app, tag) for tag in ("moved", "deleted")}
    since = ("--since", export("1")["id"], "--layer-deltas")
    _, added = (registry.image(app, tag) for tag in ("moved", "added"))
    delete(source, app, images["deleted"].digest)
    export("2", *since)
    for tag, image in images.items():
        registry.push_manifest(app, tag, image.body)
    delete(source, app, added.digest)
    export("3", *since)
    reports = [far.admin("snapshot", "import", snapshot, "--prune") for snapshot in "123"]
    assert (far.tags(name), reports[2]["pruned"]) == (source.tags(name), [f"{app}@{added.digest}"])


def test_another_platform_stays_behind_when_its_index_is_deleted(source, export, name):
    index, words = signed_index(source, f"{name}/app")[0], ("--platform", "linux/amd64", "--layer-deltas")
    first = export("1", *words)["id"]
    delete(source, f"{name}/app", index["digest"])
    second = export("2", "--since", first, *words)
    assert (second["blobs"], second["deleted_manifests"]) == (0, 1)
