"""Repairing a broken image by pushing it again, the causes of slow requests, and labels that must stay in a region."""

import random
import socket
import time

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.images import tar_of
from harness.logins import PASSWORD, add_user, bearer, caller
from harness.probes import admin, attempt, wait_for_level
from harness.registry import OCI_CONFIG, OCI_INDEX, expect, sha256
from harness.shell import run

QUICK = "[retention]\npull_interval_ms = 100\n"


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_push_does_not_find_a_broken_image_and_so_repairs_it(nodes):
    with Cluster(nodes) as cluster:
        node, registry, layer = cluster.nodes[0], cluster.registry(), random.randbytes(1 << 20)
        image = registry.image("app", "v1", [layer])
        index = registry.push_manifest("app", "all", registry.index(image), OCI_INDEX)

        def copies():
            name = f"data/blobs/sha256/*/{sha256(layer)[7:]}"
            return [path for one in cluster.nodes for path in one.directory.glob(name)]

        def health():
            return attempt(node, "health").stdout

        wait_for(lambda: len(copies()) == nodes and "missing" not in health(), "all copies", 30)
        for path in copies():
            path.chmod(0o600)
            path.write_bytes(bytes(len(layer)))
        admin(node, "scrub", "start")
        wait_for(lambda: len(copies()) == 1 and "first delete it" in health(), "the advice for no tokens", 60)
        [holder] = [one for one in cluster.nodes if copies()[0].is_relative_to(one.directory)]
        assert attempt(holder, "tag", "list", "app").stdout.count("refused") == 2
        login = add_user(node, "root", "admin")
        admin(node, "auth", "enable")
        assert "first delete it" not in health()
        assert "push the same image again" in health()

        def client(actions):
            return caller(bearer(login, node, f"repository:app:{actions}"), *cluster.nodes)

        for reference in ("v1", image.digest, "all", index):
            for actions, status in [("pull", 200), ("pull,push", 404), ("pull,push,delete", 200)]:
                expect(client(actions).manifest("app", reference, "HEAD"), status)
        helm, oras = ({"User-Agent": name} for name in ("Helm/4.2.0", "oras/1.3.0"))
        expect(client("pull").request("HEAD", f"/v2/app/manifests/{image.digest}", helm), 404)
        admin(node, "grant", "add", "anonymous", "pull", "app")
        for headers, status in [({}, 200), (oras, 401)]:
            expect(registry.request("HEAD", "/v2/app/manifests/v1", headers), status)
        pusher = client("pull,push")
        refused = expect(pusher.put_manifest("app", "v2", image.body), 400, code="MANIFEST_BLOB_UNKNOWN")
        assert sha256(layer) in refused.json()["errors"][0]["message"]
        expect(pusher.blob("app", sha256(layer), "HEAD"), 404)
        pusher.push_blob("app", layer)
        pusher.push_manifest("app", "v1", image.body)
        expect(pusher.manifest("app", "all", "HEAD"), 200)
        expect(registry.request("HEAD", "/v2/app/manifests/v1", oras), 200)
        wait_for(lambda: "is healthy" in health(), "health", 60)


