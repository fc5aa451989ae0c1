"""Pushes while a region goes and returns, and while its link passes only small packets."""

import contextlib
import random
import threading
import time

import pytest

from harness.cluster import wait_for
from harness.contents import Contents
from harness.engine import isolated_machine
from harness.images import layout_digest, root_file_system, tar_of, write_layout
from harness.registry import sha256
from harness.remotes import distribution
from harness.shell import run
from harness.world import health, wait_survives

pytestmark = pytest.mark.full

# Repair makes no copy while a test runs.
STALLED_REPAIR = "\n[repair]\nbytes_per_second = 1024\ndown_after_ms = 45000\nsuspect_after_ms = 5000\n"


class Builder:
    """Builds one image after another on the latest base, and pushes each through a node of eu."""

    def __init__(self, machine, world):
        self.machine, self.world, self.base = machine, world, ""
        self.pushes, self.stop = [], threading.Event()

    def new_base(self, name):
        directory = self.world.directory
        run("tar", "-C", root_file_system(directory / name, name), "-cf", directory / "root.tar", ".")
        self.machine.docker("import", directory / "root.tar", name)
        self.base = name

    def run(self):
        context = self.world.directory / "context"
        context.mkdir()
        while not self.stop.wait(0.5):
            number = len(self.pushes)
            reference = f"{random.choice(self.world.of('eu')).host}/app:{number}"
            (context / "Dockerfile").write_text(f"FROM {self.base}\nCOPY Dockerfile /{number}\n")
            self.machine.docker("build", "--tag", reference, context, DOCKER_BUILDKIT="0")
            started = time.monotonic()
            done = self.machine.docker("push", reference, check=False)
            self.pushes.append((started, done.returncode, done.stderr))

    def wait_pushes(self):
        count = len(self.pushes)
        wait_for(lambda: len(self.pushes) >= count + 3, "three more pushes", 90)


@pytest.mark.timeout(1200)
def test_docker_builds_on_one_base_while_a_region_is_lost_marked_down_and_back(world):
    (first,) = world.grow("eu")
    first.admin("autopilot", "enable", "--replace-after=1h")
    world.grow("eu eu us us asia asia")
    wait_survives(first)
    for node in world.nodes:
        node.config.write_text(node.config.read_text() + STALLED_REPAIR)
        node.restart()
        node.wait_ready()
    wait_survives(first)

    def states():
        return {member["state"] for member in first.admin("status")["nodes"] if member["region"] == "us"}

    with isolated_machine() as machine:
        for node in world.of("eu"):
            machine.docker("login", "-u", "admin", "-p", world.password, node.host)
        builder = Builder(machine, world)
        builder.new_base("before")
        pusher = threading.Thread(target=builder.run)
        pusher.start()
        try:
            builder.wait_pushes()
            lost_at = time.monotonic()
            for node in world.of("us"):
                node.kill()
            wait_for(lambda: states() == {"down"}, "us is marked down", 120, pause=1)
            builder.wait_pushes()
            builder.new_base("during")
            builder.wait_pushes()
            for node in world.of("us"):
                node.start()
            wait_for(lambda: states() == {"up"} and not health(first)["survival"]["lost_regions"], "us is back", 60, 1)
            builder.wait_pushes()
        finally:
            builder.stop.set()
            pusher.join()
    assert not [error for started, code, error in builder.pushes if code and not lost_at - 30 < started < lost_at + 30]
    assert first.admin("status")["missing_copies"], "repair has caught up, so the pushes prove nothing"


@contextlib.contextmanager
def only_small_packets(nodes):
    ports = [node.grpc.split(":")[1] for node in nodes]
    table, rule = f"argosy{ports[0]}", f"ip daddr 127.0.0.1 tcp dport {{ {', '.join(ports)} }} meta length > 1420 drop"
    run("nft", "-f", "-", stdin=f"table inet {table} {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}")
    try:
        yield
    finally:
        run("nft", "delete", "table", "inet", table)


def test_a_site_behind_a_tunnel_that_drops_full_packets_counts_as_lost(world):
    (first,) = world.grow("eu")
    first.admin("autopilot", "enable", "--leader-region=eu")
    contents = Contents(world.ca, first.admin("token", "create", "admin")["token"])
    world.grow("eu us us asia?")
    wait_survives(first)

    def push_layer():
        data = random.randbytes(1 << 20)
        return contents.request(first, "POST", f"blobs/uploads/?digest={sha256(data)}", data)[0] == 201

    with only_small_packets(world.of("us")):
        wait_for(push_layer, "a push without us", 90)
        verdict = health(first)
        assert verdict["survival"]["lost_regions"] == ["us"]
        assert "passes pings but no data" in str(verdict["warnings"])
    wait_for(lambda: health(first)["healthy"], "the cluster is healthy", 60, pause=1)
    wait_survives(first)


@pytest.mark.parametrize("source", ["upstream", "snapshot", "backup"])
def test_layers_that_only_a_lost_region_has_come_from_their_source_again(world, tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    eu, _, asia = world.grow("eu us asia")
    wait_survives(eu)
    (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "far/*"\ncopies = 1\n')
    eu.admin("placement", "set", "rules.toml")
    digest = write_layout(tmp_path / "image", [tar_of({"file": random.randbytes(99)}) for _ in range(30)])

    with distribution(tmp_path) as origin:
        if source == "upstream":
            target = origin.replace("http:", "docker:") + "/app:v1"
            run("skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", "oci:image:v1", target)
            eu.admin("upstream", "add", "far", origin)
            world.copy("src", f"docker://{asia.host}/far/app:v1", "oci:before:v1")
        else:
            world.copy("dest", "oci:image:v1", f"docker://{asia.host}/far/app:v1")
            eu.admin("snapshot", "keygen", "--out", "key")
            eu.admin("snapshot", "trust", "add", "own", "key.pub")
            eu.admin("snapshot", "export", "--key", "key", "--to", "all.tar", "--repos", "far/*")
            eu.admin("backup", "create", "--to", tmp_path / "backups")
        assert eu.admin("status")["nodes"][2]["blobs"], "asia holds nothing, so its loss would prove nothing"
        asia.kill()
        wait_for(lambda: (health(eu)["survival"] or {}).get("lost_regions") == ["asia"], "asia is lost", 60, 1)
        eu.says("image far/app", "health")
        if source == "snapshot":
            eu.admin("snapshot", "import", "all.tar")
        elif source == "backup":
            eu.admin("backup", "fill", "--from", tmp_path / "backups")
        world.copy("src", f"docker://{eu.host}/far/app:v1", "oci:after:v1")
    assert layout_digest(tmp_path / "after") == digest
