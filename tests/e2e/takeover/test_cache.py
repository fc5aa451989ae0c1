"""The pull-through cache, in front of Docker's registry and of another Argosy."""

import http.client
import json
import random
import threading
from urllib.parse import unquote
from urllib.request import urlopen

import pytest

from harness import artifacts, pki
from harness.cluster import FULL_DISK, Cluster, binary, wait_for
from harness.engine import isolated_machine
from harness.images import layout_digest, root_file_system, tar_of, write_layout
from harness.logins import PASSWORD, add_user, bearer, caller
from harness.probes import admin, attempt, samples, wait_for_level
from harness.registry import expect, in_parallel, sha256
from harness.remotes import client, distribution, tap
from harness.shell import run


def pull(registry, name, reference):
    """Returns the manifest's digest."""
    manifest = expect(registry.manifest(name, reference), 200)
    for child in manifest.json().get("manifests", []):
        pull(registry, name, child["digest"])
    for blob in [*manifest.json().get("layers", []), *filter(None, [manifest.json().get("config")])]:
        assert sha256(expect(registry.blob(name, blob["digest"]), 200).body) == blob["digest"]
    return sha256(manifest.body)


def stored(node, name):
    listed = attempt(node, "--output", "json", "tag", "list", name)
    return {tag["name"]: tag["digest"] for tag in json.loads(listed.stdout or "[]")}


def test_the_cluster_fetches_once_and_outlasts_its_upstream(stable_leader, origin):
    source = client(origin)
    first = artifacts.index(source, "team/app", "v1", 600_000)["digest"]
    with Cluster() as cluster, tap(origin) as upstream:
        node, everywhere = cluster.nodes[0], cluster.registry()
        admin(node, "upstream", "add", "up", upstream.url)
        upstream.seen.clear()
        assert set(in_parallel(lambda _: pull(everywhere, "up/team/app", "v1"), range(30), 30)) == {first}
        wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"] == 3, "the image is stored", 30)
        downloads = [one.path for one in upstream.seen if one.method == "GET"]
        assert len(downloads) == len(set(downloads)) == 7
        asked = len(upstream.seen)
        assert [pull(everywhere, "up/team/app", "v1") for _ in cluster.nodes] == [first] * 3
        assert len(upstream.seen) == asked

        admin(node, "upstream", "add", "up", upstream.url, "--ttl", "0", "--replace")
        second = artifacts.image(source, "team/app", "v1")["digest"]
        # A tag that moved to a manifest that the rate limit withholds.
        upstream.fail(429, lambda exchange: exchange.method == "GET")
        assert pull(everywhere, "up/team/app", "v1") == first
        upstream.before = None
        wait_for(lambda: pull(everywhere, "up/team/app", "v1") == second, "the end of Retry-After", 30)
        wait_for(lambda: stored(node, "up/team/app") == {"v1": second}, "the tag moves", 30)
        assert everywhere.tag_names("up/team/app") == ["v1"]
        expect(everywhere.manifest("up/team/app", "none"), 404, code="MANIFEST_UNKNOWN")
        expect(everywhere.request("POST", "/v2/up/team/app/blobs/uploads/"), 403, code="DENIED")

        for status, uncached in ((502, 503), (429, 429)):
            upstream.fail(status)
            assert [pull(everywhere, "up/team/app", "v1") for _ in cluster.nodes] == [second] * 3
            assert everywhere.tag_names("up/team/app") == ["v1"]
            assert expect(everywhere.manifest("up/team/other", "v1"), uncached).header("Retry-After")
        stale = 'argosy_upstream_lookups_total{outcome="stale",upstream="up"}'
        assert sum(samples(one).get(stale, 0) for one in cluster.nodes) >= 6

        upstream.before = None
        cluster.nodes[2].kill()
        for number in range(4):
            digest = artifacts.image(source, f"more{number}", "v1")["digest"]
            wait_for(lambda: pull(node.registry(), f"up/more{number}", "v1") == digest, "a pull", 60)  # noqa: B023


