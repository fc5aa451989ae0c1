"""Each neighbour of a node, in each mood that it can be in."""

import contextlib
import random
import re
import socket
import time
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

import pytest

from harness.balancers import DEPLOY
from harness.cluster import Cluster, wait_for
from harness.daemons import daemon
from harness.directory import Directory
from harness.logins import basic, ping
from harness.moods import ALIVE, DEAD, way
from harness.ports import free_ports
from harness.probes import admin, attempt
from harness.provider import provider
from harness.receiver import receiver
from harness.registry import sha256
from harness.remotes import client, distribution, object_store, tap

pytestmark = pytest.mark.full

# This is more than HAProxy's tcp-ut and any request's timeout, and less than limits.body_idle_ms.
STALL_SECONDS = 35
LAYER_BYTES = 24 << 20
PAUSE_SECONDS = 6


def address(url):
    return urlsplit(url).hostname, urlsplit(url).port


@contextlib.contextmanager
def node_behind(path, settings=""):
    with Cluster(1, settings, start=False) as cluster:
        cluster.nodes[0].wrapper = path.wrapper
        cluster.start()
        yield cluster.nodes[0]


@dataclass
class Neighbour:
    node: object
    # Returns whether something that needs the neighbour has worked.
    work: object
    watch: object = None
    is_transfer: bool = False


@contextlib.contextmanager
def upstream(directory, path):
    with distribution(directory) as origin, tap(origin) as watch, node_behind(path) as node:
        path.target = address(watch.url)
        login = ("--username", "mirror", "--password-stdin")
        added = attempt(node, "upstream", "add", "up", f"http://{path.host}", *login, stdin="secret")
        assert added.returncode == 0, added

        def work():
            layer = random.randbytes(LAYER_BYTES)
            digest = client(origin).push_blob("app", layer)
            return node.registry(120).blob("up/app", digest).body == layer

        yield Neighbour(node, work, watch, is_transfer=True)


def pushes(registry, size_bytes=LAYER_BYTES):
    layer = random.randbytes(size_bytes)
    started = registry.request("POST", "/v2/app/blobs/uploads/")
    return started.status == 202 and registry.finish(started.location(), sha256(layer), layer).status == 201


@contextlib.contextmanager
def bucket(directory, path):
    with object_store(directory, "minio") as store, tap(store.url) as watch:
        path.target = address(watch.url)
        with node_behind(path, store.settings(f"http://{path.host}")) as node:
            wait_for(lambda: node.registry().push_blob("app") and store.names("argosy/blobs/"), "a stored blob", 60)
            yield Neighbour(node, lambda: pushes(node.registry(120)), watch, is_transfer=True)


@contextlib.contextmanager
def ldap(directory, path):
    server = Directory(directory, "ldap")
    path.target = server.address
    settings = server.settings.replace(server.url, f"ldap://{path.host}").replace("timeout_ms = 60000\n", "")
    with server.serving(needs_tls=False), node_behind(path, settings) as node:
        yield Neighbour(node, lambda: ping(basic("ann", "ann-secret"), node) == 200)


@contextlib.contextmanager
def issuer(directory, path):
    with provider() as idp, tap(idp.url) as watch:
        path.target, settings = address(watch.url), idp.settings.replace(idp.url, f"http://{path.host}")
        idp.url = f"http://{path.host}"
        with node_behind(path, settings) as node:

            def work():
                is_offered = node.registry().request("GET", "/ui/login/sso").header("Location")
                return is_offered and idp.sign_on(node, "1", "ann").status == 303

            yield Neighbour(node, work, watch)


@contextlib.contextmanager
def webhook(directory, path):
    with receiver() as posts, tap(posts.url) as watch, node_behind(path) as node:
        path.target = address(watch.url)
        admin(node, "webhook", "add", "hook", f"http://{path.host}/")

        def work():
            digest = node.registry().image("app", "v1").digest.encode()
            wait_for(lambda: any(digest in post.body for post in posts.accepted()), "the event", 120)
            return True

        yield Neighbour(node, work, watch)


