"""What any release stored still opens and acts, and the names that the last release offered still exist."""

import json
import re
import shutil
import tomllib
from pathlib import Path

import pytest
from standardwebhooks import Webhook

from backups import fresh
from compat import content, governed, level7, peer, surface
from compat.content import admin, assert_contains
from faults import whole
from harness import artifacts, secret
from harness.cluster import Cluster, binary, wait_for
from harness.governance import denied, digest_of, refused
from harness.logins import basic, bearer, caller, ping
from harness.probes import attempt, wait_for_level
from harness.registry import expect, sha256
from harness.releases import COMMIT, FLOOR
from harness.remotes import BUCKET, object_store
from harness.shell import run
from operating import clusterctl

RELEASES = sorted(Path(__file__).with_name("releases").iterdir())
NAMES = Path(__file__).with_name("releases") / COMMIT / "names.txt"
# The names of the last release that were removed on purpose. Each needs its upgrade step in the changelog.
REMOVED_NAMES = set()
# It has no logins, rules, secrets, snapshots, bucket or REST API.
FIRST = "8d152b1"
# Its bucket holds no metadata.
SECOND = "f5bf4e7"
# Its feature level is 4.
THIRD = "c304a02"
every_release = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
later_releases = pytest.mark.parametrize(
    "release", [release for release in RELEASES if release.name != FIRST], ids=lambda release: release.name
)


@pytest.fixture
def expected(release, tmp_path, monkeypatch):
    """Also gives the nodes and clusterctl the recorded cluster secret."""
    expected = json.loads((release / "expected.json").read_text())
    if release.name != FIRST:
        file = tmp_path / "secret"
        file.touch(0o600)
        file.write_text(expected["secret"])
        for variable in secret.VARIABLES:
            monkeypatch.setenv(variable, str(file))
    return expected


@pytest.fixture
def snapshots(release, tmp_path):
    if release.name != FIRST:
        run("tar", "-xf", release / "snapshots.tar.gz", "-C", tmp_path)
    return tmp_path / "snapshots"


@pytest.fixture
def remote():
    with peer.peer() as remote:
        yield remote


def client(node, expected):
    return caller(governed.ROOT if "governed" in expected else None, node)


def unpack(archive, cluster):
    run("tar", "-xf", archive, "-C", cluster.directory)
    directories = [node.directory / "data" for node in cluster.nodes]
    for directory in directories:
        run(binary(), "accept-copy", "--data", directory)
    # Before the start, after which repair would hide a copy that cannot be read.
    run(binary(), "fsck", "--data", *directories)


def assert_intact_and_writable(nodes, expected):
    for node in nodes:
        assert content.responses(client(node, expected), expected["responses"]) == expected["responses"]
        assert content.records(node) == expected["records"]
    first, last = client(nodes[0], expected), client(nodes[-1], expected)
    clusterctl(nodes[0], "tag", "restore", "team/app", "deleted")
    restored = expect(last.manifest("team/app", "deleted"), 200).json()
    for blob in (restored["config"], *restored["layers"]):
        assert sha256(last.blob("team/app", blob["digest"]).body) == blob["digest"]
    whole(last, "team/new", first.image("team/new", "v1"), "v1")
    clusterctl(nodes[0], "check")


def assert_same_rules(text):
    (rule,) = tomllib.loads(text)["rule"]
    assert tomllib.loads(content.RULES)["rule"][0].items() <= rule.items()


def assert_logins_work(node, facts):
    tokens = facts["tokens"]
    robot, scope = basic("ci", tokens["robot"]), "repository:team/app:pull"
    for login in (None, basic("ann", "wrong"), basic("ann", tokens["revoked"])):
        assert ping(login, node) == 401
    expect(caller(None, node).manifest("fixed/app", "v1"), 200)
    for login in (basic("ann"), basic("ann", tokens["personal"]), bearer(basic("ann"), node, scope), robot):
        expect(caller(login, node).manifest("team/app", "latest"), 200)
        expect(caller(login, node).manifest("shop/prod", "live"), 401, 403)
    expect(caller(basic("ann"), node).request("POST", "/v2/team/app/blobs/uploads/"), 403)
    image = caller(robot, node).image("team/app", "by-robot")
    expect(caller(robot, node).put_manifest("team/app", "latest", image.body), 403)


