"""Every kind of content through every way to copy it. Both ends are read as a client would, and compared."""

import contextlib
import json
import os
import random
import shutil

import pytest

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.governance import refused
from harness.http_raw import Broken
from harness.images import root_file_system, spoil
from harness.probes import admin, attempt
from harness.registry import OCI_EMPTY, OCI_INDEX, OCI_LAYER, OCI_MANIFEST, descriptor, encode, expect, sha256
from harness.remotes import client, distribution
from harness.repeatable import STABLE_LEADER
from harness.shell import run

NAME = "team/app"
DOCKER = "application/vnd.docker.distribution.manifest"
SBOM = "application/spdx+json"


def fallback_tag(digest):
    return digest.replace(":", "-")


def put(registry, tag, media_type, **fields):
    """Without `mediaType` unless `fields` have it, as Helm writes its manifests."""
    body = encode({"schemaVersion": 2, **fields})
    registry.push_manifest(NAME, tag, body, media_type)
    return descriptor(media_type, body)


def blob(registry, media_type):
    data = encode({"salt": random.randbytes(100).hex()})
    registry.push_blob(NAME, data)
    return descriptor(media_type, data)


def attach(registry, subject):
    subject = {key: subject[key] for key in ("mediaType", "digest", "size")}
    referrer = artifacts.push(
        registry, NAME, None, (OCI_EMPTY, {}), [(SBOM, random.randbytes(99))], artifactType=SBOM, subject=subject
    )
    if registry.referrers(NAME, subject["digest"]).status == 404:
        put(registry, fallback_tag(subject["digest"]), OCI_INDEX, mediaType=OCI_INDEX, manifests=[referrer])
    return referrer


def fill(registry):
    """Returns the tags, one for each kind of content."""
    helm = "application/vnd.cncf.helm"
    config, layer = blob(registry, f"{helm}.config.v1+json"), blob(registry, f"{helm}.chart.content.v1.tar+gzip")
    put(registry, "helm", OCI_MANIFEST, config=config, layers=[layer])

    config = blob(registry, "application/vnd.docker.container.image.v1+json")
    layer = blob(registry, "application/vnd.docker.image.rootfs.diff.tar.gzip")
    image = put(registry, None, f"{DOCKER}.v2+json", mediaType=f"{DOCKER}.v2+json", config=config, layers=[layer])
    platforms = [{**image, "platform": {"os": "linux", "architecture": "amd64"}}]
    put(registry, "docker", f"{DOCKER}.list.v2+json", mediaType=f"{DOCKER}.list.v2+json", manifests=platforms)

    platform = artifacts.image(registry, NAME, None)
    inner = put(registry, None, OCI_INDEX, mediaType=OCI_INDEX, manifests=[platform])
    put(registry, "nested", OCI_INDEX, manifests=[inner])
    attach(registry, attach(registry, platform))

    cache = [blob(registry, OCI_LAYER), blob(registry, "application/vnd.buildkit.cacheconfig.v0")]
    put(registry, "buildcache", OCI_INDEX, mediaType=OCI_INDEX, manifests=cache)

    signed = artifacts.image(registry, NAME, "signed")
    attach(registry, signed)
    for suffix in ("sig", "att", "sbom"):
        artifacts.image(registry, NAME, f"{fallback_tag(signed['digest'])}.{suffix}")

    pinned = artifacts.index(registry, NAME, None)["digest"]
    registry.push_manifest(NAME, fallback_tag(pinned), registry.manifest(NAME, pinned).body, OCI_INDEX)
    return ["helm", "docker", "nested", "buildcache", "signed", fallback_tag(pinned)]


def referrers(registry, name, digest):
    listed = registry.referrers(name, digest)
    if listed.status == 404:
        listed = registry.manifest(name, fallback_tag(digest))
    return [] if listed.status == 404 or sha256(listed.body) == digest else listed.json()["manifests"]