def test_blobs_stream_and_are_verified(origin):
    source, data, gate = client(origin), random.randbytes(2 << 20), threading.Event()
    digest = source.push_blob("app", data)
    with Cluster(1) as cluster, tap(origin) as upstream, tap(origin) as storage:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "upstream", "add", "up", upstream.url)
        url = f"{node.url}/v2/up/app/blobs/{digest}"
        assert expect(registry.blob("up/app", digest, "HEAD"), 200).header("Content-Length") == str(len(data))

        upstream.after = lambda exchange: setattr(exchange, "body", exchange.body[:-1] + bytes([data[-1] ^ 1]))
        for attempts in range(1, 21):
            with pytest.raises((http.client.HTTPException, OSError)) as failure, urlopen(url, timeout=60) as response:
                response.read()
            assert upstream.count("GET", "/app/blobs/") >= attempts, f"{failure.value!r} without a new download"

        upstream.after = lambda exchange: setattr(exchange, "gate", gate)
        with urlopen(url, timeout=60) as response:
            assert response.read(500_000) == data[:500_000]
            gate.set()
            assert response.read() == data[500_000:]

        # The same blob in another repository is mounted, once the upstream confirms that it is there.
        source.push_blob("other", data)
        assert expect(registry.blob("up/other", digest, headers={"Range": "bytes=5-9"}), 206).body == data[5:10]
        assert upstream.count("GET", "/other/blobs/") == 0
        expect(registry.blob("up/third", digest), 404, code="BLOB_UNKNOWN")

        def redirect(exchange):
            if not exchange.authorization:
                exchange.status, exchange.headers = 401, {"WWW-Authenticate": 'Basic realm="x"'}
            elif "/blobs/" in exchange.path:
                exchange.status, exchange.headers = 307, {"Location": f"{storage.url}{exchange.path}?sig=a%2Fb"}

        upstream.before, upstream.after = redirect, None
        add = ["upstream", "add", "up", upstream.url, "--replace", "--username", "me", "--password-stdin"]
        run(binary("clusterctl"), "--endpoints", node.grpc, *add, stdin="secret\r\n")
        pull(registry, "up/app", artifacts.image(source, "app", "v1")["digest"])
        assert {(one.authorization, one.path.partition("?")[2]) for one in storage.seen} == {(None, "sig=a%2Fb")}


def test_ranges_do_not_wait_and_a_broken_download_resumes(origin):
    source, data, gate = client(origin), random.randbytes(12 << 20), threading.Event()
    digest = source.push_blob("app", data)

    def stall_and_break(exchange):
        if exchange.status == 200:
            exchange.body, exchange.gate = exchange.body[: 2 << 20], gate
        elif len(exchange.body) > 100:
            # More than was announced at first.
            exchange.body += bytes(1 << 20)
            exchange.headers["Content-Length"] = str(len(exchange.body))

    with Cluster(1) as cluster, tap(origin) as upstream:
        node, registry, upstream.after = cluster.nodes[0], cluster.registry(), stall_and_break
        admin(node, "upstream", "add", "up", upstream.url)
        upstream.seen.clear()
        for wanted, part in (("5-9", data[5:10]), ("-100", data[-100:])):
            assert expect(registry.blob("up/app", digest, headers={"Range": f"bytes={wanted}"}), 206).body == part
        gate.set()
        assert expect(registry.blob("up/app", digest, headers={"Range": "bytes=0-"}), 206).body == data
        assert [(one.status, len(one.body)) for one in upstream.seen] == [(200, 2 << 20), (206, 100), (206, 11 << 20)]


def test_a_full_disk_still_serves_and_verifies(origin):
    image = artifacts.image(client(origin), "app", "v1", 600_000)["digest"]
    with Cluster(1, FULL_DISK) as cluster, tap(origin) as upstream:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "upstream", "add", "up", upstream.url)
        assert pull(registry, "up/app", "v1") == image
        url = f"{node.url}/v2/up/app/blobs/{registry.manifest('up/app', 'v1').json()['layers'][0]['digest']}"
        upstream.after = lambda exchange: setattr(exchange, "body", exchange.body[::-1])
        with pytest.raises((http.client.HTTPException, OSError)), urlopen(url, timeout=60) as response:
            response.read()


def test_a_redirect_to_a_registry_that_names_its_own_scope_gets_no_login(origin):
    image = artifacts.image(client(origin), "app", "v1")["digest"]

    def challenge(exchange):
        scope = "repository:app:metadata_read" if exchange.path.endswith("/tags/list") else "repository:app:pull"
        if exchange.path.startswith("/token"):
            exchange.status, exchange.body = 200, json.dumps({"token": unquote(exchange.path)}).encode()
        elif scope not in (exchange.authorization or ""):
            exchange.status = 401
            exchange.headers = {"WWW-Authenticate": f'Bearer realm="{back.url}/token",scope="{scope}"'}

    def redirect(exchange):
        exchange.status, exchange.headers = 307, {"Location": f"{back.url}{exchange.path}"}

    with Cluster(1) as cluster, tap(origin) as front, tap(origin) as back:
        front.before, back.before = redirect, challenge
        add = ["upstream", "add", "up", front.url, "--username", "me", "--password-stdin"]
        run(binary("clusterctl"), "--endpoints", cluster.nodes[0].grpc, *add, stdin="secret")
        probed = back.count("GET", "/token")
        assert pull(cluster.registry(), "up/app", "v1") == image
        assert cluster.registry().tag_names("up/app") == ["v1"]
        assert back.count("GET", "/token") == probed + 2
        assert not any((one.authorization or "").startswith("Basic") for one in back.seen)


