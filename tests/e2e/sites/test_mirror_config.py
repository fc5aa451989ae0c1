"""`mirror-config` with real clients, for every pair of a client, a name, the origin's state and the machine's files.

Each row first notes what works on the machine. After `mirror-config` the same things must work, the same things must
fail, and a cached image must come from the cluster.
"""

import contextlib
import http.client
import itertools
import json
import secrets
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from e2e.sites.mirror_clients import OTHER_MIRROR, Containerd, Docker, Podman, Skopeo
from harness import artifacts, pki
from harness.cluster import wait_for
from harness.engine import INSTALLED, NAME, Engine, isolated_machine
from harness.fleet import Fleet
from harness.ports import free_ports
from harness.remotes import client, distribution

CLIENTS = {
    "docker26-classic": (Docker, Engine("trixie")),
    "docker26-containerd": (Docker, Engine("trixie", containerd_store=True)),
    "docker28-classic": (Docker, Engine("sid")),
    "docker28-containerd": (Docker, Engine("sid", containerd_store=True)),
    "containerd1.6": (Containerd, INSTALLED),
    "containerd2.1": (Containerd, Engine("sid")),
    "podman": (Podman, INSTALLED),
    "skopeo": (Skopeo, INSTALLED),
}
HUB = ("docker.io", "index.docker.io", "registry-1.docker.io", "registry.hub.docker.com")
OTHER = "origin.test"
NAMES = (*HUB, OTHER, f"{OTHER}:PORT")
STATES = ("up", "unreachable", "maintenance")
FILES = ("none", "ca", "block", "drop-in")


def row(user, name):
    """Chooses the origin's state and the machine's files for a client and a name."""
    first, second = list(CLIENTS).index(user), NAMES.index(name)
    return user, name, STATES[(first + second) % 3], FILES[(first + 3 * second) % 4]


def test_the_rows_cover_every_pair():
    columns, rows = (CLIENTS, NAMES, STATES, FILES), list(itertools.starmap(row, itertools.product(CLIENTS, NAMES)))
    for first, second in itertools.combinations(range(4), 2):
        pairs = {(one[first], one[second]) for one in rows}
        assert pairs == set(itertools.product(columns[first], columns[second]))


class Origin:
    """One registry that poses as Docker Hub, as two other registries, and as a mirror that the machine already uses.

    Only the cluster's own port lacks `direct/`, and only the other mirror has `other/`.
    """

    def __init__(self, stack, machine):
        self.registry = client(stack.enter_context(distribution(machine.directory)))
        self.state, self.asked_by_clients, self.is_private = "up", [], False
        self.private_ca, contexts = pki.issue(machine.directory, "private-ca"), []
        for name, ca in (("public", machine.ca), ("private", self.private_ca)):
            server = pki.issue(machine.directory, name, ca, (*HUB, OTHER, OTHER_MIRROR))
            contexts.append(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
            contexts[-1].load_cert_chain(server.file, server.key_file)
        self.port, plain = free_ports(2)
        self.url, self.hub_address = f"http://127.0.0.1:{plain}", f"127.92.{plain // 256}.{plain % 256}"
        self.serve(stack, ("127.0.0.1", plain), None)
        for address in ((self.hub_address, 443), (machine.address, 443), (machine.address, self.port)):
            self.serve(stack, address, contexts)

    def respond(self, request, is_client):
        body = request.rfile.read(int(request.headers.get("Content-Length", 0)))
        while request.headers.get("Transfer-Encoding") and (size := int(request.rfile.readline(), 16)):
            body += request.rfile.read(size + 2)[:-2]
        path, is_mirror = request.path, request.headers["Host"] == OTHER_MIRROR
        self.asked_by_clients += [path] * is_client
        if self.state == "maintenance":
            return secrets.choice([200, 404]), {"Content-Type": "text/html"}, b"<p>Back soon"
        is_hidden = path.startswith("/v2/other/") != is_mirror or (path.startswith("/v2/direct/") and not is_client)
        if is_hidden and path != "/v2/":
            return 404, {"Content-Type": "application/json"}, b'{"errors": [{"code": "NAME_UNKNOWN"}]}'
        headers = {name: ", ".join(request.headers.get_all(name)) for name in request.headers}
        headers.pop("Transfer-Encoding", None)
        with contextlib.closing(http.client.HTTPConnection(*self.registry.client.endpoints[0])) as server:
            server.request(request.command, path, body, headers)
            response = server.getresponse()
            headers = {name: value for name, value in response.getheaders() if name != "Transfer-Encoding"}
            return response.status, headers, response.read()

    def serve(self, stack, address, contexts):
        origin = self

        class Handler(BaseHTTPRequestHandler):
            def handle(self):
                with contextlib.suppress(OSError):
                    if origin.state != "unreachable":
                        super().handle()

            def forward(self):
                status, headers, body = origin.respond(self, contexts is not None)
                self.send_response_only(status)
                for name, value in ({"Content-Length": len(body)} | headers).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body if self.command != "HEAD" else b"")

            do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = forward

        class Server(ThreadingHTTPServer):
            def get_request(self):
                connection, peer = super().get_request()
                if contexts:
                    context = contexts[origin.is_private]
                    connection = context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
                return connection, peer

        server = stack.enter_context(Server(address, Handler))
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)


