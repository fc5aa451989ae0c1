"""A site whose upstream is the main cluster, whose own upstreams are other registries."""

import contextlib
import secrets
from pathlib import Path

import pytest

from harness import artifacts, pki, signatures
from harness.cluster import Cluster, wait_for
from harness.engine import Engine, isolated_machine
from harness.fleet import Fleet
from harness.images import root_file_system
from harness.probes import admin
from harness.registry import expect, next_link
from harness.remotes import client, distribution, tap
from harness.shell import run
from harness.sites import site
from harness.thin_link import far_edge, thin_link


def url_of(one):
    return one.cluster.nodes[0].url


def digest_of(response):
    return expect(response, 200).header("Docker-Content-Digest")


def pull(registry, name, image):
    """Pulls the tag and amd64, and waits until the cache has stored both."""
    assert digest_of(registry.manifest(name, "v1")) == image[0]
    manifest = expect(registry.manifest(name, image[1]), 200).json()
    for blob in (manifest["config"], *manifest["layers"]):
        expect(registry.blob(name, blob["digest"]), 200)
    wait_for(lambda: stored(registry, name, "v1") == image[0], "the image is stored", 30)


def stored(registry, name, reference):
    return registry.manifest(name, reference, headers={"Argosy-Stored": "only"}).header("Docker-Content-Digest")


@pytest.fixture(scope="module")
def origins(tmp_path_factory):
    with distribution(tmp_path_factory.mktemp("hub")) as hub, distribution(tmp_path_factory.mktemp("ghcr")) as ghcr:
        yield hub, ghcr


def test_each_registry_keeps_its_images_through_two_caches(origins, near, far, name):
    images = [client(url).image(f"{name}/api", "v1") for url in origins]
    for tag in ("v2", "v3"):
        client(origins[1]).image(f"{name}/api", tag)
    near.admin("upstream", "add", "hub", origins[0], "--namespace", "docker.io", "--default")
    near.admin("upstream", "add", "ghcr", origins[1], "--namespace", "ghcr.io")
    for host in ("registry-1.docker.io", "ghcr.io", "quay.io"):
        far.admin("upstream", "add", host, url_of(near), "--namespace", host)
    far.admin("upstream", "add", "main", url_of(near))
    for host, image in (("docker.io", images[0]), ("Index.Docker.io", images[0]), ("ghcr.io", images[1])):
        response = expect(far.registry.manifest(f"{name}/api", f"v1?ns={host}"), 200)
        assert (response.body, response.header("OCI-Namespace")) == (image.body, host)
    assert far.registry.manifest(f"registry.hub.docker.com/{name}/api", "v1").body == images[0].body
    assert far.registry.manifest(f"main/{name}/api", "v1").body == images[0].body
    for prefix, status in (("", 404), ("hub/", 403), ("docker.io/", 403)):
        expect(far.registry.manifest(f"quay.io/{prefix}{name}/api", "v1"), status)
    assert not expect(near.registry.manifest(f"hub/{name}/api", "v1?ns=quay.io"), 200).header("OCI-Namespace")

    first = expect(far.registry.tags(f"{name}/api", "n=2&ns=ghcr.io"), 200)
    assert expect(far.registry.request("GET", next_link(first)), 200).json()["tags"] == ["v3"]


def test_a_configured_upstream_does_not_answer_for_another_registry(origins, name):
    image = client(origins[0]).image(f"{name}/api", "v1")
    with Cluster(1, f'[mirror]\nurl = "{origins[0]}"\n') as main, site(1) as far:
        for host in ("docker.io", "quay.io"):
            far.admin("upstream", "add", host, main.nodes[0].url, "--namespace", host)
        assert far.registry.manifest(f"docker.io/{name}/api", "v1").body == image.body
        expect(far.registry.manifest(f"quay.io/{name}/api", "v1"), 403)
        assert main.registry().manifest(f"{name}/api", "v1?ns=quay.io").body == image.body