def slow(neighbour, path):
    path.delay_seconds = 1 if neighbour.is_transfer else 4
    assert neighbour.work()


def dead_first_address(neighbour, _path):
    assert neighbour.work()


def stall(neighbour, path):
    path.stall_after_bytes, path.stall_seconds = LAYER_BYTES // 2 * neighbour.is_transfer, STALL_SECONDS
    assert neighbour.work() or not neighbour.is_transfer
    assert path.stalled_until
    wait_for(neighbour.work, "work after the stall", 60, pause=1)


def stalls_on_a_part(neighbour, _path):
    until = time.monotonic() + STALL_SECONDS
    neighbour.watch.before = lambda one: time.sleep(max(0, until - time.monotonic()) * ("partNumber" in one.path))
    assert neighbour.work()
    assert time.monotonic() >= until


def stalls_altogether(neighbour, path):
    """A bucket that answers nothing at all counts as down, and the client pushes again."""
    stall(replace(neighbour, is_transfer=False), path)


def answer_once(neighbour, status, headers):
    """Returns the times of all requests from the refused one on."""
    times = []

    def before(exchange):
        times.append(time.monotonic())
        if len(times) == 1:
            exchange.status, exchange.headers = status, {"Content-Length": "0", **headers}

    neighbour.watch.before = before
    wait_for(neighbour.work, "work after the refusal", 60, pause=0.5)
    return times


def too_many_requests(neighbour, _path):
    assert len(answer_once(neighbour, 429, {"Retry-After": "1"})) > 1


def asks_for_a_pause(neighbour, _path):
    refused, following, *_ = answer_once(neighbour, 429, {"Retry-After": str(PAUSE_SECONDS)})
    assert following - refused >= PAUSE_SECONDS


def delays_one_request(neighbour, _path):
    times = {}

    def before(exchange):
        if "partNumber=1&" in f"{exchange.path}&":
            times.setdefault(exchange.path, []).append(time.monotonic())
            if len(times[exchange.path]) == 1:
                exchange.status, exchange.headers = 429, {"Content-Length": "0", "Retry-After": str(PAUSE_SECONDS)}

    neighbour.watch.before = before
    assert neighbour.work()
    refused, following = next(iter(times.values()))
    assert following - refused >= PAUSE_SECONDS


def refuses_once(neighbour, _path):
    assert len(answer_once(neighbour, 403, {})) > 1


def refused_login(neighbour, _path):
    def refuse(exchange):
        exchange.status, exchange.headers = 401, {"Content-Length": "0", "WWW-Authenticate": 'Basic realm="r"'}

    neighbour.watch.before = refuse
    for number in range(40):
        assert neighbour.node.registry().manifest(f"up/app{number}", "v1").status == 503
    assert sum(bool(one.authorization) for one in neighbour.watch.seen) <= 6
    wait_for(lambda: "refuses this cluster's login" in attempt(neighbour.node, "health").stdout, "the cause", 30)
    neighbour.watch.before = None
    wait_for(neighbour.work, "work with the mended account", 90, pause=2)


EVERYBODY = [slow, dead_first_address, stall]
TABLE = {
    upstream: [*EVERYBODY, refused_login, asks_for_a_pause],
    bucket: [slow, dead_first_address, stalls_on_a_part, stalls_altogether, refuses_once, delays_one_request],
    ldap: EVERYBODY,
    issuer: [*EVERYBODY, refuses_once, too_many_requests],
    webhook: [*EVERYBODY, refuses_once, asks_for_a_pause],
}


@pytest.mark.parametrize(("kind", "mood"), [(kind, mood) for kind, moods in TABLE.items() for mood in moods])
def test_a_service_in_a_mood(tmp_path, kind, mood):
    with way(tmp_path, mood is dead_first_address) as path, kind(tmp_path, path) as neighbour:
        mood(neighbour, path)


