"""What a cluster of `init` and `join` stored still opens and acts."""

import itertools
import json
import shutil
import time
from pathlib import Path

import pytest

from compat import initialized, level6, sites
from compat.content import admin, assert_contains
from compat.initialized import PASSWORD
from compat.peer import MANIFEST, peer
from harness.background import Background
from harness.cluster import Cluster, binary, wait_for
from harness.fleet import Fleet
from harness.images import layout_digest
from harness.registry import ALL_MANIFESTS, OCI_INDEX, Unexpected, check, expect, sha256
from harness.releases import COMMIT, FLOOR, binaries
from harness.shell import run

ARCHIVES = sorted(Path(__file__).with_name("releases").glob("*/initialized.tar.gz"))
# The gate runs these tests only with the data of the last release, and the full suite runs them with every release.
# In the gate, test_releases.py still opens the data of every release.
CASES = [pytest.param(one, marks=() if one.parent.name == COMMIT else pytest.mark.full) for one in ARCHIVES]
# The recording of 0.5.0, whose upgrade is held at the lowest level that accepts pushes.
HELD_AT_FLOOR = Path(__file__).with_name("releases") / "11d63306/initialized.tar.gz"
PUSH_RETRIES = 3


@pytest.fixture(params=CASES, ids=lambda archive: archive.parent.name)
def facts(request, tmp_path):
    run("tar", "-xf", request.param, "-C", tmp_path, "--exclude=trust")
    return json.loads(request.param.with_name("expected.json").read_text())["initialized"] | {"archive": request.param}


@pytest.fixture
def fleet(facts, tmp_path, monkeypatch):
    """The recorded machines, stopped. Its clients trust only the recorded CA."""
    for name, value in initialized.ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    with peer(), Fleet(tmp_path, initialized.PORTS) as fleet:
        run("tar", "-xf", facts["archive"], "-C", tmp_path, "trust")
        fleet.password, fleet.digests = facts["password"], facts["digests"]
        for node in (fleet.machine() for _ in list(tmp_path.glob("machine *"))):
            node.config.write_text(node.config.read_text().replace(initialized.HOME, str(tmp_path)))
        yield fleet


class Load(Background):
    """Pushes and pulls through the given nodes in turn. A failed push is retried, as clients do, but a pull is not."""

    def __init__(self, fleet, nodes):
        super().__init__([self.push, self.pull])
        self.fleet, self.nodes, self.pulls, self.failures = fleet, nodes, 0, []

    def push(self, _number):
        for node in self.turns():
            for attempt in range(PUSH_RETRIES + 1):
                try:
                    self.fleet.push(node)
                    break
                except Unexpected as error:
                    if attempt == PUSH_RETRIES:
                        self.failures.append(f"push through node {node.id}: {error}")
                    time.sleep(2**attempt)

    def pull(self, _number):
        layout = self.fleet.directory / "load"
        for node in self.turns():
            tag = len(self.fleet.digests) - 1
            shutil.rmtree(layout, ignore_errors=True)
            try:
                self.fleet.copy("src", f"docker://{node.host}/app:{tag}", f"oci:{layout}:v1")
                check(layout_digest(layout) == self.fleet.digests[tag], f"app:{tag} is another image")
            except Unexpected as error:
                self.failures.append(f"pull through node {node.id}: {error}")
            self.pulls += 1

    def turns(self):
        return itertools.takewhile(lambda _: not self.stopping.wait(0.1), itertools.cycle(self.nodes))

    def advance(self):
        """Waits until every node has served another push and another pull."""
        pushes, pulls = len(self.fleet.digests) + len(self.nodes), self.pulls + len(self.nodes)
        wait_for(lambda: self.failures or (len(self.fleet.digests) >= pushes and self.pulls >= pulls), "more load", 30)


def assert_accounts_and_rules_act(fleet, node, facts):
    def status(login, path, *options):
        return fleet.status(node, f"/v2/{path}", "--user", login, *options)

    limited, robot = f"admin:{facts['tokens']['limited']}", f"shop-ci:{facts['tokens']['robot']}"
    assert fleet.anonymous(node) == 401
    assert status(limited, "app/manifests/0") == 200
    assert status(limited, "app/blobs/uploads/", "-XPOST") == 403
    assert status(robot, "shop/app/blobs/uploads/", "-XPOST") == 202
    assert status(f"bob:{PASSWORD}", "app/manifests/0") == 401
    assert status(f"admin:{fleet.password}", "checked/manifests/v1") == 403
    assert status(f"ann:{PASSWORD}", "checked/manifests/v1") == 200
    assert "20" in node.attempt("user", "add", "eve", "--password-stdin", stdin="only eighteen long").stderr