def test_a_failure_of_the_main_clusters_default_upstream_deletes_no_tag_at_a_site(origins, name):
    image = artifacts.built_index(client(origins[0]), f"{name}/app", "v1")
    with site(1) as main, site(1) as far, tap(origins[0]) as link:
        main.admin("upstream", "add", "hub", link.url, "--default", "--ttl", "0")
        far.admin("upstream", "add", "main", url_of(main), "--ttl", "0")
        pull(far.registry, f"main/{name}/app", image)
        link.fail(403)
        expect(far.registry.manifest(f"main/{name}/app", "v1"), 403)
        main.admin("upstream", "remove", "hub")
        main.admin("upstream", "add", "hub", "http://127.0.0.1:1", "--default")
        assert digest_of(far.registry.manifest(f"main/{name}/app", "v1")) == image[0]


def test_a_refusal_that_hides_an_image_from_a_head_deletes_no_tag_at_a_site(name):
    with site(1) as main, site(1) as far:
        image = artifacts.built_index(main.registry, "app", "v1")
        far.admin("upstream", "add", "main", url_of(main), "--ttl", "0")
        pull(far.registry, "main/app", image)
        main.admin("signature", "set", "app", "--key", signatures.public_key(pki.issue(Path.cwd(), name)), "--require")
        expect(far.registry.manifest("main/app", "v1"), 403)
        assert stored(far.registry, "main/app", "v1") == image[0]


def test_a_cluster_is_never_its_own_upstream():
    with site(1) as alone, tap(url_of(alone)) as balancer:
        for url in (url_of(alone), balancer.url):
            assert "cannot be its own upstream" in alone.refusal("upstream", "add", "loop", url)
        # The address begins to lead to the cluster only after the upstream was added.
        balancer.fail(503)
        alone.admin("upstream", "add", "loop", balancer.url, "--default")
        balancer.before = None
        assert b"the cluster itself" in expect(alone.registry.manifest("loop/app", "v1"), 502).body


def test_a_second_tier_gets_the_whole_image_that_only_the_main_cluster_has(origins, name):
    origin, repository = client(origins[0]), f"{name}/app"
    with site(3) as main, site(1) as far, tap(origins[0]) as link:
        main.admin("upstream", "add", "hub", link.url, "--namespace", "docker.io")
        far.admin("upstream", "add", "hub", url_of(main), "--namespace", "docker.io")
        old = artifacts.built_index(origin, repository, "v1")
        pull(main.registry, f"hub/{repository}", old)
        new = artifacts.built_index(origin, repository, "v1")
        main.admin("upstream", "add", "hub", link.url, "--namespace", "docker.io", "--ttl", "1h", "--replace")
        assert digest_of(far.registry.manifest(f"hub/{repository}", "v1", "HEAD")) == new[0]
        link.fail(502)
        for registry in (far.registry, *(node.registry() for node in main.cluster.nodes)):
            response = registry.manifest(f"hub/{repository}", "v1")
            assert (digest_of(response), response.header("Warning")[:3]) == (old[0], "110")
            expect(registry.manifest(f"hub/{repository}", old[1]), 200)

        # Pull rules apply to the earlier image too.
        key = signatures.public_key(pki.issue(Path.cwd(), "cosign"))
        main.admin("signature", "set", "hub/*", "--key", key, "--require")
        expect(main.registry.manifest(f"hub/{repository}", "v1"), 403, 503)


def test_collection_of_untagged_images_spares_the_earlier_image(origins, name):
    origin, repository = client(origins[0]), f"{name}/app"
    untagged = 'untagged = [{ pattern = "*", min_age_ms = 1000, pulled_within_ms = 0 }]'
    settings = f"[raft]\ntick_ms = 100\n[gc]\ninterval_ms = 200\n{untagged}\n"
    with site(1, settings) as main:
        main.admin("upstream", "add", "up", origins[0], "--ttl", "0")
        old = artifacts.built_index(origin, repository, "v1")
        pull(main.registry, f"up/{repository}", old)
        new = artifacts.built_index(origin, repository, "v1")
        assert digest_of(main.registry.manifest(f"up/{repository}", "v1", "HEAD")) == new[0]
        wait_for(lambda: main.admin("tag", "list", f"up/{repository}")[0]["digest"] == new[0], "the move", 30)
        later = main.registry.image("untagged", None)
        wait_for(lambda: main.registry.manifest("untagged", later.digest, "HEAD").status == 404, "collection", 60)
        assert stored(main.registry, f"up/{repository}", "v1") == old[0]
        assert "last whole image" in str(main.admin("gc", "explain", old[0]))

        pull(main.registry, f"up/{repository}", new)
        wait_for(lambda: not stored(main.registry, f"up/{repository}", old[0]), "collection of the old image", 60)