def assert_rules_act(node, facts):
    root = caller(governed.ROOT, node)
    assert "immutable" in denied(root.put_manifest("fixed/app", "v1", root.image("fixed/app", push=False).body))
    # It would fit if the recorded image were not counted.
    data = bytes(governed.QUOTA_BYTES - 1000)
    assert "quota" in denied(root.finish(root.start("small/app"), sha256(data), data))
    assert "not signed" in denied(root.manifest("signed/app", "bad"))
    assert admin(node, "signature", "verify", "signed/app:good")[0]["format"] == "cosign"
    # No scanner is configured: these are the recorded results.
    assert governed.CVE in denied(root.manifest("scanned/app", "bad"))
    affected = [["bad"], ["v1"]] if "level7" in facts else [["bad"]]
    assert sorted(one["tags"] for one in admin(node, "scan", "find", governed.CVE)) == affected
    admin(node, "retention", "run")
    assert root.tag_names("ci/app") == ["pr-1", "pr-3"]
    admin(node, "release", "rollback", "shop-1")
    assert digest_of(root, "shop/prod", "live") == facts["before_release"]


def assert_secrets_decrypt(node, facts, remote):
    root = caller(governed.ROOT, node)
    assert governed.token_key_writes(node) == facts["token_key_writes"]
    wait_for(lambda: remote.posts, "the event in the webhook's backlog", 60)
    post = remote.posts[0]
    assert (post.path, post.headers["authorization"]) == (governed.HOOK_PATH, governed.HOOK_HEADER)
    (event,) = Webhook(facts["webhook_secret"]).verify(post.body, post.headers)["events"]
    assert event["target"]["tag"] == "pending"
    assert [path for path in remote.served if "/cached/" in path] == []
    # The peer serves only those who have its password.
    assert digest_of(root, "hub/uncached", "v1") == sha256(peer.MANIFEST)
    admin(node, "sync", "run", "base")
    assert digest_of(root, "synced", "v1") == sha256(peer.MANIFEST)


def tags_of(registry, name):
    return {tag: digest_of(registry, name, tag) for tag in registry.tag_names(name)}


def assert_transfers_continue(node, facts, snapshots):
    """The recorded export and import are still bases for a delta."""
    assert "may only write to" in refused(node, "snapshot", "import", snapshots / "full.tar")
    admin(node, "snapshot", "import", snapshots / "delta.tar", "--map", "air=far", "--prune")
    assert tags_of(caller(governed.ROOT, node), "far/app") == facts["snapshots"]["delta.tar"]["tags"]
    options = ("--key", snapshots / "hq", "--repos", "air/*", "--since", snapshots / "receipt.json")
    delta = admin(node, "snapshot", "export", *options, "--to", snapshots / "again.tar")
    assert (delta["tags"], delta["deletions"]) == (2, 1)


def assert_level_7_acts(node, recorded, remote):
    root = caller(governed.ROOT, node)
    assert_contains(level7.listings(node), recorded, "level7")
    assert level7.BLOCK_REASON in denied(root.manifest("blocked/app", "v1"))
    expect(root.manifest("unfixed/app", "v1"), 200)
    assert governed.ALLOWED_CVE in denied(root.manifest("lapsed/app", "v1"))
    auditor = caller(basic(level7.AUDITOR), node)
    expect(auditor.request("GET", "/api/v1/health"), 200)
    expect(auditor.manifest("team/app", "latest"), 403)
    # The quota has warned already, so a further image writes no second event.
    artifacts.image(root, "full/app", "v2", size=10)
    assert len(level7.events(node, "quota.warning")) == 1
    root.image("chat/app", "v1")
    wait_for(lambda: [post for post in remote.posts if post.path == level7.CHAT_PATH], "a message in the chat", 60)
    assert "chat/app" in json.loads(next(one for one in remote.posts if one.path == level7.CHAT_PATH).body)["text"]


