"""What a cache asks of its upstream, and what it tells clients when it gets no whole answer."""

import random
import socket
import threading
import time

import pytest

from harness.cluster import Cluster, wait_for
from harness.probes import admin, attempt, wait_for_level
from harness.registry import expect, in_parallel, next_link
from harness.remotes import client, distribution, tap


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    with distribution(tmp_path_factory.mktemp("origin")) as url:
        yield url


@pytest.fixture
def cache(origin):
    with Cluster(1) as cluster, tap(origin) as upstream:
        admin(cluster.nodes[0], "upstream", "add", "up", upstream.url, "--ttl", "0")
        yield cluster.nodes[0], upstream


def test_pages_read_the_upstream_once_and_only_a_first_page_falls_back(origin, cache):
    node, upstream = cache
    registry, image = node.registry(), client(origin).image("paged", "t0")
    for number in range(1, 6):
        client(origin).push_manifest("paged", f"t{number}", image.body)
    expect(registry.manifest("up/paged", "t0"), 200)
    first = expect(registry.tags("up/paged", "n=2"), 200)
    second = expect(registry.request("GET", next_link(first)), 200)
    assert (second.json()["tags"], first.header("Warning")) == (["t2", "t3"], None)
    assert upstream.count("GET", "/tags/list") == 1

    wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"], "the image is stored", 30)
    upstream.fail(502)
    node.restart()
    node.wait_ready()
    stored = expect(registry.tags("up/paged"), 200)
    assert (stored.json()["tags"], stored.header("Warning")[:3]) == (["t0"], "110")
    expect(registry.request("GET", next_link(first)), 503)


def test_parallel_ranges_share_one_download(origin, cache):
    node, upstream = cache
    layer, part = random.randbytes(24 << 20), 4 << 20
    digest = client(origin).push_blob("ranged", layer)

    def get(start):
        response = node.registry().blob("up/ranged", digest, headers={"Range": f"bytes={start}-{start + part - 1}"})
        return response.body == layer[start : start + part]

    gate = threading.Event()
    upstream.after = lambda exchange: setattr(exchange, "gate", gate if exchange.status == 200 else None)
    threading.Timer(2, gate.set).start()
    assert all(in_parallel(get, list(range(0, len(layer), part)) * 6, 36))
    assert sum(len(one.body) for one in upstream.seen) <= 1.2 * len(layer)


def test_a_lone_range_does_not_wait_for_the_download(origin, cache):
    node, upstream = cache
    layer, gate = random.randbytes(24 << 20), threading.Event()
    digest = client(origin).push_blob("lone", layer)
    upstream.after = lambda exchange: setattr(exchange, "gate", gate if exchange.status == 200 else None)
    assert node.registry().blob("up/lone", digest, headers={"Range": f"bytes={22 << 20}-"}).body == layer[22 << 20 :]
    gate.set()


def test_waiters_share_a_failure_and_those_that_hang_up_free_their_connections(cache):
    node, upstream = cache
    gate = threading.Event()

    def fail_late(exchange):
        gate.wait(60)
        exchange.status, exchange.headers = 502, {"Content-Length": "0"}

    upstream.before = fail_late
    with socket.create_connection(("127.0.0.1", int(node.host.split(":")[1])), 20) as leaving:
        leaving.sendall(b"GET /v2/up/app/manifests/v1 HTTP/1.1\r\nHost: registry\r\n\r\n")
        wait_for(lambda: upstream.count("HEAD", "/v1"), "the check", 20)
        leaving.shutdown(socket.SHUT_WR)
        assert leaving.recv(1) == b""
    threading.Timer(2, gate.set).start()
    assert set(in_parallel(lambda _: node.registry().manifest("up/app", "v1").status, range(8))) == {503}
    assert upstream.count("HEAD", "/v1") < 8


def test_a_refused_login_serves_the_cache_and_a_new_password_works_at_once(origin, cache):
    node, upstream = cache
    image, valid = client(origin).image("private", "v1"), ["Basic bWlycm9yOm9sZA=="]

    def check(exchange):
        if exchange.authorization not in valid or "/secret/" in exchange.path:
            exchange.status, exchange.headers = 401, {"Content-Length": "0", "WWW-Authenticate": 'Basic realm="r"'}

    def set_password(password):
        words = ("upstream", "add", "up", upstream.url, "--replace", "--username", "mirror", "--password-stdin")
        assert attempt(node, *words, stdin=password).returncode == 0

    upstream.before = check
    set_password("old")
    expect(node.registry().manifest("up/secret", "v1"), 403)
    expect(node.registry().manifest("up/private", "v1"), 200)
    wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"], "the image is stored", 30)

    valid[0], started = "Basic bWlycm9yOm5ldw==", time.monotonic()
    upstream.seen.clear()
    assert {node.registry().manifest("up/private", "v1").body for _ in range(30)} == {image.body}
    assert len(upstream.seen) <= 4 + (time.monotonic() - started) // 3
    wait_for(lambda: "refuses this cluster's login" in attempt(node, "health").stdout, "the cause", 30)
    set_password("new")
    newer = client(origin).image("private", "v1")
    assert node.registry().manifest("up/private", "v1").body == newer.body