def closure(registry, name, reference):
    response = expect(registry.manifest(name, reference), 200)
    manifest, digest = response.json(), sha256(response.body)
    found = {reference: (digest, response.header("Content-Type"))}
    named = [*manifest.get("manifests", []), *manifest.get("layers", []), *filter(None, [manifest.get("config")])]
    for one in [*named, *referrers(registry, name, digest)]:
        if one["mediaType"] in (OCI_INDEX, OCI_MANIFEST) or one["mediaType"].startswith(DOCKER):
            found |= closure(registry, name, one["digest"])
        else:
            found[one["digest"]] = sha256(expect(registry.blob(name, one["digest"]), 200).body)
    for tag in (f"{fallback_tag(digest)}.{suffix}" for suffix in ("sig", "att", "sbom")):
        if registry.manifest(name, tag).status == 200:
            found |= closure(registry, name, tag)
    return found


class Source:
    def __init__(self, registry):
        self.tags = fill(registry)
        self.contents = self.read(registry, NAME)
        assert [len(one) for one in self.contents.values()] == [3, 4, 10, 3, 12, 7]

    def read(self, registry, name):
        return {tag: closure(registry, name, tag) for tag in self.tags}

    def check(self, registry, name=NAME):
        assert self.read(registry, name) == self.contents


@contextlib.contextmanager
def one_node(**environment):
    with Cluster(1, start=False) as cluster:
        cluster.nodes[0].environment = {**STABLE_LEADER, **environment}
        cluster.start()
        yield cluster.nodes[0]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    directory = tmp_path_factory.mktemp("old")
    with distribution(directory) as url:
        source = Source(client(url))
        source.url, source.storage = url, directory / "storage"
        yield source


@pytest.fixture(scope="module")
def ours():
    with one_node() as node:
        source = Source(node.registry())
        source.node = node
        yield source


def test_the_first_start(old):
    with one_node(ARGOSY__STORAGE__IMPORT_FROM=str(old.storage)) as node:
        old.check(node.registry())
        assert admin(node, "health")["healthy"]


def test_an_import(old, ours):
    admin(ours.node, "import", old.storage, "--map", "team=imported")
    old.check(ours.node.registry(), "imported/app")


@pytest.mark.parametrize("selection", ["all", "tags"])
def test_a_pull_rule(old, ours, selection):
    tags = ["--tags", ",".join(old.tags)] if selection == "tags" else []
    admin(ours.node, "sync", "add", selection, "--from", old.url, "--repos", "*", "--prefix", selection, *tags)
    assert "the destination lacks the tag helm" in attempt(ours.node, "sync", "verify", selection).stdout
    assert admin(ours.node, "sync", "run", selection)["warnings"] == []
    old.check(ours.node.registry(), f"{selection}/{NAME}")
    assert admin(ours.node, "sync", "verify", selection)["equal_tags"] == (6 if tags else 9)


def test_a_push_rule(ours, origin, tmp_path):
    node, far = ours.node, client(origin)
    admin(node, "sync", "add", "out", "--to", origin, "--repos", NAME, "--no-events")
    admin(node, "sync", "run", "out")
    ours.check(far)
    admin(node, "sync", "verify", "out")

    layer = far.manifest(NAME, "helm").json()["layers"][0]["digest"]
    expect(far.blob(NAME, layer, "DELETE"), 202)
    shutil.rmtree(next(tmp_path.glob(f"storage/**/tags/{fallback_tag(ours.contents['signed']['signed'][0])}")))
    differences = json.loads(attempt(node, "--output", "json", "sync", "verify", "out").stdout)["differences"]
    assert sorted(one.split(" sha256")[0] for one in differences) == [
        f"{NAME}:helm: the destination lacks the blob",
        f"{NAME}:signed: the destination lacks the manifest or referrer",
    ]
    admin(node, "sync", "run", "out")
    ours.check(far)