def assert_imported_set_acts(fleet, node, recorded):
    def get(path):
        return fleet.curl(node, f"/v2/{path}", "--user", f"admin:{fleet.password}", "-H", f"Accept: {ALL_MANIFESTS}")

    (imported,) = node.admin("imageset", "status", "far.plant")
    assert [one["state"] for one in imported["images"]] == ["ready", "ready"]
    assert get("tool/manifests/v1?ns=peer.test") == MANIFEST.decode()
    assert get("multi/manifests/v1") == recorded["index"]
    amd64, arm64 = (one["digest"] for one in json.loads(recorded["index"])["manifests"])
    assert sha256(get(f"multi/manifests/{amd64}").encode()) == amd64
    assert "linux/arm64 was left out" in get(f"multi/manifests/{arm64}")
    # An index with a missing child is refused, unless that child is recorded as left out.
    put = ("-XPUT", "-H", f"Content-Type: {OCI_INDEX}", "--data-binary", recorded["index"])
    assert fleet.status(node, "/v2/multi/manifests/again", "--user", f"admin:{fleet.password}", *put) == 201


def assert_login_ends_with_the_password(fleet, node, tokens):
    def status(kind):
        return fleet.status(node, "/v2/app/manifests/0", "--user", f"{sites.USER}:{tokens[kind]}")

    def logins():
        return [one for one in node.admin("token", "list") if one["description"] == "clusterctl login"]

    # It expires 30 days after the recording, and stays stored.
    (login,) = logins()
    assert status("login") == (200 if time.time() * 1000 < login["expires_unix_ms"] else 401)
    node.admin("user", "passwd", sites.USER, "--password-stdin", stdin=PASSWORD)
    assert (logins(), status("login"), status("personal")) == ([], 401, 200)


def assert_sites_act(fleet, node, edge, recorded):
    """Finalizes the upgrade first, so that the other records must act at this build's feature level."""
    admin_login, home = ("--user", f"admin:{fleet.password}"), fleet.directory / "snapshots"

    def tags(name):
        return json.loads(fleet.curl(node, f"/v2/{name}/tags/list", *admin_login))["tags"]

    level = max(recorded["feature_level"], FLOOR)
    wait_for(lambda: node.admin("upgrade", "status")["feature_level"] == level, f"level {level}", 30)
    held = node.admin("upgrade", "status")
    assert held["is_held"]
    assert node.admin("upgrade", "finalize")["feature_level"] == held["newest_level"]
    assert node.admin("status")["registry_id"] == recorded["registry_id"]
    assert node.admin("placement", "goal") == {"goal": "region"}
    for action, code in (("pull", 0), ("push", 1)):
        assert node.attempt("auth", "can-i", sites.DIRECTORY_USER, action, "app").returncode == code
    assert_imported_set_acts(fleet, node, recorded)
    assert_login_ends_with_the_password(fleet, node, recorded["tokens"])

    node.says("retention is paused", "health")
    assert tags("own/kept") == ["v1", "v2"]
    node.admin("retention", "run")
    # The set keeps one tag. The others are younger than an hour in log time, however old the recording is.
    assert (tags("own/kept"), tags("patched")) == (["v1"], ["v1", "v2"])
    node.says("1 of 1 edge", "imageset", "status", "till")
    blob, redirect = f"/v2/own/kept/blobs/{sha256(sites.LAYER)}", ("-o", "/dev/null", "-w", "%{redirect_url}")
    wait_for(lambda: edge.host in fleet.curl(node, blob, *admin_login, *redirect), "a redirect to the edge", 20)
    since = ("--since", recorded["export"], "--same-selection")
    node.admin("snapshot", "export", "--key", home / "far", "--to", home / "again.tar", *since)
    assert node.admin("snapshot", "inspect", home / "again.tar")["selection"]["imageset"] == "till"

    assert fleet.status(node, "/v2/own/gone/manifests/v1", *admin_login) == 404
    deleted = {one["digest"]: one["tags"] for one in node.admin("manifest", "list-deleted", "own/gone")}
    assert (len(deleted), deleted[recorded["gone"]]) == (3, ["v1"])


def assert_level_6_acts(fleet, node, recorded):
    def status(tag):
        return fleet.status(node, f"/v2/spared/app/manifests/{tag}", "--user", f"admin:{fleet.password}")

    assert_contains(level6.listings(node), recorded, "level6")
    assert status("v2") == 200
    node.admin("imageset", "remove", "pods")
    wait_for(lambda: status("v2") == 404, "the tag that the import spared is deleted", 30, pause=0.2)
    assert status("v1") == 200


