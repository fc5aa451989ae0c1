"""Who serves the layers of real clients, directly and behind each load balancer of the manual."""

import contextlib
import json
import random
import re
import secrets

import pytest

from harness.balancers import FORWARDS_TCP, SOURCE, TERMINATE_TLS, balancer
from harness.cluster import wait_for
from harness.engine import NAME, isolated_machine
from harness.fleet import Fleet
from harness.images import tar_of, write_layout
from harness.remotes import object_store

pytestmark = pytest.mark.full

CLIENTS = ("docker", "containerd", "podman", "crane", "oras")
FRONTS = ("direct", FORWARDS_TCP, *TERMINATE_TLS)


class Site:
    """A hub that `init` has set up, behind each balancer, and a machine with clients."""

    def __init__(self, stack, directory, bucket_address=None):
        self.machine = machine = stack.enter_context(isolated_machine())
        self.fleet = fleet = stack.enter_context(Fleet(directory, address=machine.address))
        self.hub = fleet.init("--region", "main", "--load-balancer", SOURCE)
        self.hub.environment["ARGOSY__TELEMETRY__ACCESS_LOG"] = "all"
        if bucket_address:
            store = stack.enter_context(object_store(directory, "minio", bucket_address(machine)))
            self.hub.environment["ARGOSY__STORAGE__CACHE_MAX_BYTES"] = "0"
            self.hub.config.write_text(f"{self.hub.config.read_text()}\n{store.settings()}redirect = true\n")
        self.hub.start()
        self.hub.wait_ready()
        self.hosts = {file: stack.enter_context(balancer(file, machine, fleet, [self.hub])) for file in FRONTS[1:]}
        self.hosts |= {"direct": self.hub.host.replace(machine.address, NAME), "address": self.hub.host}
        self.edges = []
        (machine.directory / "auth.json").write_text("{}")

    def join(self, region, address):
        self.fleet.address = address
        self.edges.append(self.fleet.join("--edge", "--region", region))

    def route(self, region, *flags):
        self.hub.attempt("route", "remove", self.machine.address)
        self.hub.admin("route", "add", self.machine.address, "--region", region, *flags)

    def servers(self, front, *authorities):
        """For each client, who has served the layer of an image that it pulls while it trusts only these CAs."""
        machine, host = self.machine, self.hosts[front]
        self.ca = machine.directory / "etc/certs.d" / host / "ca.crt"
        self.ca.parent.mkdir(parents=True, exist_ok=True)
        self.ca.write_text("".join(file.read_text() for file in authorities))
        machine.docker("login", "-u", "admin", "--password-stdin", host, stdin=self.fleet.password)
        images = {client: self.push() for client in CLIENTS}
        # The hub learns from its next ping that an edge has applied the pushes.
        path, login = f"/v2/app/blobs/{self.push()[1]}", f"-uadmin:{self.fleet.password}"
        wait_for(lambda: self.fleet.status(self.hub, path, login) == 307, "a redirect for any client", 20)
        for client, (tag, _) in images.items():
            self.pull(client, host, f"{host}/app:{tag}")
        return {client: self.server(layer) for client, (_, layer) in images.items()}

    def push(self):
        tag = secrets.token_hex(4)
        layout = self.fleet.directory / tag
        digest = write_layout(layout, [tar_of({"data": random.randbytes(300_000)})])
        self.fleet.copy("dest", f"oci:{layout}:v1", f"docker://{self.hub.host}/app:{tag}")
        return tag, json.loads((layout / "blobs/sha256" / digest[7:]).read_text())["layers"][0]["digest"]

    def pull(self, client, host, image):
        machine, login, out = self.machine, f"admin:{self.fleet.password}", self.fleet.directory / secrets.token_hex(4)
        if client == "docker":
            machine.docker("pull", image)
        elif client == "containerd":
            ctr = ["ctr", "--address", machine.directory / "containerd.sock", "content", "fetch"]
            machine.run(*ctr, "--tlscacert", self.ca, "--user", login, image)
        elif client == "podman":
            podman = ["podman", "--root", out, "--runroot", f"{machine.directory}/run", "--storage-driver=vfs"]
            machine.run(*podman, "pull", "--creds", login, image)
        elif client == "crane":
            machine.run("crane", "pull", image, out, SSL_CERT_FILE=str(self.ca))
        else:
            machine.run("oras", "copy", "--from-ca-file", self.ca, "--to-oci-layout", image, f"{out}:v1")

    def server(self, layer):
        def statuses(node):
            return set(re.findall(rf'method="GET" path="/v2/app/blobs/{layer}\S* status=(\d+)', node.log.read_text()))

        wait_for(lambda: {"200", "307"} & statuses(self.hub), "the download in the hub's log", 10)
        if "200" in statuses(self.hub):
            return "hub"
        if not self.edges:
            return "bucket"
        wait_for(lambda: any("200" in statuses(edge) for edge in self.edges), "the download in an edge's log", 10)
        return "edge"


def everyone(server, **exceptions):
    return dict.fromkeys(CLIENTS, server) | exceptions


@pytest.fixture(scope="class")
def routed(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path_factory.mktemp("routed"))
        site.join("public", site.machine.address)
        site.join("private", "127.0.0.1")
        yield site


@pytest.mark.parametrize("front", FRONTS)
class TestRoutes:
    def test_clients_that_trust_only_what_they_have_seen(self, routed, front):
        routed.route("public")
        if front in TERMINATE_TLS:
            assert routed.servers(front, routed.machine.ca.file) == everyone("hub")
            routed.hub.says("--clients-trust-ca", "health")
        else:
            assert routed.servers(front, routed.fleet.ca) == everyone("edge")

    @pytest.mark.parametrize("region", ["public", "private"])
    def test_clients_that_trust_the_clusters_ca_too(self, routed, front, region):
        routed.route(region, "--clients-trust-ca")
        expected = everyone("edge", crane="edge" if region == "public" else "hub")
        assert routed.servers(front, routed.machine.ca.file, routed.fleet.ca) == expected


@pytest.mark.parametrize("address", ["public", "private"])
def test_a_bucket_serves_the_clients_that_follow_a_redirect_there(address, tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path, lambda machine: machine.address if address == "public" else "127.0.0.1")
        authorities = (site.machine.ca.file, site.fleet.ca)
        expected = everyone("bucket", crane="bucket" if address == "public" else "hub")
        assert {front: site.servers(front, *authorities) for front in FRONTS} == dict.fromkeys(FRONTS, expected)
        if address == "public":
            # The registry and the bucket are now one host with two ports.
            expected = everyone("hub", docker="bucket", crane="bucket")
            assert site.servers("address", *authorities) == expected
