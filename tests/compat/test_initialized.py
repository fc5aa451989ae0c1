"""What a cluster of `init` and `join` stored still opens and acts."""

import json
from pathlib import Path

import pytest

from compat import initialized
from compat.content import admin, assert_contains
from compat.initialized import PASSWORD
from compat.peer import peer
from harness.cluster import Cluster, binary
from harness.fleet import Fleet
from harness.registry import expect, sha256
from harness.shell import run

ARCHIVES = sorted(Path(__file__).with_name("releases").glob("*/initialized.tar.gz"))


@pytest.fixture(params=ARCHIVES, ids=lambda archive: archive.parent.name)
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
        for node in (fleet.machine() for _ in range(3)):
            node.config.write_text(node.config.read_text().replace(initialized.HOME, str(tmp_path)))
        yield fleet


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


def test_the_machines_start_and_admit_another(fleet, facts):
    first, _, third = fleet.nodes
    for node in fleet.nodes:
        run(binary(), "accept-copy", "--data", node.directory / "data")
    run(binary(), "fsck", "--data", *(node.directory / "data" for node in fleet.nodes))
    for node in fleet.nodes:
        node.start()
    for node in fleet.nodes:
        node.wait_ready()
    assert first.admin("status")["cluster_id"] == facts["cluster_id"]
    assert_contains(initialized.listings(first), facts["listings"], "listings")
    assert_accounts_and_rules_act(fleet, third, facts)
    fleet.token = first.admin("member", "token")["token"]
    fleet.push(third)
    assert fleet.pull_all(fleet.join())
    first.admin("check")


def test_the_backup_restores_under_the_same_ca(fleet, facts):
    first = fleet.nodes[0]
    first.wipe()
    first.config.with_suffix(".peers").unlink()
    first.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true", "ARGOSY__CLUSTER__ENROLL": "false"}
    first.start()
    first.says("not initialised", "status")
    (backup,) = first.admin("backup", "list", "--from", fleet.directory / "backups")
    first.admin("backup", "restore", backup["id"], "--from", fleet.directory / "backups")
    first.wait_ready()
    assert fleet.pull_all(first)
    assert_contains(initialized.listings(first), facts["listings"], "listings")
    assert_accounts_and_rules_act(fleet, first, facts)
    first.admin("check")


def test_a_layer_patch_imports(facts, tmp_path):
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