@pytest.mark.parametrize("style", ["Docker Hub", "GHCR", "Harbor"])
def test_a_rotated_password_is_noticed_at_each_kind_of_token_service(origin, cache, style):
    node, upstream = cache
    image, valid = client(origin).image("tokens", "v1"), ["Basic bWlycm9yOm9sZA=="]

    def check(exchange):
        if not exchange.path.startswith("/token"):
            if exchange.authorization != f"Bearer {len(valid)}":
                exchange.status, exchange.headers = 401, {"WWW-Authenticate": f'Bearer realm="{upstream.url}/token"'}
        elif exchange.authorization == valid[-1]:
            exchange.status, exchange.body = 200, b'{"token": "%d"}' % len(valid)
        elif style == "Harbor" and "scope" in exchange.path:
            exchange.status, exchange.body = 200, b'{"token": "anonymous"}'
        else:
            exchange.status = 403 if style == "GHCR" else 401

    upstream.before = check
    words = ("upstream", "add", "up", upstream.url, "--replace", "--username", "mirror", "--password-stdin")
    assert attempt(node, *words, stdin="old").returncode == 0
    expect(node.registry().manifest("up/tokens", "v1"), 200)
    wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"], "the image is stored", 30)
    valid.append("rotated")
    upstream.seen.clear()
    started = time.monotonic()
    assert {node.registry().manifest("up/tokens", "v1").body for _ in range(30)} == {image.body}
    assert upstream.count("GET", "/token?") <= 3 + (time.monotonic() - started) // 10


def test_an_upstream_with_a_path_serves_only_what_is_below_it(origin, cache, tmp_path):
    node, _ = cache
    image = client(origin).image("project/app", "v1")
    wait_for_level(node, 8)
    admin(node, "upstream", "add", "harbor", f"{origin}/project")
    assert node.registry().manifest("harbor/app", "v1").body == image.body
    assert node.registry().tag_names("harbor/app") == ["v1"]
    expect(node.registry().manifest("harbor/project/app", "v1"), 404)
    mirrored = f"v1?ns={origin.removeprefix('http://')}"
    assert node.registry().manifest("project/app", mirrored).body == image.body
    (tmp_path / "images").write_text(f"{origin.removeprefix('http://')}/project/app:v1\n")
    admin(node, "upstream", "remove", "up")
    applied = attempt(node, "imageset", "apply", "plant", "-f", tmp_path / "images", "--wait")
    assert applied.returncode == 0, applied


def test_pages_that_form_a_loop_fail_at_once(origin, cache):
    node, upstream = cache
    client(origin).image("loop", "v1")
    upstream.after = lambda exchange: exchange.headers.update(Link='</v2/loop/tags/list?last=a>; rel="next"')
    assert node.registry().tags("up/loop").status >= 500
    assert upstream.count("GET", "/tags/list") == 2


def test_a_push_during_a_refused_login_is_synced_afterwards(origin, cache):
    node, remote = cache
    wait_for_level(node, 8)
    words = ("sync", "add", "out", "--to", remote.url, "--repos", "sent", "--username", "u", "--password-stdin")
    assert attempt(node, *words, stdin="secret").returncode == 0
    node.registry().image("sent", "v1")
    wait_for(lambda: client(origin).manifest("sent", "v1").status == 200, "the first tag", 30)
    remote.fail(403)
    node.registry().image("sent", "v2")
    wait_for(lambda: "refuses this cluster's login" in attempt(node, "sync", "status").stdout, "the cause", 30)
    remote.before = None
    wait_for(lambda: client(origin).manifest("sent", "v2").status == 200, "the second tag", 90)


def test_a_node_that_stops_hands_over_its_downloads(origin):
    layers = [random.randbytes(size << 20) for size in (1, 12) * 6]
    digests, gate = [client(origin).push_blob("handed", layer) for layer in layers], threading.Event()
    with Cluster() as cluster, tap(origin) as upstream:
        admin(cluster.nodes[0], "upstream", "add", "up", upstream.url)
        upstream.after = lambda exchange: setattr(exchange, "gate", gate)

        def stop():
            try:
                wait_for(lambda: upstream.count("GET", "/blobs/") >= len(layers), "the downloads", 30)
                cluster.nodes[1].stop()
            finally:
                gate.set()

        stopping = threading.Thread(target=stop)
        stopping.start()
        pulled = in_parallel(lambda digest: cluster.nodes[0].registry(120).blob("up/handed", digest).body, digests)
        stopping.join()
        assert list(pulled) == layers