def test_an_edge_that_is_cut_off_serves_the_cached_image_that_it_has(origins, name):
    origin, repository = client(origins[0]), f"{name}/app"
    with far_edge() as (hub, edge, link), thin_link() as uplink:
        admin(
            hub, "upstream", "add", "up", f"http://{uplink.forward(origins[0].removeprefix('http://'))}", "--ttl", "0"
        )
        old = artifacts.built_index(origin, repository, "v1")
        pull(hub.registry(), f"up/{repository}", old)
        pull(edge.registry(), f"up/{repository}", old)
        new = artifacts.built_index(origin, repository, "v1")
        pull(hub.registry(), f"up/{repository}", new)
        wait_for(lambda: stored(edge.registry(), f"up/{repository}", "v1") == new[0], "the edge sees the move", 30)
        link.down()
        uplink.down()

        def served():
            return edge.registry().manifest(f"up/{repository}", "v1").header("Docker-Content-Digest")

        wait_for(lambda: served() == old[0], "the earlier image", 60, 0.5)


@pytest.mark.full
def test_docker_and_containerd_run_a_moved_tag_at_a_second_tier_without_the_origin(tmp_path, name):
    with contextlib.ExitStack() as stack:
        machine = stack.enter_context(isolated_machine(engine=Engine("sid", containerd_store=True)))
        main, connected = stack.enter_context(site(1)), stack.enter_context(contextlib.ExitStack())
        origin, image = connected.enter_context(distribution(tmp_path)), f"ghcr.io/{name}/app:v1"
        fleet = stack.enter_context(Fleet(tmp_path, address=machine.address))
        node = fleet.init()
        node.start()
        node.wait_ready()
        main.admin("upstream", "add", "ghcr", origin, "--namespace", "ghcr.io", "--ttl", "1s")
        node.admin("upstream", "add", "ghcr", url_of(main), "--namespace", "ghcr.io", "--ttl", "1s")
        node.admin("grant", "add", "anonymous", "pull", "ghcr/*")
        # A client that falls back to the origin stays on this machine.
        with (machine.directory / "hosts").open("a") as hosts:
            hosts.write(f"{machine.address} ghcr.io\n")
        node.admin("mirror-config", "docker", "--to", machine.directory / "etc")
        node.admin("mirror-config", "containerd")

        def publish():
            salt = secrets.token_hex(8)
            run("tar", "-C", root_file_system(tmp_path / salt, salt), "-cf", "root.tar", ".")
            return salt, artifacts.built_index(
                client(origin), f"{name}/app", "v1", (tmp_path / "root.tar").read_bytes()
            )

        salt, old = publish()
        machine.docker("pull", image)
        machine.docker("rmi", image)
        wait_for(lambda: stored(main.registry, f"ghcr/{name}/app", "v1") == old[0], "the image is stored", 30)
        _, new = publish()
        crane = ["crane", "digest", "--insecure", f"{node.host}/ghcr/{name}/app:v1"]
        wait_for(lambda: run(*crane) == new[0], "crane sees the move", 30, 0.5)
        connected.close()

        assert salt in machine.docker("run", "--rm", "--network=none", image, "/bin/cat", "/salt")
        ctr = [machine.engine.program("ctr"), "--address", machine.directory / "containerd.sock"]
        hosts = ["--hosts-dir", tmp_path / "mirror-config", "--skip-metadata"]
        machine.run(*ctr, "images", "pull", *hosts, image)
        assert salt in machine.run(*ctr, "run", "--rm", image, name, "/bin/cat", "/salt")
