"""Nodes that are alive but cannot work, behind the manual's HAProxy, while docker and crane push and pull."""

import contextlib
import random
import secrets
import socket
import subprocess
import time

import pytest

from harness import disks
from harness.background import Background
from harness.balancers import FORWARDS_TCP, SOURCE, balancer
from harness.cluster import wait_for
from harness.engine import isolated_machine
from harness.fleet import Fleet
from harness.images import tar_of
from harness.remotes import object_store, tap
from harness.world import health

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]

CONNECTIONS_MAX = 40
# What `health` must say, beside the node's ID.
CAUSES = {
    "blob-disk": "blob disk is stalled",
    "data-disk": "disk is stalled",
    "bucket-key": "bucket",
    "connections": "limits.connections_max",
}


class Site:
    """Three nodes whose data directory and blob directory are each a disk of their own."""

    def __init__(self, stack, directory, has_bucket):
        self.machine = machine = stack.enter_context(isolated_machine())
        store = stack.enter_context(object_store(directory, "minio")) if has_bucket else None
        mounts = stack.enter_context(contextlib.ExitStack())
        self.fleet = fleet = stack.enter_context(Fleet(directory, address=machine.address))
        self.links = {}
        for number in (1, 2, 3):
            data = directory / f"machine {number}/data"
            mounts.enter_context(disks.ext4(directory / f"data-{number}.img", data))
            mounts.enter_context(disks.ext4(directory / f"blobs-{number}.img", data / "blobs"))
            if number == 1:
                node = fleet.init("--load-balancer", SOURCE)
            else:
                node = fleet.machine()
                node.set_up("join", fleet.token)
            node.environment["ARGOSY__LIMITS__CONNECTIONS_MAX"] = str(CONNECTIONS_MAX)
            node.environment["ARGOSY__LIMITS__HEADER_TIMEOUT_MS"] = "600000"
            if store:
                self.links[node] = stack.enter_context(tap(store.url))
                node.config.write_text(f"{node.config.read_text()}\n{store.settings(self.links[node].url)}")
            node.start()
            node.wait_ready()
        self.nodes = fleet.nodes
        self.nodes[0].wait_members({1, 2, 3})
        self.host = stack.enter_context(balancer(FORWARDS_TCP, machine, fleet, self.nodes))
        self.log = machine.directory / f"{FORWARDS_TCP}.log"
        authority = machine.directory / "etc/certs.d" / self.host / "ca.crt"
        authority.parent.mkdir(parents=True)
        authority.write_text(fleet.ca.read_text())
        machine.docker("login", "-u", "admin", "--password-stdin", self.host, stdin=fleet.password)

    def crane(self, *words):
        return self.machine.run("crane", *words, SSL_CERT_FILE=str(self.fleet.ca), seconds=60)

    def crane_push(self):
        layer = self.fleet.directory / f"{secrets.token_hex(8)}.tar"
        layer.write_bytes(tar_of({"data": random.randbytes(400_000)}))
        reference = f"{self.host}/crane:{layer.stem}"
        self.crane("append", "--oci-empty-base", "-f", layer, "-t", reference)
        return reference

    def crane_pull(self, reference):
        self.crane("validate", "--remote", reference, "--fast")
        self.crane("pull", reference, self.fleet.directory / "pulled.tar")

    def crane_round_trip(self):
        self.crane_pull(self.crane_push())

    def docker_round_trip(self):
        self.machine.docker_round_trip(f"{self.host}/docker:{secrets.token_hex(8)}")

    def leader(self, node):
        return node.admin("status")["leader"]

    def is_in_balancer(self, node):
        """Reads HAProxy's log. The harness gives the server `nodeN` the address of `nodes[N % 3]`."""
        number = self.nodes.index(node) or 3
        changes = [line for line in self.log.read_text().splitlines() if f"nodes/node{number} is " in line]
        return not changes or " is UP" in changes[-1]

    def wait_until_well(self):
        self.nodes[0].admin("health", "--wait", "3m")
        wait_for(lambda: all(map(self.is_in_balancer, self.nodes)), "every node is back in the balancer", 30)

    @contextlib.contextmanager
    def fault(self, kind, node):
        with contextlib.ExitStack() as stack:
            if kind == "bucket-key":
                self.links[node].fail(403)
                stack.callback(setattr, self.links[node], "before", None)
            elif kind == "connections":
                stack.enter_context(self.connections_held(node))
            else:
                stack.enter_context(disks.frozen(node.directory / ("data/blobs" if kind == "blob-disk" else "data")))
            yield

    @contextlib.contextmanager
    def connections_held(self, node):
        """Fills the connection limit with requests that never end, and refills it when other clients disconnect."""
        address, held = node.host.rsplit(":", 1), []

        def take_places(_):
            while not background.stopping.wait(0.02):
                connection = socket.create_connection((address[0], int(address[1])), 5)
                connection.sendall(b"GET /v2/ HTTP/1.1\r\n")
                connection.settimeout(0.1 if len(held) < CONNECTIONS_MAX - 10 else 1)
                try:
                    connection.recv(1)
                    connection.close()
                except TimeoutError:
                    held.append(connection)

        background = Background([take_places])
        try:
            with background:
                yield
        finally:
            for connection in held:
                connection.close()