def test_the_machines_start_and_admit_another(fleet, facts):
    first, second, third, *edges = fleet.nodes
    for node in fleet.nodes:
        run(binary(), "accept-copy", "--data", node.directory / "data")
    run(binary(), "fsck", "--data", *(node.directory / "data" for node in fleet.nodes))
    for node in (first, second, third):
        node.start()
    if "level6" in facts:
        third.wait_ready()
        assert level6.absence_ms(third) >= level6.ABSENCE_MS
    for node in edges:
        node.start()
    for node in fleet.nodes:
        node.wait_ready()
    assert first.admin("status")["cluster_id"] == facts["cluster_id"]
    assert_contains(initialized.listings(first), facts["listings"], "listings")
    assert_accounts_and_rules_act(fleet, third, facts)
    if "sites" in facts:
        wait_for(lambda: sites.lost_regions(first) == [], "the third region is back", 30)
        first.says("any one region can be lost", "health")
        assert_sites_act(fleet, third, *edges, facts["sites"])
    if "level6" in facts:
        assert_level_6_acts(fleet, third, facts["level6"])
    fleet.token = first.admin("member", "token")["token"]
    fleet.push(third)
    assert fleet.pull_all(fleet.join())
    first.admin("check")


@pytest.mark.full
@pytest.mark.parametrize("facts", [HELD_AT_FLOOR], ids=[HELD_AT_FLOOR.parent.name], indirect=True)
def test_a_cluster_that_the_last_release_holds_at_the_floor_rolls_forward_under_load(fleet, facts):
    first, _, third, edge = fleet.nodes

    def assert_held(node):
        status = node.admin("upgrade", "status")
        assert (status["feature_level"], status["is_held"]) == (FLOOR, True)

    for node in fleet.nodes:
        node.program = binaries() / "argosy"
        run(node.program, "accept-copy", "--data", node.directory / "data")
        node.start()
    for node in fleet.nodes:
        node.wait_ready()
    wait_for(lambda: sites.lost_regions(first) == [], "the third region is back", 30)
    assert_held(first)

    for node in fleet.nodes:
        with Load(fleet, [other for other in fleet.nodes if other is not node]) as load:
            load.advance()
            assert node.stop() == 0
            load.advance()
            node.program = None
            node.start()
            node.wait_ready()
            load.advance()
        assert not load.failures
        assert_held(node)
        if node is first:
            # An old node has led until now. This makes the new version lead old nodes too.
            wait_for(lambda: first.admin("leader", "transfer", first.id), "the upgraded node leads", 20)

    first.admin("check")
    assert fleet.pull_all(third)
    assert_contains(initialized.listings(first), facts["listings"], "listings")
    assert_accounts_and_rules_act(fleet, third, facts)
    assert_sites_act(fleet, third, edge, facts["sites"])
    assert_level_6_acts(fleet, third, facts["level6"])
    first.admin("check")


def test_the_backup_restores_under_the_same_ca(fleet, facts):
    first = fleet.nodes[0]
    first.wipe()
    first.config.with_suffix(".peers").unlink()
    first.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true", "ARGOSY__CLUSTER__ENROLL": "false"}
    first.start()
    first.says("not initialised", "status")
    backups = first.admin("backup", "list", "--from", fleet.directory / "backups")
    (backup,) = (one for one in backups if one["cluster_id"] == facts["cluster_id"])
    first.admin("backup", "restore", backup["id"], "--from", fleet.directory / "backups")
    first.wait_ready()
    assert fleet.pull_all(first)
    assert_contains(initialized.listings(first), facts["listings"], "listings")
    assert_accounts_and_rules_act(fleet, first, facts)
    if "sites" in facts:
        assert_contains(backups, facts["backups"], "backups")
        again = first.admin("backup", "create", "--to", fleet.directory / "again")["id"]
        summary = json.loads((fleet.directory / "again/backups" / again / "backup.json").read_text())
        ancestors = [one["cluster_id"] for one in summary["ancestors"]]
        assert ancestors == [facts["sites"]["registry_id"], facts["cluster_id"]]
        fleet.token = first.admin("member", "token")["token"]
        assert_sites_act(fleet, first, fleet.join(*sites.EDGE), facts["sites"])
    if "level6" in facts:
        assert_level_6_acts(fleet, first, facts["level6"])
    first.admin("check")


def test_the_snapshots_import(facts, tmp_path):
    snapshots = tmp_path / "snapshots"
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "snapshot", "trust", "add", "hq", snapshots / "hq.pub")
        for name in ("base.tar", "patch.tar"):
            admin(node, "snapshot", "import", snapshots / name)
        for tag, digest in facts["patched"].items():
            manifest = expect(registry.manifest("patched", tag), 200)
            (layer,) = manifest.json()["layers"]
            assert sha256(manifest.body) == digest
            assert sha256(registry.blob("patched", layer["digest"]).body) == layer["digest"]
        if "sites" in facts:
            admin(node, "snapshot", "trust", "add", "far", snapshots / "far.pub")
            admin(node, "snapshot", "import", snapshots / "set.tar")
            assert registry.manifest("tool", "v1?ns=peer.test").body == MANIFEST
            assert registry.manifest("multi", "v1").body.decode() == facts["sites"]["index"]
