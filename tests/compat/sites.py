"""One of everything that feature level 5 stores, for the cluster of `initialized`. Only the login's token expires."""

import json
import shutil
from pathlib import Path
from typing import Any

from compat import governed, peer
from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.fleet import Fleet, Member
from harness.logins import PASSWORD
from harness.registry import OCI_CONFIG, OCI_LAYER
from harness.shell import run

USER, DIRECTORY_USER = "lee", "user:a.o'test#1@example.com"
EDGE = ("--edge", "--region", "site")
# Large enough for a redirect.
LAYER = bytes(range(256)) * 300


def export_snapshots(home: Path) -> str:
    """Writes an image set in format 3, and the repositories that `populate` needs. Returns the set's filtered index."""
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        login = ("--username", peer.USER, "--password-stdin")
        governed.call(node, "upstream add", "hub", peer.URL, "--namespace", "peer.test", *login, stdin=peer.PASSWORD)
        artifacts.index(registry, "multi", "v1", 100)
        artifacts.index(registry, "own/gone", "v1", 100)
        artifacts.push(registry, "own/kept", "v1", (OCI_CONFIG, {}), [(OCI_LAYER, LAYER)])
        registry.image("own/kept", "v2")
        options = ("-f", "-", "--platform", "linux/amd64", "--wait")
        governed.call(node, "imageset apply", "plant", *options, stdin="peer.test/tool:v1\nmulti:v1\n")
        home.mkdir(parents=True)
        governed.call(node, "snapshot keygen", "--out", home / "far")
        for name, *selection in (("set.tar", "--imageset", "plant"), ("own.tar", "--repos", "own/*")):
            governed.call(node, "snapshot export", "--key", home / "far", "--to", home / name, *selection)
        return str(registry.manifest("multi", "v1").body.decode())


def init_restored(fleet: Fleet) -> Member:
    """Starts the first machine from the backup of another cluster, so that it has an ancestor and pauses retention."""
    store, secret = fleet.directory / "backups", fleet.directory / "old.secret"
    ancestor = fleet.init()
    ancestor.start()
    ancestor.wait_ready()
    ancestor.admin("retention", "add", "own/kept", "--pushed-within", "1ms")
    ancestor.admin("backup", "create", "--to", store)
    ancestor.stop()
    ancestor.config.with_suffix(".secret").rename(secret)
    shutil.rmtree(fleet.nodes.pop().directory)
    first = fleet.machine()
    first.set_up("init", "--host=registry.test", "--region=eu", "--restore", store, "--old-secret-file", secret)
    first.start()
    first.wait_ready()
    fleet.token = first.admin("member", "token")["token"]
    return first


def lost_regions(node: Member) -> Any:
    return json.loads(node.attempt("--output=json", "health").stdout)["survival"]["lost_regions"]


def log_in(fleet: Fleet, node: Member) -> str:
    """Returns the token that `clusterctl login` stores."""
    options = ("--username", USER, "--password-stdin", "--ca-file", fleet.ca)
    run(binary("clusterctl"), "login", node.host, *options, stdin=PASSWORD, XDG_CONFIG_HOME=str(fleet.directory))
    (login,) = json.loads((fleet.directory / "clusterctl/logins.json").read_text())["servers"].values()
    return str(login["token"])


def populate(fleet: Fleet) -> dict[str, Any]:
    """Kills the third node first, so that a later version must apply these entries on it. Returns what a test needs."""
    first, _, third, _ = fleet.nodes
    home = fleet.directory / "snapshots"
    third.kill()
    wait_for(lambda: lost_regions(first) == ["asia"], "the third region is lost", 60, pause=0.5)
    first.admin("snapshot", "trust", "add", "far", home / "far.pub")
    for name in ("set.tar", "own.tar"):
        first.admin("snapshot", "import", home / name)
    (gone,) = first.admin("tag", "history", "own/gone", "v1")
    assert first.admin("manifest", "delete", f"own/gone@{gone['digest']}")["platforms"] == 2
    first.admin("imageset", "apply", "till", "-f", "-", "--region", "site", "--wait", stdin="own/kept:v1")
    export = first.admin("snapshot", "export", "--key", home / "far", "--imageset", "till", "--to", home / "till.tar")
    first.admin("route", "add", "127.0.0.0/8", "--region", "site")
    first.admin("retention", "add", "patched", "--pushed-within", "1h")
    first.admin("retention", "run", "patched")
    first.admin("user", "add", USER, "--password-stdin", stdin=PASSWORD)
    for subject in (f"user:{USER}", DIRECTORY_USER):
        first.admin("grant", "add", subject, "pull", "app")
    tokens = {
        "login": log_in(fleet, first),
        "personal": first.admin("token", "create", USER, "--expires=never")["token"],
    }
    return {
        "feature_level": first.admin("upgrade", "hold")["feature_level"],
        "gone": gone["digest"],
        "export": export["id"],
        "tokens": tokens,
        "registry_id": first.admin("status")["registry_id"],
    }
