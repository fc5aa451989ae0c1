"""A seeded random walk over the procedures of the manual, on a cluster that `argosy init` made.

Each step is a method that types what the manual says. After it, `settle` waits until `health` passes, and compares
every ready node with the model meanwhile.
"""

import random
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from .clock import faked
from .cluster import binary, wait_for
from .contents import HOST, Contents, WrongContentError
from .fleet import Fleet, Member
from .ports import free_ports
from .probes import readyz
from .remotes import BUCKET, Store
from .shell import environment, run
from .world import World

NODES_MAX = 5
TAGS = ("a", "b", "c", "d")
REGIONS = ("eu", "us", "asia")


@dataclass
class Backup:
    id: str
    tags: dict[str, int | None]
    secret: str


class Walk:
    def __init__(self, fleet: Fleet, seed: int, objects: Store | None = None) -> None:
        self.fleet, self.random, self.store = fleet, random.Random(seed), fleet.directory / "store"
        self.steps: list[str] = []
        self.objects = objects
        # Of the bucket, while the cluster has one.
        self.prefix = ""
        self.backups: list[Backup] = []
        self.edges: list[Member] = []
        self.world = fleet if isinstance(fleet, World) else None
        self.nodes: list[Member] = []
        self.nodes.append(fleet.init(*self.place()))
        self.start(self.nodes[0])
        self.nodes[0].wait_ready()
        token = self.nodes[0].attempt("token", "create", "admin", "--expires", "never").stdout
        self.contents = Contents(fleet.ca, re.findall(r"argosy_\S+", token)[0])
        self.has_rotated_ca = False
        # Version 0.3.0, on which the walk must find faults, lacks these.
        self.is_current = "--restore" in run(binary(), "init", "--help")

    def take(self, count: int) -> None:
        for step in (self.push, *[self.join] * self.random.choice((2, 3, 4) if self.world else (0, 1, 2, 2, 3))):
            self.take_step(step)
        for _ in range(count):
            possible = self.possible()
            self.take_step(self.random.choices(list(possible), list(possible.values()))[0])

    def take_step(self, step: Callable[[], None]) -> None:
        self.steps.append(f"{step.__name__}({len(self.nodes)}+{len(self.edges)})")
        step()
        self.settle()

    def possible(self) -> dict[Callable[[], None], int]:
        size = len(self.nodes)
        has_expendable = size > 2 or len(self.voters()) < size
        weights: dict[Callable[[], None], int] = {
            self.push: 3,
            self.delete: 1,
            self.join: 4 * (size < NODES_MAX),
            self.join_edge: 3 * (not self.edges),
            self.restart: 1,
            self.drain: size > 1,
            self.wipe: has_expendable,
            self.lose: has_expendable,
            self.revert: 3 * (size in (3, 4) and not self.prefix),
            self.readdress_one: size > 2,
            self.readdress_all: 1,
            self.rotate_secret: 1,
            self.rotate_ca: self.is_current and not self.has_rotated_ca,
            self.skew: 1,
            self.back_up: 2,
            self.restore: self.is_current and bool(self.backups),
            self.restore_in_place: bool(self.backups) and not self.prefix,
            self.use_bucket: 3 * (self.is_current and self.objects is not None and not self.prefix),
            self.restore_from_bucket: 3 * bool(self.prefix),
            self.recover: size > 1,
            self.lose_region: 4 * self.can_lose_a_region(),
            self.cut_link: 2 * (self.world is not None and len(self.voters()) > 2),
        }
        return {step: weight for step, weight in weights.items() if weight}

    # Looking

    @property
    def machines(self) -> list[Member]:
        return self.nodes + self.edges

    def admin(self, *words: object) -> Any:
        return self.random.choice(self.nodes).admin(*words)

    def members(self) -> dict[str, Any]:
        """By address. Of two at one address, the newer."""
        return {member["grpc_address"]: member for member in self.nodes[0].admin("member", "list")}

    def voters(self) -> list[Member]:
        members = self.members()
        return [node for node in self.nodes if members[node.grpc]["voter"]]

    def expendable(self) -> Member:
        """A node that the quorum does not need."""
        voters = self.voters()
        return self.random.choice([node for node in self.nodes if len(voters) > 1 or node not in voters])

    def can_lose_a_region(self) -> bool:
        survival = self.nodes[0].admin("status")["survival"] if self.world else None
        return bool(survival and survival["can_lose_any_region"])

    def is_ready(self, node: Member) -> bool:
        assert node.process
        assert node.process.poll() is None, f"machine {node.id} has exited"
        return readyz(node) == 200

    def settle(self) -> None:
        def is_settled() -> bool:
            time.sleep(0.5)
            before = self.nodes[0].attempt("health")
            ready = [node for node in self.machines if self.is_ready(node)]
            failures = [failure for node in ready for failure in self.contents.failures(node)]
            if failures and before.returncode == 0 == self.nodes[0].attempt("health").returncode:
                raise WrongContentError(f"health passes, but: {failures[0]}")
            assert before.returncode == 0, before.stdout + before.stderr
            assert not failures, failures[0]
            assert ready == self.machines, "a node is not ready"
            status = self.nodes[0].admin("status")
            addresses = sorted(node["grpc_address"] for node in status["nodes"])
            assert addresses == sorted(node.grpc for node in self.machines), f"the members are {addresses}"
            # Autopilot leaves two voters alone if an operator has removed the third.
            is_odd = status["voters"] in ((len(self.nodes) - 1) | 1, *([3] if self.world else []))
            assert is_odd or status["voters"] == len(self.nodes) == 2, f"{status['voters']} voters"
            assert not status["missing_copies"], "copies are missing"
            return True

        wait_for(is_settled, "the cluster is healthy and complete", 24)

    # Typing

    def place(self) -> list[str]:
        """Mostly in a region that has no node yet."""
        if not self.world:
            return []
        used = [self.world.regions[node.id] for node in self.nodes]
        return self.world.place(self.random.choices(REGIONS, [1 if one in used else 9 for one in REGIONS])[0])

    def start(self, node: Member) -> None:
        clock = node.directory / "clock"
        clock.write_text("+0\n")
        node.environment = faked(clock)
        node.start()

    def add_machine(self, *flags: str) -> Member:
        place = self.place()
        node = self.fleet.machine()
        node.set_up("join", self.admin("member", "token")["token"], *flags, *place)
        if self.prefix:
            self.configure_bucket(node)
        self.start(node)
        node.wait_ready()
        return node

    def configure_bucket(self, node: Member) -> None:
        assert self.objects
        node.config.write_text(f"{node.config.read_text()}\n{self.objects.settings(prefix=self.prefix)}")

    def init_from(self, *flags: object) -> None:
        """Every machine is lost. On a new one, `init --restore` is killed at any moment, and typed again."""
        for node in self.machines:
            node.kill()
        place, reach = self.place(), self.objects.reach() if self.objects else {}
        self.nodes, self.edges = [self.fleet.machine()], []
        (node,), words = self.nodes, ("init", "--host", HOST, "--restore", *flags, *place)
        # A bucket's lease has to run out first.
        seconds = self.random.uniform(0, 1.5) + 15 * bool(self.prefix)
        with subprocess.Popen(node.setup_command(*words), env=environment(**reach), stdout=subprocess.DEVNULL) as first:
            time.sleep(seconds)
            first.kill()
        is_finished = node.config.exists() and not (node.directory / "data/unfinished").exists()
        self.steps[-1] += "" if is_finished else "interrupted"
        if not is_finished:
            node.set_up(*words, **reach)
        self.start(node)
        node.wait_ready()

    def rejoin_empty(self, node: Member) -> None:
        node.wipe()
        self.start(node)

    def expect_fence(self, node: Member) -> None:
        def is_fenced() -> bool:
            if self.is_ready(node):
                self.contents.failures(node)
            return bool((node.directory / "data/fenced").exists())

        wait_for(is_fenced, f"machine {node.id} is fenced", 12)
        wait_for(lambda: readyz(node, "?for=pull") == 503, f"machine {node.id} serves no pulls", 12)

    def remove(self, member_id: int, *flags: str) -> None:
        wait_for(lambda: self.admin("member", "remove", member_id, *flags), f"node {member_id} is removed", 20)
        assert member_id not in [member["id"] for member in self.admin("member", "list")]

    def move(self, node: Member, files: list[Path]) -> None:
        old = node.grpc
        if self.world:
            self.world.routes.open_route(node)
        else:
            node.grpc = f"127.0.0.1:{free_ports(1)[0]}"
        for file in files:
            file.write_text(file.read_text().replace(old, node.grpc))

    def return_to(self, backup: Backup) -> None:
        self.contents.tags = dict.fromkeys(self.contents.tags) | backup.tags

    # Steps

    def push(self) -> None:
        node, tag = self.random.choice(self.machines), self.random.choice(TAGS)
        wait_for(lambda: self.contents.push(node, tag), "a push", 10)

    def delete(self) -> None:
        node, tag = self.random.choice(self.machines), self.random.choice(TAGS)
        wait_for(lambda: self.contents.delete(node, tag), "a delete", 10)

    def join(self) -> None:
        self.nodes.append(self.add_machine())

    def join_edge(self) -> None:
        self.edges.append(self.add_machine("--edge"))

    def restart(self) -> None:
        node = self.random.choice(self.machines)
        assert node.stop() == 0
        self.start(node)

    def drain(self) -> None:
        node = self.random.choice(self.nodes)
        member_id, is_only_voter = self.members()[node.grpc]["id"], self.voters() == [node]
        self.nodes.remove(node)
        self.admin("member", "drain", member_id)
        if is_only_voter:
            assert "is the only voter" in node.attempt("member", "remove", member_id, "--allow-few").stderr
            node.admin("member", "promote", self.members()[self.nodes[0].grpc]["id"])
        self.remove(member_id, "--allow-few")
        node.kill()

    def wipe(self) -> None:
        self.rejoin_empty(self.expendable())

    def lose(self) -> None:
        node = self.expendable()
        member_id = self.members()[node.grpc]["id"]
        node.kill()
        self.nodes.remove(node)
        self.push()
        wait_for(lambda: self.admin("member", "drain", member_id, "--no-wait"), "the drain begins", 10)
        self.remove(member_id, "--force", "--allow-few")

    def lose_region(self) -> None:
        """`health` has said that any region can be lost. One is, just after a push through it."""
        assert self.world
        first = self.random.choice(self.nodes)
        lost = [node for node in self.world.of(self.world.regions[first.id]) if node in self.machines]
        left = [node for node in self.nodes if node not in lost]
        wait_for(lambda: self.contents.push(first, self.random.choice(TAGS)), "a push", 10)
        for node in lost:
            node.kill()
        wait_for(lambda: self.contents.push(left[0], "without"), "a push without the region", 30)
        for node in left:
            wait_for(partial(self.pulls, node), f"machine {node.id} serves everything", 10)
        for node in lost:
            self.start(node)

    def pulls(self, node: Member) -> bool:
        return not self.contents.failures(node)

    def cut_link(self) -> None:
        assert self.world
        one, other, third = self.random.sample(self.voters(), 3)
        self.world.routes.cut_link(one, other)
        third.says("cannot reach each other", "health")
        wait_for(lambda: self.contents.push(third, self.random.choice(TAGS)), "a push", 20)
        self.world.routes.heal()

    def revert(self) -> None:
        """Two of three voters go back to snapshots of their machines, and elect a leader before the others return."""
        reverted, before = self.random.sample(self.voters(), 2), dict(self.contents.tags)
        others = [node for node in self.machines if node not in reverted]
        for node in reverted:
            node.pause()
        for node in reverted:
            # Like a block-level snapshot, a directory without PLACE is not seen as a copy.
            shutil.copytree(node.directory / "data", node.directory / "saved", ignore=shutil.ignore_patterns("PLACE"))
            node.resume()
        self.push()
        self.settle()
        for node in others + reverted:
            node.kill()
        self.contents.tags = dict.fromkeys(self.contents.tags) | before
        for node in reverted:
            shutil.rmtree(node.directory / "data")
            (node.directory / "saved").rename(node.directory / "data")
            self.start(node)
        for _ in range(4):
            wait_for(lambda: self.contents.push(reverted[0], "reverted"), "a push", 20)
        for node in others:
            self.start(node)
            self.expect_fence(node)
            self.rejoin_empty(node)

    def readdress_one(self) -> None:
        node = self.random.choice(self.machines)
        node.stop()
        self.move(node, [node.config])
        self.start(node)

    def readdress_all(self) -> None:
        files = [file for node in self.machines for file in (node.config, node.config.with_suffix(".peers"))]
        for node in self.machines:
            node.kill()
        for node in self.machines:
            self.move(node, files)
        for node in self.machines:
            self.start(node)

    def rotate_secret(self) -> None:
        before = self.nodes[0].config.with_suffix(".secret").read_text()
        self.nodes[0].admin("certs", "rotate")
        after = {node.config.with_suffix(".secret").read_text() for node in self.machines}
        assert len(after) == 1
        assert before not in after

    def rotate_ca(self) -> None:
        assert self.admin("certs", "ca", "--rotate")["certificate"] != self.fleet.ca.read_text()
        self.has_rotated_ca = True

    def skew(self) -> None:
        node = self.random.choice(self.machines)
        (node.directory / "skewed").write_text(self.random.choice(("+600\n", "-600\n")))
        (node.directory / "skewed").rename(node.directory / "clock")
        time.sleep(2)
        self.push()
        self.back_up()
        if len(self.machines) > 1:
            node.says("clock skew", "health")
        (node.directory / "right").write_text("+0\n")
        (node.directory / "right").rename(node.directory / "clock")

    def back_up(self) -> None:
        made = self.admin("backup", "create", "--to", self.store)
        secret = self.nodes[0].config.with_suffix(".secret").read_text()
        self.backups.append(Backup(made["id"], dict(self.contents.tags), secret))

    def old_secret(self, backup: Backup) -> Path:
        file = self.fleet.directory / "old.secret"
        file.touch(0o600)
        file.write_text(backup.secret)
        return file

    def restore(self) -> None:
        backup, self.prefix = self.random.choice(self.backups), ""
        self.init_from(self.store, "--backup", backup.id, "--old-secret-file", self.old_secret(backup))
        self.return_to(backup)

    def use_bucket(self) -> None:
        self.prefix = f"step-{len(self.steps)}"
        for node in self.machines:
            self.configure_bucket(node)
            assert node.stop() == 0
            self.start(node)
            node.wait_ready()

        def has_moved() -> bool:
            status = self.admin("bucket", "status")
            return bool(status["is_in_use"] and not status["blobs_to_move"])

        wait_for(has_moved, "the blobs are in the bucket", 20)

    def restore_from_bucket(self) -> None:
        self.push()
        # With several voters, changes reach the bucket within about a second, or ten after a change of leader.
        time.sleep(12)
        secret = self.nodes[0].config.with_suffix(".secret")
        self.init_from(f"s3://{BUCKET}/{self.prefix}", "--old-secret-file", secret)

    def restore_in_place(self) -> None:
        """Every disk but the edge's is lost. The machines keep their addresses and their secret."""
        backup, first = self.random.choice(self.backups), self.nodes[0]
        for node in self.nodes:
            node.wipe()
        wait_for(lambda: not any(map(self.is_ready, self.edges)), "the edge notices the outage", 10)
        enrolling = first.config.read_text()
        first.config.write_text(enrolling.replace("enroll = true", "wait_for_init = true"))
        self.start(first)
        first.wait_answers()
        first.admin("backup", "restore", backup.id, "--from", self.store, "--old-secret-file", self.old_secret(backup))
        self.return_to(backup)
        first.stop()
        first.config.write_text(enrolling)
        for node in self.nodes:
            self.start(node)
        for node in self.edges:
            self.expect_fence(node)
            self.rejoin_empty(node)

    def recover(self) -> None:
        """One node goes on alone. The disks of the others are still readable."""
        survivor, members = self.random.choice(self.nodes), self.members()
        lost = [node for node in self.nodes if node is not survivor]
        without = ",".join(str(members[node.grpc]["id"]) for node in self.voters() if node is not survivor)
        if not without:
            return
        for node in self.nodes:
            node.kill()
        self.nodes = [survivor]
        survivor.argosy("recover", "--without", without)
        self.start(survivor)
        survivor.wait_ready()
        for node in lost:
            node.argosy("salvage", "--to", survivor.grpc)
        if self.objects and self.prefix:
            # An old cluster that returns while it still has the bucket's lease stays, and fences the new one.
            objects, name = self.objects, self.admin("status")["cluster_id"].encode()
            wait_for(lambda: name in objects.contents(f"{self.prefix}/argosy/owner")[0], "the bucket is taken over", 20)
        # One of the lost voters comes back, as after a reboot.
        returned = next(node for node in lost if members[node.grpc]["voter"])
        self.start(returned)
        self.expect_fence(returned)
        returned.kill()
        for node in lost + self.edges:
            self.remove(members[node.grpc]["id"], "--force")
        for node in self.edges:
            self.expect_fence(node)
            self.rejoin_empty(node)
