"""A cluster that `init` and `join` made, with one of everything that feature level 4 stores.

The modules `sites` and `level6` add the records of the later levels.
"""

import random
import shutil
from pathlib import Path
from typing import Any

from compat import level6, peer, sites
from harness.cluster import wait_for
from harness.fleet import Fleet, Member
from harness.images import tar_of, write_layout
from harness.repeatable import STABLE_LEADER

# The nodes know each other by these. Whoever runs `peer` may use them.
PORTS = range(9480, 9488)
# Stands for the directory of the machines in their recorded configuration.
HOME = "@HOME@"
ENVIRONMENT = {**STABLE_LEADER, "ARGOSY__STORAGE__RESERVE_BYTES": "0", "ARGOSY__LIMITS__STOP_NOTICE_MS": "0"}
PASSWORD = "a password of some length"
DESCRIPTION = "What the shop runs."
RULES = (
    "auth password-policy --min-length 20",
    "grant add user:ann owner shop/*",
    "grant add user:bob pull app",
    "user disable bob",
    "webhook allow ci.example.com",
    "retention add app --untagged 36500d",
    "scan set checked --block high --exempt user:ann",
    "grant add user:ann pull checked",
    f"sync add thin --from {peer.URL} --repos none --prune --max-rate 1MB --platform linux/amd64",
)


def listings(node: Member) -> dict[str, Any]:
    return {
        "get": node.admin("get"),
        "autopilot": node.admin("autopilot", "status")["settings"],
        "schedule": node.admin("backup", "schedule", "status")["schedule"],
        "description": node.admin("repo", "show", "app")["description"],
    }


def add_accounts_and_rules(node: Member) -> dict[str, str]:
    """Returns the tokens."""
    for user in ("ann", "bob"):
        node.admin("user", "add", user, "--password-stdin", stdin=PASSWORD)
    for command in RULES:
        node.admin(*command.split())
    # No directory can be made there, so a replay writes nothing.
    assert "is set" in node.attempt("backup", "schedule", "set", "--to=/dev/null/b", "--every=24h", "--keep=7").stderr
    node.admin("repo", "describe", "app", DESCRIPTION)
    limited = node.admin("token", "create", "admin", "--role", "pull", "--repos", "app", "--expires", "never")
    robot = node.admin("robot", "add", "shop-ci", "--team", "shop/*", "--expires", "never")
    node.admin("grant", "add", "robot:shop-ci", "push", "shop/*")
    return {"limited": limited["token"], "robot": robot["token"]}


def push(fleet: Fleet, reference: str, layer: bytes) -> str:
    layout = fleet.directory / "layout"
    shutil.rmtree(layout, ignore_errors=True)
    digest: str = write_layout(layout, [layer])
    fleet.copy("dest", f"oci:{layout}:v1", f"docker://{fleet.nodes[0].host}/{reference}")
    return digest


def add_snapshots(fleet: Fleet, home: Path) -> dict[str, str]:
    """A snapshot, and a delta in format 2 whose layer is a patch. Returns the digests by tag."""
    node, files = fleet.nodes[0], {f"file{number}": random.randbytes(6000).hex().encode() for number in range(10)}
    node.admin("snapshot", "keygen", "--out", home / "hq")
    export = ("snapshot", "export", "--key", home / "hq", "--repos", "patched", "--to")
    digests = {"v1": push(fleet, "patched:v1", tar_of({"version": b"1", **files}))}
    base = node.admin(*export, home / "base.tar")
    digests["v2"] = push(fleet, "patched:v2", tar_of({"version": b"2", **files}))
    delta = node.admin(*export, home / "patch.tar", "--since", base["id"], "--layer-deltas")
    assert delta["patched_layers"] == 1, delta
    return digests


def populate(fleet: Fleet) -> dict[str, Any]:
    """Leaves the nodes stopped, and everything to record in the fleet's directory. Returns what a test needs."""
    first = sites.init_restored(fleet)
    for node in (first, fleet.join("--region=us"), fleet.join("--region=asia")):
        fleet.push(node)
    fleet.join(*sites.EDGE)
    first.wait_members({1, 2, 3}, (4,))
    push(fleet, "checked:v1", tar_of({"a": b"never scanned"}))
    facts = {
        "password": fleet.password,
        "digests": fleet.digests,
        "tokens": add_accounts_and_rules(first),
        "patched": add_snapshots(fleet, fleet.directory / "snapshots"),
        "cluster_id": first.admin("status")["cluster_id"],
    }
    wait_for(lambda: first.admin("status")["missing_copies"] == 0, "no copy is missing", 60)
    facts["sites"] = sites.populate(fleet)
    facts["level6"] = level6.populate(fleet)
    facts["listings"] = listings(first)
    first.admin("backup", "create", "--to", fleet.directory / "backups")
    facts["backups"] = first.admin("backup", "list", "--from", fleet.directory / "backups")
    for node in fleet.nodes:
        node.stop()
        node.config.write_text(node.config.read_text().replace(str(fleet.directory), HOME))
    return facts