def assert_governed(nodes, facts, remote, snapshots, is_restored=False):
    assert_contains(governed.listings(nodes[0]), facts["listings"], "listings")
    assert_logins_work(nodes[-1], facts)
    assert_rules_act(nodes[-1], facts)
    if is_restored:
        assert not remote.posts
        admin(nodes[0], "webhook", "resume")
    assert_secrets_decrypt(nodes[-1], facts, remote)
    assert_transfers_continue(nodes[-1], facts, snapshots)
    if "level7" in facts:
        assert_level_7_acts(nodes[-1], facts["level7"], remote)
    admin(nodes[0], "audit", "verify", "--anchor", facts["audit_head"])
    clusterctl(nodes[0], "check")


@every_release
def test_data_directories_open(release, expected, remote, snapshots):
    with content.stopped_cluster() as cluster:
        first = cluster.nodes[0]
        unpack(release / "data.tar.gz", cluster)
        cluster.start()
        wait_for_level(first, FLOOR)
        assert admin(first, "status")["cluster_id"] == expected["cluster_id"]
        assert_same_rules(clusterctl(first, "placement", "rules"))
        if "level7" in expected.get("governed", {}):
            wait_for(lambda: level7.lost_zones(first) == [], "the third zone is back", 60)
        assert_intact_and_writable(cluster.nodes, expected)
        expect(client(first, expected).finish(expected["upload"], sha256(content.UPLOAD + b"end"), b"end"), 201)
        if release.name != FIRST:
            assert_governed(cluster.nodes, expected["governed"], remote, snapshots)


@pytest.mark.parametrize("release", [one for one in RELEASES if one.name == THIRD], ids=[THIRD])
@pytest.mark.parametrize("dead", [["3"], ["2", "3"]], ids=["removed", "recovered"])
def test_a_dead_member_below_the_floor_stops_only_pushes_until_it_is_removed(release, dead, expected):
    with content.stopped_cluster() as cluster:
        first = cluster.nodes[0]
        unpack(release / "data.tar.gz", cluster)
        if len(dead) == 2:
            run(binary(), "recover", "--config", first.directory / "config.toml", "--without", ",".join(dead))
            first.start()
        else:
            # Copies of data directories form a quorum only after every voter has responded once.
            cluster.nodes[2].environment["FAILPOINTS_FEATURE_LEVEL"] = "4"
            cluster.start()
            cluster.nodes[2].stop()
        registry, problem = client(first, expected), f"or remove them: {', '.join(dead)}"
        wait_for(lambda: problem in attempt(first, "health").stdout, "health names the dead members", 60)
        image = expect(registry.manifest("team/app", "latest"), 200)
        expect(registry.put_manifest("team/app", "again", image.body), 503)
        for node in dead:
            clusterctl(first, "member", "drain", node, "--no-wait")
            clusterctl(first, "member", "remove", node, "--force", "--allow-few")
        wait_for_level(first, FLOOR)
        assert problem not in attempt(first, "health").stdout
        whole(registry, "team/new", registry.image("team/new", "v1"), "v1")


@every_release
def test_backup_restores(release, expected, remote, snapshots, tmp_path):
    run("tar", "-xf", release / "backup.tar.gz", "-C", tmp_path)
    backup = (expected["backup"], "--from", tmp_path / "backups")
    with fresh(environment={"ARGOSY__NODE__REGION": "eu"}) as cluster:
        (node,) = cluster.nodes
        clusterctl(node, "backup", "verify", *backup)
        assert_same_rules(clusterctl(node, "backup", "rules", *backup))
        clusterctl(node, "backup", "restore", *backup)
        node.wait_ready()
        assert_same_rules(clusterctl(node, "placement", "rules"))
        assert_intact_and_writable([node], expected)
        if release.name != FIRST:
            assert_governed([node], expected["governed"], remote, snapshots, is_restored=True)