def test_the_cache(tmp_path, ours):
    with distribution(tmp_path) as url:
        source = Source(client(url))
        admin(ours.node, "upstream", "add", "up", url)
        source.check(ours.node.registry(), f"up/{NAME}")
        wait_for(lambda: admin(ours.node, "upstream", "list")[0]["cached_manifests"] == 17, "all is stored", 30)
    for tag, contents in source.contents.items():
        for reference, value in contents.items():
            read = ours.node.registry().manifest if isinstance(value, tuple) else ours.node.registry().blob
            assert read(f"up/{NAME}", reference).status == 200, tag


def test_a_snapshot(ours, tmp_path):
    key, file = tmp_path / "key", tmp_path / "snapshot.tar"
    run(binary("clusterctl"), "snapshot", "keygen", "--out", key)
    admin(ours.node, "snapshot", "export", "--key", key, "--to", file, "--repos", NAME, "--tags", ",".join(ours.tags))
    with one_node() as far:
        admin(far, "snapshot", "trust", "add", "hq", f"{key}.pub")
        admin(far, "snapshot", "import", file)
        ours.check(far.registry())


def test_a_release(ours, tmp_path):
    tags = [{"source": f"{NAME}:{tag}", "target": f"released/app:{tag}"} for tag in ours.tags]
    (tmp_path / "release.json").write_text(json.dumps({"name": "r", "tag": tags}))
    admin(ours.node, "release", "apply", tmp_path / "release.json")
    ours.check(ours.node.registry(), "released/app")


def test_what_is_skipped_stays_in_health_until_it_is_dealt_with(origin, tmp_path):
    old, storage = client(origin), tmp_path / "storage"
    images = {tag: old.image("app", tag) for tag in ("1.10", "1.11", "1.9", "broken")}
    old.image("misnamed", "v1")
    repositories = storage / "docker/registry/v2/repositories"
    (repositories / "misnamed").rename(repositories / "Mis#named")
    shutil.rmtree(next(storage.glob(f"**/blobs/sha256/*/{sha256(images['broken'].layers[0])[7:]}")))
    for day, tag in enumerate(("1.9", "1.10", "1.11"), 1):
        os.utime(repositories / f"app/_manifests/tags/{tag}/current/link", (0, day * 86_400))

    def skipped():
        return {one["source"]: {image["name"] for image in one["images"]} for one in admin(node, "skipped", "list")}

    with one_node(ARGOSY__STORAGE__IMPORT_FROM=str(storage)) as node:
        assert {"app:broken", "Mis#named:v1"} <= skipped()[str(storage)]
        assert f"{storage} skipped 3 images" in attempt(node, "health").stdout
        admin(node, "skipped", "dismiss", storage)
        assert "skipped app:broken" in refused(node, "import", storage, "--repos", "app", "--map", "app=copy")
        admin(node, "sync", "add", "in", "--from", origin, "--repos", "app", "--prefix", "synced")
        assert "incomplete" in refused(node, "sync", "run", "in")
        assert skipped() == {f"archive:{storage}#app": {"copy:broken"}, "sync:in": {"app:broken"}}
        supplied = node.registry().image("copy", "broken")
        expect(node.registry().manifest("copy", supplied.digest, "DELETE"), 202)
        assert skipped().keys() == {"sync:in"}
        assert attempt(node, "health").returncode == 1
        old.image("app", "broken")
        admin(node, "sync", "run", "in")
        assert admin(node, "health")["healthy"]

        admin(node, "retention", "add", "*", "--keep-last", "2")
        admin(node, "retention", "run", "*")
        left = [node.registry().tag_names(name) for name in ("app", "copy", "synced/app")]
        assert left == [["1.10", "1.11"], ["1.10", "1.11"], list(images)]


