"""Set-ups of Docker's registry, run with Argosy's program or image in its place."""

import contextlib
import json
import os
import shutil

from harness import artifacts
from harness.cluster import binary, wait_for
from harness.daemons import daemon
from harness.logins import AuthorizedClient, basic
from harness.ports import free_ports
from harness.receiver import receiver
from harness.registry import Registry, expect, next_link, sha256
from harness.remotes import client, distribution
from harness.shell import run

HTPASSWD = {
    "REGISTRY_AUTH": "htpasswd",
    "REGISTRY_AUTH_HTPASSWD_REALM": "Docker Registry",
    "REGISTRY_AUTH_HTPASSWD_PATH": "/auth/htpasswd",
    "REGISTRY_STORAGE_DELETE_ENABLED": "true",
}


def image():
    return os.environ["ARGOSY_IMAGE"] + "-registry"


def serving(url):
    wait_for(lambda: client(url).request("GET", "/readyz").status == 200, "the registry is ready", 60)
    return url


@contextlib.contextmanager
def container(*volumes, reaches_host=False, **variables):
    """Yields the container and its URL."""
    port, grpc = free_ports(2)
    flags = ["-p", f"127.0.0.1:{port}:5000"]
    if reaches_host:
        flags = ["--network", "host"]
        variables |= {"REGISTRY_HTTP_ADDR": f"127.0.0.1:{port}", "ARGOSY__GRPC__LISTEN": f"127.0.0.1:{grpc}"}
    flags += [f"--volume={volume}" for volume in volumes] + [f"--env={name}={text}" for name, text in variables.items()]
    name = run("docker", "run", "--detach", *flags, image())
    try:
        yield name, serving(f"http://127.0.0.1:{port}")
    except BaseException:
        print(run("docker", "logs", name, check=False).stderr[-3000:])
        raise
    finally:
        run("docker", "rm", "--force", "--volumes", name)


def users(directory):
    (directory / "auth").mkdir()
    entry = run("docker", "run", "--rm", "--entrypoint", "htpasswd", image(), "-Bbn", "admin", "S3cur3P@ssw0rd")
    (directory / "auth/htpasswd").write_text(entry)
    run("htpasswd", "-vb", directory / "auth/htpasswd", "admin", "S3cur3P@ssw0rd")
    return f"{directory}/auth:/auth:ro"


def logged_in(url):
    return Registry(AuthorizedClient([url], basic("admin", "S3cur3P@ssw0rd")))


def files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_minimal_set_up():
    with container() as (name, url):
        registry = client(url)
        assert expect(registry.request("GET", "/v2/"), 200).body == b"{}"
        pushed = registry.image("web/nginx", "alpine")
        expect(registry.manifest("web/nginx", pushed.digest, "DELETE"), 405)
        assert registry.request("POST", "/v2/a/blobs/uploads/").header("Location").startswith(url)
        assert "web/nginx" in run("docker", "exec", name, "clusterctl", "repo", "list")
        wait_for(lambda: "listening on [::]:5000" in run("docker", "logs", name, check=False).stderr, "the line", 10)
        for flag in ("--delete-untagged=true", "--dry-run=false"):
            command = ["/entrypoint.sh", "registry", "garbage-collect", flag, "/etc/docker/registry/config.yml"]
            assert run("docker", "exec", name, *command)


def test_the_production_set_up_on_existing_data(origin, tmp_path):
    old = client(origin)
    index, untagged = artifacts.index(old, "web/nginx", "alpine"), old.image("backend/api")
    deleted, broken = old.image("web/nginx", "deleted"), old.image("web", "broken")
    expect(old.manifest("web/nginx", deleted.digest, "DELETE"), 202)
    shutil.rmtree(next((tmp_path / "storage").glob(f"**/blobs/sha256/*/{sha256(broken.layers[0])[7:]}")))
    before = files(tmp_path / "storage/docker")
    volumes = [users(tmp_path), f"{tmp_path}/storage:/var/lib/registry"]
    with container(*volumes, **HTPASSWD, REGISTRY_STORAGE_FILESYSTEM_ROOTDIRECTORY="/var/lib/registry") as (name, url):
        assert expect(client(url).request("GET", "/v2/_catalog"), 401).header("WWW-Authenticate").startswith("Basic")
        registry = logged_in(url)
        assert registry.tag_names("web/nginx") == ["alpine"]
        registry.holds("backend/api", sha256(untagged.layers[0]), untagged.layers[0])
        expect(registry.manifest("backend/api", untagged.digest), 200)
        expect(registry.manifest("web/nginx", deleted.digest), 404)
        assert "broken" in run("docker", "logs", name, check=False).stderr
        expect(registry.manifest("web/nginx", index["digest"], "DELETE"), 202)
        for flags in (["--dry-run"], []):
            assert run(
                "docker", "exec", name, "bin/registry", "garbage-collect", *flags, "/etc/docker/registry/config.yml"
            )
    with container(*volumes, **HTPASSWD) as (_, url):
        expect(logged_in(url).manifest("web/nginx", "alpine"), 404)
        expect(logged_in(url).manifest("backend/api", untagged.digest), 200)
    assert files(tmp_path / "storage/docker") == before