@pytest.mark.full
def test_real_clients_repair_a_lost_layer_also_in_a_public_repository(tmp_path):
    with Cluster(1) as cluster:
        node, home = cluster.nodes[0], {"cwd": tmp_path, "HOME": str(tmp_path), "DOCKER_CONFIG": str(tmp_path)}
        artifacts.built_index(node.registry(), "source", "v1", tar_of({"data": random.randbytes(1 << 20)}))
        run("crane", "pull", "--format", "oci", f"{node.host}/source:v1", "layout", **home)
        digest = run("crane", "digest", f"{node.host}/source:v1", **home).strip()
        run("helm", "create", "shop", **home)
        (tmp_path / "shop/data").write_bytes(random.randbytes(1 << 20))
        run("helm", "package", "shop", **home)
        add_user(node, "root", "admin")
        admin(node, "grant", "add", "anonymous", "pull", "*")
        admin(node, "auth", "enable")
        login, image = ["--username", "root", "--password", PASSWORD], f"{node.host}/source:v1"
        run("crane", "auth", "login", *login, node.host, **home)
        pushes = [
            ["crane", "push", "layout", image],
            ["oras", "cp", "--to-plain-http", "--from-oci-layout", f"layout@{digest}", image],
            ["helm", "push", "--plain-http", *login, "shop-0.1.0.tgz", f"oci://{node.host}/charts"],
        ]
        for push in pushes:
            run(*push, **home)
            layers = [path for path in node.directory.glob("data/blobs/sha256/*/*") if path.stat().st_size > 1 << 20]
            max(layers, key=lambda path: path.stat().st_mtime).unlink()
            admin(node, "scrub", "start")
            wait_for(lambda: attempt(node, "health").returncode == 1, "the loss", 30)
            run(*push, **home)
            wait_for(lambda: attempt(node, "health").returncode == 0, f"the repair by {push[0]}", 10)
        assert admin(node, "explain", "charts/shop:0.1.0")["pullers"] == []


def test_a_slow_request_says_that_it_waited_for_the_client():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        head = f"POST /v2/app/blobs/uploads/?digest={sha256(b'ab')} HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n"
        with socket.create_connection(tuple(node.host.split(":"))) as connection:
            connection.sendall(head.encode() + b"a")
            time.sleep(1.5)
            connection.sendall(b"b")
            assert b" 201 " in connection.recv(100)
        wait_for(lambda: admin(node, "requests", "--kind", "slow")["requests"], "the request", 10)
        [slow] = admin(node, "requests", "--kind", "slow")["requests"]
        assert slow["reason"].startswith("waited ")
        assert "s for the client" in slow["reason"]


def test_no_label_of_a_confined_repository_enters_the_log(tmp_path):
    with Cluster(1, settings=QUICK) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        node.environment["ARGOSY__NODE__REGION"] = "eu"
        node.restart()
        (tmp_path / "rules.toml").write_text('[[rule]]\nrepositories = "eu/*"\nregions = ["eu"]\n')
        admin(node, "placement", "set", tmp_path / "rules.toml")
        commits = {"eu/app": "e" * 40, "open/app": "a" * 40}
        for name, commit in commits.items():
            config = {"os": "linux", "config": {"Labels": {"org.opencontainers.image.revision": commit}}}
            artifacts.push(registry, name, "v1", (OCI_CONFIG, config), [])

        def is_logged(name):
            logs = node.directory.glob("data/raft/**/*.log")
            return any(commits[name].encode() in path.read_bytes() for path in logs)

        wait_for(lambda: is_logged("open/app"), "the index", 30)
        assert not is_logged("eu/app")
        assert "confined to regions" in attempt(node, "find", commits["eu/app"]).stderr


def test_a_restart_loses_no_pull():
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        registry.image("app", "v1", [b"layer"])

        def pulls():
            return sum(day["value"] for day in admin(node, "repo", "activity", "app")["pulls"])

        expect(registry.manifest("app", "v1"), 200)
        wait_for(lambda: pulls() == 1, "the first pull, which is written at once", 10)
        for _ in range(5):
            expect(registry.manifest("app", "v1"), 200)
        node.restart()
        assert pulls() == 6


def test_the_pull_that_fills_a_cache_is_counted():
    with Cluster(1) as origin, Cluster(1, QUICK) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        image = origin.registry().image("app", "v1")
        wait_for_level(node, 8)
        admin(node, "upstream", "add", "up", origin.nodes[0].url)
        expect(registry.manifest("up/app", "v1"), 200)
        for blob in (image.config, *image.layers):
            expect(registry.blob("up/app", sha256(blob)), 200)
        wait_for(lambda: attempt(node, "tag", "list", "up/app").returncode == 0, "the cached image", 30)
        wait_for(
            lambda: sum(day["value"] for day in admin(node, "repo", "activity", "up/app")["pulls"]) == 1, "a pull", 20
        )