def test_the_usual_self_signed_certificate(tmp_path):
    key, certificate = tmp_path / "domain.key", tmp_path / "domain.crt"
    names = ["-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate, *names)
    with distribution(tmp_path) as origin:
        image = artifacts.image(client(origin), "app", "v1")["digest"]
    tls = {"REGISTRY_HTTP_TLS_CERTIFICATE": str(certificate), "REGISTRY_HTTP_TLS_KEY": str(key)}
    with Cluster(1) as cluster, distribution(tmp_path, **tls) as origin:
        admin(cluster.nodes[0], "upstream", "add", "untrusted", origin.replace("http:", "https:"))
        admin(cluster.nodes[0], "upstream", "add", "up", origin.replace("http:", "https:"), "--ca-file", certificate)
        expect(cluster.registry().manifest("untrusted/app", "v1"), 503)
        assert pull(cluster.registry(), "up/app", "v1") == image


def test_logins_on_both_sides(tmp_path):
    ca = pki.issue(tmp_path, "ca")
    helper = tmp_path / "helper"
    helper.write_text(
        f"#!/bin/sh\ncat >{tmp_path}/asked\necho '{json.dumps({'Username': 'ci', 'Secret': PASSWORD})}'\n"
    )
    helper.chmod(0o755)
    tls = pki.tls_settings(pki.issue(tmp_path, "server", ca, ("localhost",)))
    with Cluster(1, tls) as remote, Cluster(1, f'[mirror]\ncredential_helpers = ["cloud={helper}"]\n') as cluster:
        far, node = remote.nodes[0], cluster.nodes[0]
        host = far.host.replace("127.0.0.1", "localhost")
        write_layout(tmp_path / "layout", [tar_of({"a": b"a"})])
        for name in ("team/app", "team/secret"):
            run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{tmp_path}/layout:v1", f"docker://{host}/{name}:v1")
        add_user(far, "ci", "pull")
        admin(far, "auth", "enable")
        add = ["upstream", "add", "up", host, "--default", "--replace"]
        admin(node, *add)
        assert b"UnknownIssuer" in expect(node.registry().manifest("up/team/app", "v1"), 503).body
        admin(node, *add, "--ca-file", ca.file)
        expect(node.registry().manifest("up/team/app", "v1"), 403, code="DENIED")
        assert "no helper" in attempt(node, *add, "--credential-helper", "/bin/sh").stderr
        admin(node, *add, "--ca-file", ca.file, "--credential-helper", "cloud")

        local = node.registry().image("team/secret", "local")
        ann = add_user(node, "ann", "pull", "up/team/*")
        bob = add_user(node, "bob", "pull", "team/*")
        admin(node, "auth", "enable")
        as_docker = caller(bearer(ann, node, "repository:team/app:pull"), node)
        assert pull(as_docker, "team/app", "v1") == layout_digest(tmp_path / "layout")
        assert (tmp_path / "asked").read_text() == host
        expect(caller(bob, node).manifest("up/team/app", "v1"), 403)
        expect(caller(bob, node).manifest("team/app", "v1"), 404)
        # A local name is never filled, and a challenge does not tell which names are local.
        expect(caller(bob, node).manifest("team/secret", "v1"), 404)
        assert pull(caller(bob, node), "team/secret", "local") == local.digest
        assert "repository:team/app:" in expect(node.registry().manifest("team/app", "v1"), 401).header(
            "WWW-Authenticate"
        )


def test_limits_evict_and_a_proxy_is_used(origin):
    digests = [artifacts.image(client(origin), f"app{number}", "v1", 100_000)["digest"] for number in range(3)]
    with Cluster(1) as cluster, tap(origin) as proxy:
        node, registry = cluster.nodes[0], cluster.registry()
        kept = registry.image("up/pushed", "v1")
        added = admin(node, "upstream", "add", "up", origin, "--max-size", "250kB", "--proxy", proxy.url)
        assert "up/pushed" in added["warnings"][0]
        for number in range(3):
            pull(registry, f"up/app{number}", "v1")
            wait_for(lambda: stored(node, f"up/app{number}"), "the image is stored", 30)  # noqa: B023
        assert proxy.seen
        assert all(one.path.startswith(origin) for one in proxy.seen)
        wait_for(lambda: not stored(node, "up/app0"), "the oldest is evicted", 30)
        assert stored(node, "up/app1") == {"v1": digests[1]}
        assert pull(registry, "up/app0", "v1") == digests[0]
        admin(node, "upstream", "add", "up", origin, "--max-idle", "1s", "--replace")
        wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"] == 0, "idle images are evicted", 30)
        admin(node, "upstream", "add", "up", origin, "--replace")
        pull(registry, "up/app2", "v1")
        wait_for(lambda: stored(node, "up/app2"), "the image is stored", 30)
        admin(node, "upstream", "remove", "up")
        expect(registry.manifest("up/app2", "v1"), 404)
        assert pull(registry, "up/pushed", "v1") == kept.digest


def test_docker_and_containerd_use_it_as_their_mirror(origin, tmp_path):
    with Cluster(1) as cluster, isolated_machine(cluster.nodes[0].url) as machine:
        node, host = cluster.nodes[0], origin.removeprefix("http://")
        run("tar", "-C", root_file_system(tmp_path / "root", "salt"), "-cf", tmp_path / "root.tar", ".")
        image = machine.docker("import", tmp_path / "root.tar", f"{host}/library/nginx:alpine")
        machine.docker("push", f"{host}/library/nginx:alpine")
        machine.docker("rmi", f"{host}/library/nginx:alpine")
        admin(node, "upstream", "add", "hub", origin, "--default", "--namespace", "docker.io")
        admin(node, "upstream", "add", "other", origin, "--namespace", "other.test")
        admin(node, "grant", "add", "anonymous", "pull", "hub/*")
        admin(node, "grant", "add", "anonymous", "pull", "other/*")
        add_user(node, "ann", "admin")
        admin(node, "auth", "enable")
        for reference in ("nginx:alpine", f"{node.host}/hub/nginx:alpine"):
            machine.docker("pull", reference)
            assert machine.docker("inspect", "--format", "{{.Id}}", reference) == image

        (tmp_path / "hosts/other.test").mkdir(parents=True)
        (tmp_path / "hosts/other.test/hosts.toml").write_text(
            f'server = "{node.url}"\n[host."{node.url}"]\ncapabilities = ["pull", "resolve"]\n'
        )
        fetch = ["content", "fetch", "--hosts-dir", tmp_path / "hosts", "other.test/library/nginx:alpine"]
        machine.run("ctr", "--address", machine.directory / "containerd.sock", *fetch)
        wait_for(lambda: stored(node, "other/library/nginx") == stored(node, "hub/library/nginx") != {}, "both", 30)


def test_health_warns_while_an_upstream_fails(origin):
    artifacts.image(client(origin), "app", "v1")
    with Cluster(1) as cluster, tap(origin) as upstream:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "upstream", "add", "up", upstream.url, "--ttl", "0")
        for status in (503, 403):
            upstream.after = lambda exchange, status=status: setattr(exchange, "status", status)
            assert registry.manifest("up/app", "v1").status >= 400
            assert "upstream:up" in str(admin(node, "health")["warnings"])
            upstream.after = lambda exchange: None
            assert [registry.manifest("up/app", tag).status for tag in ("v1", "absent")] == [200, 404]
            assert "upstream:up" not in str(admin(node, "health"))


def test_add_tries_the_address_and_a_replacement_keeps_what_it_omits(origin):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        wait_for_level(node, 5)
        wrong = origin.replace("http:", "https:")
        assert attempt(node, "upstream", "add", "up", wrong, "--strict").returncode == 1
        (warning,) = admin(node, "upstream", "add", "up", wrong, "--max-size", "1GiB")["warnings"]
        assert f"{origin.removeprefix('http://')}: the server does not speak TLS" in warning
        assert "write http://" in warning
        expect(cluster.registry().manifest("up/app", "v1"), 503)
        assert "up fails on node 1" in attempt(node, "upstream", "list").stderr
        assert "--replace" in attempt(node, "upstream", "add", "up", origin).stderr
        admin(node, "upstream", "add", "up", origin, "--replace", "--strict")
        assert "1GiB" in attempt(node, "get", "upstream").stdout
        admin(node, "upstream", "add", "up", origin, "--replace", "--unset", "max-size")
        assert "1GiB" not in attempt(node, "get", "upstream").stdout