def test_the_minio_set_up_on_existing_data(store, tmp_path):
    with distribution(tmp_path, **store.variables()) as origin:
        old = client(origin).image("web/nginx", "old")
    before = store.names()
    with container(users(tmp_path), reaches_host=True, **HTPASSWD, **store.variables()) as (_, url):
        registry = logged_in(url)
        registry.image("web/nginx", "new")
        assert registry.tag_names("web/nginx") == ["new", "old"]
    # The container is gone with its volume, as after `down -v`.
    with container(f"{tmp_path}/auth:/auth:ro", reaches_host=True, **HTPASSWD, **store.variables()) as (_, url):
        registry = logged_in(url)
        assert registry.tag_names("web/nginx") == ["new", "old"]
        registry.holds("web/nginx", sha256(old.layers[0]), old.layers[0])
    assert store.names("docker/") == before
    assert len(store.names("argosy/blobs/sha256/")) == 4


def test_the_mirror_set_up(tmp_path):
    users(tmp_path)
    with distribution(tmp_path, **HTPASSWD | {"REGISTRY_AUTH_HTPASSWD_PATH": f"{tmp_path}/auth/htpasswd"}) as hub:
        nginx = logged_in(hub).image("library/nginx", "alpine")
        (tmp_path / "config.yml").write_text(
            f"version: 0.1\nproxy:\n  remoteurl: {hub}\n  username: admin\n  password: S3cur3P@ssw0rd\n"
            "storage:\n  filesystem:\n    rootdirectory: /var/lib/registry\n  delete:\n    enabled: true\n"
            "http:\n  addr: :5000\n"
        )
        with container(f"{tmp_path}/config.yml:/etc/docker/registry/config.yml", reaches_host=True) as (_, url):
            assert expect(client(url).manifest("library/nginx", "alpine"), 200).body == nginx.body
            client(url).holds("library/nginx", sha256(nginx.layers[0]), nginx.layers[0])
            expect(client(url).request("POST", "/v2/library/nginx/blobs/uploads/"), 405)


def test_a_prefix_and_notifications_also_after_conversion(tmp_path):
    (port, grpc), config, converted = free_ports(2), tmp_path / "config.yml", tmp_path / "config.toml"
    with receiver() as endpoint:
        config.write_text(
            f"version: 0.1\nhttp:\n  addr: 127.0.0.1:{port}\n  prefix: /my/registry/\n"
            f"storage:\n  filesystem:\n    rootdirectory: {tmp_path}\n"
            f"notifications:\n  endpoints:\n    - name: ci\n      url: {endpoint.url}\n      timeout: 1s\n"
            "      headers:\n        Authorization: [Bearer abc]\n"
            "      ignoredmediatypes: [application/octet-stream]\n"
        )
        converted.write_text(run(binary(), "config", "convert", config, "--grpc", f"127.0.0.1:{grpc}"))
        for tag, source in (("v1", [config, "--grpc", f"127.0.0.1:{grpc}"]), ("v2", ["--config", converted])):
            with daemon(tmp_path / "log", ("127.0.0.1", port), binary(), "serve", *source):
                registry = client(serving(f"http://127.0.0.1:{port}"))
                started = expect(registry.request("POST", "/my/registry/v2/app/blobs/uploads/"), 202)
                assert started.header("Location").startswith(f"http://127.0.0.1:{port}/my/registry/v2/app/")
                pushed = registry.image("app", push=False)
                expect(
                    registry.put_manifest(
                        "app", tag, pushed.body, headers={"X-Forwarded-Host": "registry.example.com"}
                    ),
                    201,
                )
                wait_for(lambda: any(tag.encode() + b'"' in post.body for post in endpoint.accepted()), "an event", 30)  # noqa: B023
                page = registry.request("GET", "/my/registry/v2/app/tags/list?n=1")
        assert next_link(page).startswith("/my/registry/v2/app/tags/list")
        (first, *_) = endpoint.accepted()
        (event,) = json.loads(first.body)["events"]
        assert (event["action"], event["request"]["host"]) == ("push", "registry.example.com")
        assert {name.lower(): text for name, text in first.headers.items()}["authorization"] == "Bearer abc"
    refused = run(binary(), "serve", check=False, cwd=tmp_path, REGISTRY_AUTH="htpasswd")
    assert refused.returncode == 2
    assert "REGISTRY_AUTH_HTPASSWD_PATH" in refused.stderr