@contextlib.contextmanager
def traffic(site):
    """Keeps both clients busy. Yields the start time and the error, or None, of every command that has ended."""
    outcomes = []

    def repeat(command):
        while not background.stopping.is_set():
            started = time.monotonic()
            try:
                command()
                outcomes.append((started, command.__name__, None))
            except (AssertionError, subprocess.TimeoutExpired) as error:
                outcomes.append((started, command.__name__, str(error)))

    background = Background([lambda _: repeat(site.docker_round_trip), lambda _: repeat(site.crane_round_trip)])
    with background:
        yield outcomes


def names(site, asked, node, kind):
    problems = health(asked)["problems"]
    assert any(f"node {node.id}" in line and CAUSES[kind] in line for line in problems), problems
    return True


def check_one_sick_node(site, kind, sick):
    well = next(node for node in site.nodes if node is not sick)

    def later(outcomes):
        return [outcome for outcome in outcomes if outcome[0] > reacted]

    def has_enough(outcomes):
        commands = [name for _, name, _ in later(outcomes)]
        return min(commands.count("docker_round_trip"), commands.count("crane_round_trip")) >= 4

    def has_reacted():
        # A leader whose bucket fails holds up every push, until it has handed over.
        return not site.is_in_balancer(sick) and (kind == "connections" or site.leader(well) not in (None, sick.id))

    with traffic(site) as outcomes, site.fault(kind, sick):
        began = time.monotonic()
        wait_for(has_reacted, "the balancer and the cluster react", 90, 0.2)
        reacted = time.monotonic()
        wait_for(lambda: names(site, well, sick, kind), "health names the node and the cause", 30, 0.5)
        wait_for(lambda: has_enough(outcomes), "the clients go on", 120)
        assert [error for _, _, error in later(outcomes) if error] == []
        assert [site.is_in_balancer(node) for node in site.nodes] == [node is not sick for node in site.nodes]
    site.wait_until_well()
    return reacted - began


def check_all_nodes_sick(site, kind):
    reference = site.crane_push()
    # A node serves from its cache during an outage of the bucket, and each pull may go to another node.
    for node in site.nodes:
        site.fleet.copy("src", f"docker://{reference.replace(site.host, node.host)}", f"dir:{site.fleet.directory}/d")
    site.wait_until_well()
    with contextlib.ExitStack() as stack:
        for node in site.nodes:
            stack.enter_context(site.fault(kind, node))
        for node in site.nodes:
            wait_for(lambda node=node: names(site, site.nodes[0], node, kind), "health names every node", 90, 0.5)
        # Each node has had the time in which a single sick node leaves.
        time.sleep(20)
        if kind != "data-disk":
            assert all(map(site.is_in_balancer, site.nodes)), "a shared fault has taken a node out"
        if kind != "connections":
            for _ in site.nodes:
                site.crane_pull(reference)
    site.wait_until_well()
    site.crane_round_trip()


@pytest.mark.parametrize("kind", CAUSES)
def test_a_sick_node_does_no_more_harm_than_a_dead_one(tmp_path, kind, record_property):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path, has_bucket=kind == "bucket-key")
        for role in ("leader", "follower"):
            leader = site.leader(site.nodes[0])
            sick = next(node for node in site.nodes if (node.id == leader) == (role == "leader"))
            seconds = check_one_sick_node(site, kind, sick)
            record_property(f"seconds until the cluster works around the {role}", round(seconds, 1))
            print(f"{kind} on the {role}: every new command succeeds after {seconds:.1f} s")
        check_all_nodes_sick(site, kind)