@pytest.fixture(scope="module", params=CLIENTS)
def world(request, tmp_path_factory):
    kind, engine = CLIENTS[request.param]
    with contextlib.ExitStack() as stack:
        machine = stack.enter_context(isolated_machine(engine=engine))
        origin = Origin(stack, machine)
        names = f"{machine.address} {NAME} {OTHER} {OTHER_MIRROR}\n{origin.hub_address} {' '.join(HUB)}\n"
        (machine.directory / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        machine.run("mount", "--bind", machine.ca.file, "/etc/ssl/certs/ca-certificates.crt")
        fleet = stack.enter_context(Fleet(tmp_path_factory.mktemp("fleet"), address=machine.address))
        node = fleet.init()
        node.start()
        node.wait_ready()
        for name, namespace in (("hub", "docker.io"), ("other", OTHER), ("ported", f"{OTHER}:{origin.port}")):
            default = ["--default"] * (name == "hub")
            node.admin("upstream", "add", name, origin.url, "--namespace", namespace, "--ttl", "0", *default)
        node.admin("grant", "add", "anonymous", "pull", "*")
        yield request.param, kind(machine), origin, fleet, node


def direct_access(user, origin, name):
    """Whether a pull from the origin, a pull from the machine's other mirror, and a push to the origin work."""
    direct, other, pushed = (f"{prefix}/{secrets.token_hex(4)}" for prefix in ("direct", "other", "pushed"))
    for repository in (direct, other):
        artifacts.built_index(origin.registry, repository, "v1")
    user.push(f"{name}/{pushed}:v1")
    return {
        "pull": user.pull(f"{name}/{direct}:v1") is not None,
        "mirror": user.pull(f"{name}/{other}:v1") is not None,
        "push": origin.registry.manifest(pushed, "v1").status == 200,
    }


def cache_then_move(fleet, node, origin, upstream):
    """Caches amd64 of a tag, moves the tag at the origin, and lets the cluster see that. Returns both images."""
    repository = f"shop/{secrets.token_hex(4)}"
    old, path = artifacts.built_index(origin.registry, repository, "v1"), f"/v2/{upstream}/{repository}/manifests"
    cached = node.admin("upstream", "list")
    for reference in ("v1", old[1], old[3]):
        assert fleet.status(node, f"{path}/{reference}") == 200

    def count(statuses):
        return sum(one["cached_manifests"] for one in statuses)

    wait_for(lambda: count(node.admin("upstream", "list")) >= count(cached) + 3, "the image is cached", 30)
    wait_for(lambda: old[0] in json.dumps(node.admin("tag", "list", f"{upstream}/{repository}")), "the tag", 30)
    new = artifacts.built_index(origin.registry, repository, "v1")
    assert fleet.status(node, f"{path}/v1", "--head") == 200
    wait_for(lambda: new[0] in json.dumps(node.admin("tag", "list", f"{upstream}/{repository}")), "the move", 30)
    return repository, old, new


@pytest.mark.full
@pytest.mark.parametrize("name", NAMES)
def test_what_worked_still_works_and_the_cluster_serves(world, name):
    label, user, origin, fleet, node = world
    _, _, state, files = row(label, name)
    print(f"the origin is {state}, and the machine has {files}")
    upstream = "hub" if name in HUB else "other" if name == OTHER else "ported"
    name = name.replace("PORT", str(origin.port))
    # Every client but ctr rewrites this spelling.
    host = "docker.io" if name == "index.docker.io" and user.kind != "containerd" else name
    origin.state, origin.is_private = "up", files == "ca"
    user.reset()
    match files:
        case "ca":
            user.trust(host, origin.private_ca.file)
        case "block":
            user.block(host)
        case "drop-in":
            user.add_drop_in(host)
    user.reload()
    before = direct_access(user, origin, name)
    if files == "none":
        assert before == {"pull": True, "mirror": False, "push": True}

    configured = node.attempt("mirror-config", user.kind, "--to", user.directory)
    assert configured.returncode == 0, configured.stderr
    user.reload()
    if label == "containerd1.6" and files in ("block", "drop-in"):
        # This version ignores `_default`, but the command cannot tell the machine's version.
        assert "containerd before 1.7" in configured.stderr
        before = {"pull": files != "block", "mirror": files == "drop-in", "push": files != "block"}
    assert direct_access(user, origin, name) == before

    repository, old, new = cache_then_move(fleet, node, origin, upstream)
    origin.state = state
    pulled = user.pull(f"{name}/{repository}:v1")
    went_directly = any(repository in path for path in origin.asked_by_clients)
    if limit := user.limit(host):
        assert limit in configured.stderr
        assert (pulled is not None) == (state == "up" and before["pull"])
    else:
        assert pulled is not None
        assert any(digest in pulled for digest in (new if state == "up" else old)[:2]), pulled
        assert not went_directly
