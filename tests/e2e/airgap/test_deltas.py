"""What travels, and what an import does to tags."""

import json
from pathlib import Path

from harness.cluster import wait_for
from harness.registry import OCI_INDEX, OCI_MANIFEST, descriptor, expect, sha256
from harness.shell import run
from harness.sites import site


def changes(report):
    return {(one["action"], one["tag"], one["conflict"], one["applied"]) for one in report["changes"]}


def test_attachments_follow_selected_tags_and_a_wider_selection_sends_the_rest(source, far, export, name):
    app, registry = f"{name}/app", source.registry
    release, nightly, child = registry.image(app, "v1"), registry.image(app, "nightly"), registry.image(app)
    registry.push_manifest(app, "v2", registry.index(child), OCI_INDEX)
    cosign = {image.digest: f"sha256-{image.digest[7:]}.sig" for image in (release, nightly, child)}
    for tag in cosign.values():
        registry.image(app, tag)
    first = export("1.tar", "--tags", "v*")
    far.admin("snapshot", "import", "1.tar")
    assert set(far.registry.tag_names(app)) == {"v1", "v2", cosign[release.digest], cosign[child.digest]}

    # Only a referrer is new.
    sbom = registry.image(app, subject=descriptor(OCI_MANIFEST, release.body))
    second = export("2.tar", "--since", first["id"], "--tags", "v1")
    assert (second["manifests"], second["tags"], second["deletions"]) == (1, 0, 0)
    far.admin("snapshot", "import", "2.tar", "--prune")
    assert [one["digest"] for one in far.registry.referrer_list(app, release.digest)] == [sbom.digest]

    third = export("3.tar", "--since", second["id"], "--tags", "*")
    assert (third["tags"], third["blobs"]) == (2, 4)
    far.admin("snapshot", "import", "3.tar", "--prune")
    assert far.tags(name) == source.tags(name)


def test_manifests_beyond_one_log_entry_arrive(source, far, export, name):
    for number in range(4):
        source.registry.image(f"{name}/app{number}", "v1", annotations={"padding": "x" * 700_000})
    export("1.tar")
    assert far.admin("snapshot", "import", "1.tar")["added"] == 4
    assert far.tags(name) == source.tags(name)


def test_local_changes_conflict_and_deletions_need_prune(source, far, export, name):
    app = f"{name}/app"
    for tag in ("moved", "contested", "deleted"):
        source.registry.image(app, tag)
    first = export("1.tar")
    far.admin("snapshot", "import", "1.tar")
    for tag in ("moved", "contested", "added"):
        source.registry.image(app, tag)
    expect(source.registry.request("DELETE", f"/v2/{app}/manifests/deleted"), 202)
    local = far.registry.image(app, "contested")
    before = far.tags(name)
    export("2.tar", "--since", first["id"])

    assert changes(far.admin("snapshot", "import", "2.tar", "--dry-run")) == {
        ("add", "added", False, True),
        ("move", "moved", False, True),
        ("move", "contested", True, False),
        ("delete", "deleted", False, False),
    }
    assert f"{app}:contested" in far.refusal("snapshot", "import", "2.tar")
    assert far.tags(name) == before
    far.admin("snapshot", "import", "2.tar", "--on-conflict", "skip")
    kept = {f"{app}:contested": local.digest, f"{app}:deleted": before[f"{app}:deleted"]}
    assert far.tags(name) == {**source.tags(name), **kept}
    far.admin("snapshot", "import", "2.tar", "--on-conflict", "overwrite", "--prune")
    assert far.tags(name) == source.tags(name)


def test_an_older_snapshot_rolls_back_only_on_request(source, far, export, name):
    old, first = source.registry.image(f"{name}/app", "v1"), export("1.tar")
    source.registry.image(f"{name}/app", "v1")
    second = export("2.tar", "--since", first["id"])
    export("3.tar", "--since", second["id"])
    for path in ("1.tar", "2.tar"):
        far.admin("snapshot", "import", path)
    for words in ((), ("--map", "unused=x")):
        assert "--allow-older" in far.refusal("snapshot", "import", "1.tar", *words)
    far.admin("snapshot", "import", "1.tar", "--allow-older")
    assert far.tags(name) == {f"{name}/app:v1": old.digest}
    assert "builds on snapshot" in far.refusal("snapshot", "import", "3.tar", "--receipt", "receipt.json")
    assert json.loads(Path("receipt.json").read_text())["snapshot"] == first["id"]