def test_a_damaged_blob_is_repaired_by_an_import_a_snapshot_or_a_sync(origin, tmp_path):
    layers, key, file = [random.randbytes(300_000) for _ in range(3)], tmp_path / "key", tmp_path / "snapshot.tar"
    for number, layer in enumerate(layers):
        artifacts.push(client(origin), f"app{number}", "v1", (OCI_EMPTY, {}), [(OCI_LAYER, layer)])
    run(binary("clusterctl"), "snapshot", "keygen", "--out", key)
    ways = [["import", tmp_path / "storage", "--repos", "app0"], ["sync", "run", "in"], ["snapshot", "import", file]]
    with one_node() as node:
        admin(node, "import", tmp_path / "storage")
        admin(node, "sync", "add", "in", "--from", origin, "--repos", "app1")
        admin(node, "snapshot", "trust", "add", "hq", f"{key}.pub")
        admin(node, "snapshot", "export", "--key", key, "--to", file, "--repos", "app2")
        admin(node, *ways[2])
        node.stop()
        for layer in layers:
            spoil(node.directory / "data/blobs/sha256", layer)
        node.start()
        node.wait_ready()
        for number, (layer, way) in enumerate(zip(layers, ways, strict=True)):
            with pytest.raises(Broken):
                node.registry().blob(f"app{number}", sha256(layer))
            wait_for(lambda: f"app{number}:v1" in attempt(node, "health").stdout, "the damage is known", 30)  # noqa: B023
            admin(node, *way)
            node.registry().holds(f"app{number}", sha256(layer), layer)