def test_a_directory_that_refuses_our_login_is_left_alone(tmp_path):
    server = Directory(tmp_path, "ldap")
    (tmp_path / "password").write_text("rotated")
    with way(tmp_path) as path, server.serving(needs_tls=False):
        path.target = server.address
        with node_behind(path, server.settings.replace(server.url, f"ldap://{path.host}")) as node:
            assert {ping(basic("ann", "ann-secret"), node) for _ in range(40)} == {503}
            assert path.connections <= 3
            wait_for(lambda: "refuses ldap.bind_dn" in attempt(node, "health").stdout, "the cause", 30)
            (tmp_path / "password").write_text("search-secret")
            wait_for(lambda: ping(basic("ann", "ann-secret"), node) == 200, "a login with the mended account", 30)
            assert "LDAP" not in str(admin(node, "health"))


def test_a_search_base_that_does_not_exist_shows_in_health(tmp_path):
    server = Directory(tmp_path)
    with server.serving(), Cluster(1, server.settings.replace('user_base = "', 'user_base = "ou=peple,')) as cluster:
        assert ping(basic("ann", "ann-secret"), cluster.nodes[0]) == 503
        assert "last LDAP query" in str(admin(cluster.nodes[0], "health")["warnings"])


@contextlib.contextmanager
def front(directory, file, node, first=None):
    """The supplied file in front of one node, whose first entry is `first`. Yields the port."""
    if file is None:
        yield address(node.url)[1]
        return
    (port,), path = free_ports(1), directory / file
    text = (DEPLOY / file).read_text().replace("127.0.0.1:5001", first or node.host).replace(" send-proxy-v2", "")
    text = re.sub(r"127\.0\.0\.1:500[23]", node.host, text).replace(":443,:5000,[::]:443,", ":5000,")
    text = text.replace("[::]:5000", f"[::1]:{port}").replace(":5000", f"127.0.0.1:{port}")
    text = text.replace("listen 5000", f"listen 127.0.0.1:{port}")
    path.write_text(text.replace("pid /run/nginx.pid;", f"pid {directory}/pid; daemon off;"))
    command = ["nginx", "-e", "stderr", "-c"] if file == "nginx.conf" else ["haproxy", "-db", "-f"]
    with daemon(directory / "front.log", ("127.0.0.1", port), *command, path):
        socket.create_connection(("::1", port)).close()
        yield port


BALANCERS = ["haproxy.cfg", "haproxy-tcp.cfg", "nginx.conf"]


@pytest.mark.parametrize("direction", ["push", "pull"])
@pytest.mark.parametrize("file", [None, *BALANCERS])
def test_a_client_that_stalls_finishes_its_transfer(tmp_path, file, direction):
    layer = random.randbytes(4 * LAYER_BYTES)
    with Cluster(1) as cluster, front(tmp_path, file, cluster.nodes[0]) as port, way(tmp_path) as path:
        path.target, registry = ("127.0.0.1", port), client(f"http://{ALIVE}:{path.port}")
        registry.client.timeout = 120
        if direction == "pull":
            cluster.registry().push_blob("app", layer)
        path.stall_after_bytes, path.stall_seconds = LAYER_BYTES, STALL_SECONDS
        if direction == "push":
            registry.push_blob("app", layer)
        assert registry.blob("app", sha256(layer)).body == layer
        assert path.stalled_until


@pytest.mark.parametrize("file", BALANCERS)
def test_a_balancer_passes_a_dead_first_node(tmp_path, file):
    with (
        Cluster(1) as cluster,
        way(tmp_path, has_dead_address=True) as path,
        front(tmp_path, file, cluster.nodes[0], f"{DEAD}:{path.port}") as port,
    ):
        assert all(pushes(client(f"http://127.0.0.1:{port}")) for _ in range(3))


@pytest.mark.parametrize("file", BALANCERS)
def test_a_balancer_lets_an_upload_wait_for_the_bucket(tmp_path, file):
    with way(tmp_path) as path, bucket(tmp_path, path) as neighbour, front(tmp_path, file, neighbour.node) as port:
        registry = client(f"http://127.0.0.1:{port}")
        registry.client.timeout = 120
        stalls_on_a_part(replace(neighbour, work=lambda: pushes(registry, 4 * LAYER_BYTES)), path)