@later_releases
def test_snapshots_verify_and_import(expected, snapshots):
    recorded, key = expected["governed"]["snapshots"], snapshots / "hq.pub"
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "snapshot", "trust", "add", "hq", key)
        assert admin(node, "snapshot", "verify", snapshots / "sealed.tar.002", "--key", key)["part"] == 2
        for name, prefix, options in (
            ("full.tar", "plain", ()),
            ("delta.tar", "plain", ()),
            ("sealed.tar", "sealed", ("--decrypt-with", snapshots / "site")),
        ):
            assert (
                admin(node, "snapshot", "verify", snapshots / name, "--key", key, *options)["id"]
                == recorded[name]["id"]
            )
            admin(node, "snapshot", "import", snapshots / name, "--map", f"air={prefix}", "--prune", *options)
            repository, tags = f"{prefix}/app", recorded[name]["tags"]
            assert tags_of(registry, repository) == tags
            attached = registry.referrer_list(repository, tags["index"])
            assert [one["artifactType"] for one in attached] == ["text/sbom"]
            platforms = registry.manifest(repository, "index").json()["manifests"]
            for digest in {*tags.values(), *(one["digest"] for one in platforms + attached)} - {tags["index"]}:
                manifest = expect(registry.manifest(repository, digest), 200).json()
                for blob in (manifest["config"], *manifest["layers"]):
                    assert sha256(registry.blob(repository, blob["digest"]).body) == blob["digest"]


BUCKETS = [pytest.param(one, True, id=one.name) for one in RELEASES if one.name != FIRST]
BUCKETS += [pytest.param(one, False, id=f"{one.name}-alone") for one in RELEASES if one.name not in (FIRST, SECOND)]


@pytest.mark.parametrize(("release", "has_disk"), BUCKETS)
def test_bucket_opens(release, has_disk, expected, tmp_path):
    with object_store(tmp_path, "moto") as store, content.bucket_cluster(store) as cluster:
        (node,) = cluster.nodes
        unpack(release / "bucket.tar.gz", cluster)
        if not has_disk:
            shutil.rmtree(node.directory / "data")
        objects = cluster.directory / "objects"
        for path in objects.rglob("*"):
            if path.is_file():
                store.api.put_object(Bucket=BUCKET, Key=str(path.relative_to(objects)), Body=path.read_bytes())
        recorded = set(store.names())
        cluster.start()
        wait_for(lambda: admin(node, "bucket", "status")["is_in_use"], "the bucket is in use", 30)
        assert content.responses(node.registry(), expected["bucket"]) == expected["bucket"]
        whole(node.registry(), "team/new", node.registry().image("team/new", "v1"), "v1")
        # A checkpoint replaces the recorded metadata.
        assert {name for name in recorded if "/metadata/" not in name} < set(store.names())
        clusterctl(node, "check")


@pytest.mark.parametrize("kind", ["cli", "config", "json", "metric", "rest"])
def test_names_still_exist(kind):
    released = {line for line in NAMES.read_text().splitlines() if line.startswith(kind)}
    assert released
    assert sorted(released - surface.names()) == sorted(released & REMOVED_NAMES)


def test_an_unknown_option_does_not_count_as_accepted():
    assert surface.accepts("clusterctl tag list", "--output=json")
    assert not surface.accepts("clusterctl tag list", "--output=json", "--unknown=json")


def test_metrics_reference_lists_every_metric_with_its_type():
    """Here, because a file's tests run in one process and share the tour that collects the names."""
    page = (Path(__file__).resolve().parents[2] / "deploy/docs/metrics.md").read_text()
    documented = re.findall(r"^\| `((?:argosy|process)_\w+)` \| (\w+)", page, re.M)
    served = {name for name in surface.names() if name.startswith("metric ") and "{" not in name}
    assert {f"metric {name} {kind}" for name, kind in documented} == served