def test_a_key_writes_only_where_it_is_trusted(source, far, name):
    image = source.registry.image(f"{name}/app", "v1")
    source.admin("snapshot", "keygen", "--out", "vendor")
    source.admin("snapshot", "export", "--key", "vendor", "--repos", f"{name}/*", "--to", "1.tar")
    assert "unknown key" in far.refusal("snapshot", "import", "1.tar")
    Path("saved.pub").write_bytes(b"\xef\xbb\xbf" + Path("vendor.pub").read_bytes().replace(b"\n", b"\r\n"))
    far.admin("snapshot", "trust", "add", name, "saved.pub", "--repos", f"{name}-vendor/*")
    assert "may only write to" in far.refusal("snapshot", "import", "1.tar")
    far.admin("snapshot", "import", "1.tar", "--map", f"{name}={name}-vendor")
    assert far.tags(name) == {f"{name}-vendor/app:v1": image.digest}
    far.admin("snapshot", "trust", "remove", name)
    assert [one["name"] for one in far.admin("snapshot", "trust", "list")] == ["hq"]
    assert "unknown key" in far.refusal("snapshot", "import", "1.tar")


def test_a_missing_base_gives_a_receipt_for_what_is_there(source, far, export, name):
    last = []
    for week in (1, 2, 3):
        source.registry.image(f"{name}/app", f"v{week}")
        last = ["--since", export(f"{week}.tar", *last)["id"]]
    far.admin("snapshot", "import", "1.tar")
    assert "builds on snapshot" in far.refusal("snapshot", "import", "3.tar", "--receipt", "receipt.json")
    assert len(far.tags(name)) == 1
    Path("receipt.json").write_text(Path("receipt.json").read_text(), encoding="utf-16", newline="\r\n")
    assert export("4.tar", "--since", "receipt.json")["tags"] == 2
    far.admin("snapshot", "import", "4.tar")
    assert far.tags(name) == source.tags(name)


def test_collected_blobs_give_a_receipt_for_exactly_those(source, key, export, name):
    quick = "[raft]\ntick_ms = 100\n[gc]\ninterval_ms = 200\ngrace_ms = 500\nquarantine_ms = 200\nundelete_ms = 500\n"
    quick += "verify_interval_ms = 200\n"
    with site(1, quick) as far:
        app, registry = f"{name}/app", source.registry
        old, child, _ = registry.image(app, "old"), registry.image(app), registry.image(app, "kept")
        index = registry.push_manifest(app, "multi", registry.index(child), OCI_INDEX)
        first = export("1.tar")
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        far.admin("snapshot", "import", "1.tar")
        for digest in (old.digest, index, child.digest):
            expect(far.registry.request("DELETE", f"/v2/{app}/manifests/{digest}"), 202)
        registry.push_manifest(app, "stable", registry.index(child), OCI_INDEX)
        wait_for(lambda: far.admin("status")["blobs"] == 2, "the collection of the old image", 60)
        registry.push_manifest(app, "new", json.dumps(json.loads(old.body), indent=1).encode())
        assert export("2.tar", "--since", first["id"])["blobs"] == 0

        assert "missing here" in far.refusal("snapshot", "import", "2.tar")
        (receipt,) = Path().glob("*.receipt.json")
        assert set(json.loads(receipt.read_text())["missing"]) == {sha256(old.config), sha256(old.layers[0]), index}
        assert export("3.tar", "--since", receipt)["blobs"] == 4
        far.admin("snapshot", "import", "3.tar")
        assert far.registry.tag_names(app) == ["kept", "new", "stable"]
        far.registry.holds(app, sha256(old.layers[0]), old.layers[0])


def test_residency_rules_hold_unless_overridden(source, key, export, name):
    source.registry.image(f"{name}/app", "v1")
    Path("rules.toml").write_text(f'[[rule]]\nrepositories = "{name}/*"\nregions = ["eu"]\n')
    run(*source.command("placement", "set", "rules.toml"))
    assert "--ignore-residency" in source.refusal("snapshot", "export", "--key", key, "--to", "1.tar")
    assert list(Path().glob("1.tar*")) == []
    export("1.tar", "--ignore-residency")
    assert source.admin("snapshot", "list")[-1]["ignored_residency"]