@pytest.mark.full
def test_real_clients_get_everything_back(origin, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old, offline = origin.removeprefix("http://"), {"COSIGN_PASSWORD": "", "HOME": str(tmp_path)}
    run("helm", "create", "shop", **offline)
    run("helm", "package", "shop", **offline)
    run("helm", "push", "--plain-http", "shop-0.1.0.tgz", f"oci://{old}/charts", **offline)
    run("tar", "-C", root_file_system(tmp_path / "root", "salt"), "-cf", "root.tar", ".")
    run("docker", "import", "root.tar", f"{old}/{NAME}:v1")
    run("docker", "push", f"{old}/{NAME}:v1")
    run("docker", "rmi", f"{old}/{NAME}:v1")
    digest = sha256(client(origin).manifest(NAME, "v1").body)
    run("cosign", "generate-key-pair", **offline)
    formats = ("--new-bundle-format=false", "--new-bundle-format=true")
    for form in formats:
        flags = ("--key", "cosign.key", "--tlog-upload=false", "--use-signing-config=false", "--yes", form)
        run("cosign", "sign", *flags, f"{old}/{NAME}@{digest}", **offline)
    (tmp_path / "sbom.json").write_text("{}")
    run("oras", "attach", "--plain-http", "--artifact-type", SBOM, f"{old}/{NAME}:v1", "sbom.json")
    run("oras", "push", "--plain-http", f"{old}/files:v1", "sbom.json")
    run("cosign", "save", "--dir", "saved", f"{old}/{NAME}:v1", **offline)

    def verify(reference, form):
        claims = run("cosign", "verify", "--key", "cosign.pub", "--insecure-ignore-tlog", form, reference, **offline)
        assert json.loads(claims)[0]["critical"]["image"]["docker-manifest-digest"] == digest

    with one_node(ARGOSY__STORAGE__IMPORT_FROM=str(tmp_path / "storage")) as swapped, Cluster() as cluster:
        admin(cluster.nodes[0], "sync", "add", "old", "--from", origin, "--repos", "*")
        admin(cluster.nodes[1], "sync", "run", "old")
        admin(cluster.nodes[2], "sync", "verify", "old")
        for node in (swapped, cluster.nodes[2]):
            (back := tmp_path / f"back-{node.id}").mkdir()
            run("helm", "pull", "--plain-http", f"oci://{node.host}/charts/shop", "-d", back, **offline)
            run("oras", "pull", "--plain-http", f"{node.host}/files:v1", "-o", back)
            for file in ("shop-0.1.0.tgz", "sbom.json"):
                assert (back / file).read_bytes() == (tmp_path / file).read_bytes()
            image = f"{node.host}/{NAME}:v1"
            assert SBOM in run("oras", "discover", "--plain-http", image)
            for form in formats:
                verify(image, form)
            assert run("docker", "run", "--rm", "--network=none", image, "/bin/cat", "/salt") == "salt"
            run("docker", "rmi", image)
            assert admin(node, "health")["healthy"]
        admin(swapped, "import", "saved", "--repository", "loaded")
        verify(f"{swapped.host}/loaded@{digest}", formats[0])


def test_a_release_from_the_cache_brings_what_no_pull_has_fetched(origin, tmp_path):
    far = client(origin)
    image = far.image("app", "v1", [os.urandom(600_000)])
    tag, layer = image.digest.replace(":", "-") + ".sig", image.layers[0]
    far.image("app", tag)
    with one_node() as node:
        admin(node, "upstream", "add", "up", origin)
        expect(node.registry().manifest("up/app", "v1"), 200)
        wait_for(lambda: admin(node, "status")["tags"] == 1, "the image is cached", 30)
        (tmp_path / "r.json").write_text(json.dumps({"name": "r", "tag": [{"source": "up/app:v1", "target": "b:v1"}]}))
        admin(node, "release", "apply", tmp_path / "r.json")
        assert node.registry().tag_names("b") == [tag, "v1"]

        # And the cache replaces a damaged copy.
        next(node.directory.glob(f"data/blobs/sha256/*/{sha256(layer)[7:]}")).write_bytes(layer[::-1])
        admin(node, "scrub", "start")
        wait_for(lambda: "b:v1" in attempt(node, "health").stdout, "the damage is known", 30)
        assert expect(node.registry().blob("up/app", sha256(layer)), 200).body == layer
        wait_for(lambda: admin(node, "health"), "the repair", 30)


def test_an_import_names_linked_repositories_and_broken_tags(origin, tmp_path):
    old, storage = client(origin), tmp_path / "storage"
    old.image("linked", "v1")
    old.image("app", "empty")
    platform = json.loads(old.manifest("app", artifacts.index(old, "app", "multi")["digest"]).body)["manifests"][0]
    config = json.loads(old.manifest("app", platform["digest"]).body)["config"]["digest"]
    shutil.rmtree(next(storage.glob(f"**/blobs/sha256/*/{config[7:]}")))
    repositories = storage / "docker/registry/v2/repositories"
    (repositories / "linked").symlink_to((repositories / "linked").rename(tmp_path / "elsewhere"))
    (repositories / "app/_manifests/tags/empty/current/link").write_text("")
    with one_node() as node:
        said = refused(node, "import", storage)
        assert all(name in said for name in ("repositories/linked", "skipped app:empty", "skipped app:multi"))
        admin(node, "skipped", "dismiss", storage)
        assert admin(node, "health")["healthy"]


def test_a_missing_platform_is_named_by_the_first_start_and_by_an_export(origin, tmp_path):
    old, storage = client(origin), tmp_path / "storage"
    platform = json.loads(old.manifest("app", artifacts.index(old, "app", "multi")["digest"]).body)["manifests"][0]
    for directory in list(storage.glob(f"**/{platform['digest'][7:]}")):
        shutil.rmtree(directory)
    with one_node(ARGOSY__STORAGE__IMPORT_FROM=str(storage)) as node:
        assert "lacks 1 of its manifests" in str(admin(node, "health")["warnings"])
        admin(node, "skipped", "dismiss", storage)
        assert not admin(node, "health")["warnings"]
        attempt(node, "snapshot", "keygen", "--out", tmp_path / "key")
        export = attempt(node, "snapshot", "export", "--key", tmp_path / "key", "--dry-run")
        assert "app:multi lists platforms" in export.stderr
