"""Image sets across an air gap."""

import contextlib
import json
import tomllib
from pathlib import Path

import pytest

from harness import artifacts, pki
from harness.cluster import Cluster, binary
from harness.engine import isolated_machine
from harness.fleet import Fleet
from harness.images import root_file_system, write_layout
from harness.logins import basic, bearer, caller
from harness.probes import attempt
from harness.registry import expect
from harness.remotes import distribution
from harness.shell import run
from harness.sites import site


@pytest.fixture
def outside(near, name):
    with Cluster(1) as outside:
        near.admin("upstream", "add", name, outside.nodes[0].url, "--namespace", f"{name}.test")
        yield outside.registry()


@pytest.fixture
def carry(near, far, key, name):
    files = []

    def carry(images, *words, options=("--prune",), target=far):
        Path("images.txt").write_text("\n".join(images))
        near.admin("imageset", "apply", name, "-f", "images.txt", "--wait")
        files.append(f"{len(files)}.tar")
        near.admin("snapshot", "export", "--key", key, "--to", files[-1], *(words or ["--imageset", name]))
        return target.admin("snapshot", "import", files[-1], "--receipt", "r.json", *options)

    return carry


@pytest.mark.parametrize("words", [(), ("--since", "r.json", "--same-selection")], ids=["full", "delta"])
def test_the_far_side_has_exactly_the_set_under_the_original_names(near, far, key, name, outside, carry, words):
    def digest(repository, reference):
        response = far.registry.manifest(repository, f"{reference}?ns={name}.test")
        return response.header("Docker-Content-Digest") if response.status == 200 else None

    old, gone = artifacts.index(outside, "org/app", "v1"), artifacts.image(outside, "org/gone", "v1")
    artifacts.attach(outside, "org/gone", gone, "application/spdx+json")
    pinned = artifacts.image(outside, "org/app", None)["digest"]
    near.registry.image(f"own{name}", "v1")
    near.admin("snapshot", "export", "--key", key, "--to", "own.tar", "--repos", f"own{name}")
    far.admin("snapshot", "import", "own.tar")
    app, other = f"{name}.test/org/app:v1", f"{name}.test/org/gone:v1"
    carry([app, other, f"{name}.test/org/app@{pinned}"])
    assert [digest("org/app", "v1"), digest("org/app", pinned)] == [old["digest"], pinned]
    assert far.registry.referrer_list(f"{name}.test/org/gone", gone["digest"])
    far.admin("retention", "add", f"{name}/*", "--pushed-within", "1ms")
    assert far.admin("retention", "run", f"{name}/*")["deleted_tags"] == 0
    far.admin("retention", "remove", f"{name}/*")

    new = artifacts.index(outside, "org/app", "v1")
    carry([app], *words, options=())
    assert [digest("org/app", "v1"), digest("org/gone", "v1")] == [new["digest"], gone["digest"]]
    far.admin("snapshot", "import", "1.tar", "--prune")
    assert [digest("org/gone", "v1"), digest("org/app", pinned), digest("org/app", old["digest"])] == [None] * 3
    assert not far.registry.referrer_list(f"{name}/org/gone", gone["digest"])
    assert far.registry.tag_names(f"own{name}") == ["v1"]
    assert far.admin("snapshot", "import", "1.tar", "--prune")["status"] == "already_imported"
    assert "is older than" in far.refusal("snapshot", "import", "0.tar")

    carry([app, other], *words)
    assert digest("org/gone", "v1") == gone["digest"]
    (imported,) = far.admin("imageset", "status", f"hq.{name}")
    assert [one["state"] for one in imported["images"]] == ["ready", "ready"]
    assert "is imported from hq" in far.refusal("imageset", "apply", f"hq.{name}", "-f", "images.txt")
    far.admin("imageset", "remove", f"hq.{name}")
    assert digest("org/app", "v1") is None


def test_a_delta_asks_for_an_image_that_the_far_side_has_lost(near, far, key, name, outside, carry):
    image, reference = artifacts.image(outside, "app", "v1"), f"{name}.test/app:v1"
    carry([reference])
    far.admin("manifest", "delete", f"{name}/app@{image['digest']}", "--yes")
    near.admin("snapshot", "export", "--key", key, "--to", "d.tar", "--since", "r.json", "--same-selection")
    assert "missing here" in far.refusal("snapshot", "import", "d.tar", "--receipt", "r.json")
    carry([reference], "--since", "r.json", "--same-selection", options=("--on-conflict", "overwrite"))
    expect(far.registry.manifest(f"{name}/app", "v1"), 200)


def test_a_failed_import_leaves_the_former_images_kept(near, far, name, carry):
    old = near.registry.image(name, "v1")
    near.registry.image(name, "v2")
    carry([f"{name}@{old.digest}", f"{name}:v2"])
    far.admin("quota", "set", name, "100kB")
    near.registry.image(name, "v2", [bytes(200_000)])
    with pytest.raises(AssertionError, match="quota"):
        carry([f"{name}:v2"])
    (imported,) = far.admin("imageset", "status", f"hq.{name}")
    assert [one["state"] for one in imported["images"]] == ["ready", "ready"]
    expect(far.registry.manifest(f"docker.io/library/{name}", old.digest), 200)


def test_an_older_snapshot_does_not_undo_a_set_that_others_share(near, far, key, name, carry):
    near.registry.image(name, "v1")
    near.admin("snapshot", "export", "--key", key, "--to", "old.tar", "--repos", name)
    near.registry.image(name, "v1")
    carry([f"{name}:v1"])
    for number in range(6):
        far.admin("imageset", "apply", f"{name}{number}", "-f", "images.txt")
    assert "is older than" in far.refusal("snapshot", "import", "old.tar")
    report = far.admin("snapshot", "import", "old.tar", "--allow-older")
    assert f"this changes {name}:v1, which the image set" in str(report["warnings"])


def test_a_set_under_another_map_does_not_stop_pruning(near, far, key, name, carry):
    for repository in (name, f"{name}/a", f"{name}/b"):
        image = near.registry.image(repository, "v1")
    carry([f"{name}:v1"])
    for file in ("a.tar", "b.tar"):
        near.admin("snapshot", "export", "--key", key, "--to", file, "--repos", f"{name}/*")
        far.admin("snapshot", "import", file, "--map", f"{name}=to{name}", "--prune")
        assert far.registry.manifest(f"to{name}/b", image.digest).status == (200 if file == "a.tar" else 404)
        if file == "a.tar":
            near.admin("repo", "delete", f"{name}/b", "--yes")


def test_an_incomplete_set_is_not_exported(near, key, name, outside):
    Path("images.txt").write_text(f"{name}.test/absent:v1")
    assert "not complete" in near.refusal("imageset", "apply", name, "-f", "images.txt", "--wait")
    assert "absent:v1" in near.refusal("snapshot", "export", "--key", key, "--imageset", name, "--to", "a.tar")
    near.admin("imageset", "remove", name)


def test_a_key_claims_only_the_names_that_it_may_write(key, name, outside, carry):
    artifacts.image(outside, "app", "v1")
    with site(1) as plant:
        plant.admin("snapshot", "trust", "add", "hq", f"{key}.pub", "--repos", f"{name}/*")
        report = carry([f"{name}.test/app:v1"], target=plant)
        assert f"may not write {name}.test/*" in str(report["warnings"])
        expect(plant.registry.manifest("app", f"v1?ns={name}.test"), 404)


def test_a_token_for_the_original_name_pulls_the_imported_image(key, name, outside, carry):
    image = artifacts.image(outside, "org/app", "v1")
    with site(1) as plant:
        plant.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        carry([f"{name}.test/org/app:v1"], target=plant)
        token = plant.admin("robot", "add", "puller")["token"]
        plant.admin("grant", "add", "robot:puller", "pull", "*")
        plant.admin("auth", "enable")
        (node,) = plant.cluster.nodes
        client = caller(bearer(basic("puller", token), node, f"repository:{name}.test/org/app:pull"), node)
        response = expect(client.manifest(f"{name}.test/org/app", "v1"), 200)
        assert response.header("Docker-Content-Digest") == image["digest"]


def test_mirror_config_replaces_only_its_own_files(near, name, outside):
    ca = pki.issue(Path.cwd(), "ca").file
    for client in ("containerd", "podman", "k3s", "k3s"):
        near.admin("mirror-config", client, "--to", client, "--url", "registry.test:5000", "--ca-file", ca)
    hosts = tomllib.loads(Path(f"containerd/{name}.test/hosts.toml").read_text())
    assert hosts["host"]["https://registry.test:5000"]["ca"] == "argosy-ca.crt"
    assert "ca_file: /etc/rancher/k3s/argosy-ca.crt" in Path("k3s/registries.yaml").read_text()
    edited = Path(f"containerd/{name}.test/hosts.toml")
    edited.write_text(f'{edited.read_text()}\n[host."https://own.test"]\n')
    near.admin("mirror-config", "containerd", "--to", "containerd", "--url", "registry.test:5000", "--ca-file", ca)
    assert list(tomllib.loads(edited.read_text())["host"]) == ["https://registry.test:5000", "https://own.test"]
    Path("k3s/registries.yaml").write_text("mirrors: {}")
    assert "was not written by this command" in near.refusal("mirror-config", "k3s", "--to", "k3s")


def test_mirror_config_warns_of_an_upstream_that_has_no_host_name(tmp_path):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        for name, namespace in (("named", ["--namespace", "named.test"]), ("bare", [])):
            added = attempt(node, "upstream", "add", name, "http://[::1]:9", *namespace)
            assert added.returncode == 0, added.stderr
        done = attempt(node, "mirror-config", "containerd", "--to", tmp_path)
    assert done.returncode == 0
    assert (tmp_path / "named.test/hosts.toml").exists()
    assert "the upstream bare is left out" in done.stderr
    assert "the upstream named" not in done.stderr


def test_a_charts_images_run_beyond_the_gap_after_six_commands(name, tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server, hosts = pki.issue(tmp_path, "server", ca, ("localhost",)), []
    tls = {"REGISTRY_HTTP_TLS_CERTIFICATE": str(server.file), "REGISTRY_HTTP_TLS_KEY": str(server.key_file)}
    clusterctl = binary("clusterctl")
    with contextlib.ExitStack() as connected:
        for word in ("web", "cache"):
            (tmp_path / word).mkdir()
            url = connected.enter_context(distribution(tmp_path / word, **tls))
            hosts.append(url.replace("http://127.0.0.1", "localhost"))
            run("tar", "-C", root_file_system(tmp_path / word / "root", word), "-cf", f"{word}.layer", ".")
            write_layout(tmp_path / word / "layout", [Path(f"{word}.layer").read_bytes()])
            target = f"docker://{hosts[-1]}/org/{word}:v1"
            run("skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", f"oci:{word}/layout:v1", target)
        images = [f"{hosts[0]}/org/web:v1", f"{hosts[1]}/org/cache:v1"]
        chart = "".join(f"---\nkind: Pod\nspec:\n  containers:\n  - image: {image}\n" for image in images)
        hq = connected.enter_context(site(1, SSL_CERT_FILE=str(ca.file)))
        run(clusterctl, "snapshot", "keygen", "--out", "hq")
        run(*hq.command("imageset", "apply", "plant", "-f", "-", "--add-upstreams", "--wait"), stdin=chart)
        hq.admin("snapshot", "export", "--key", "hq", "--imageset", "plant", "--to", "week1.tar")

    with Fleet(tmp_path) as fleet, isolated_machine() as machine:
        plant = fleet.init()
        plant.start()
        plant.wait_ready()
        plant.admin("snapshot", "trust", "add", "hq", "hq.pub")
        plant.admin("snapshot", "import", "week1.tar")
        assert plant.admin("mirror-config", "k3s", "--to", "k3s")["url"].startswith("https://registry.test:")
        plant.admin("mirror-config", "containerd", "--url", plant.host)
        ctr, login = ["ctr", "--address", machine.directory / "containerd.sock"], f"admin:{fleet.password}"
        for image, word in zip(images, ("web", "cache"), strict=True):
            pull = [
                "images",
                "pull",
                "--snapshotter=native",
                "--hosts-dir",
                tmp_path / "mirror-config",
                "--user",
                login,
            ]
            machine.run(*ctr, *pull, image)
            assert word in machine.run(*ctr, "run", "--rm", "--snapshotter=native", image, word, "cat", "/salt")

        plant.admin("mirror-config", "podman", "--to", "podman", "--url", plant.host)
        Path("auth.json").write_text(json.dumps({"auths": {}}))
        options = ["--authfile", "auth.json", "--cert-dir", f"podman/certs.d/{plant.host}"]
        run("skopeo", "login", *options, "-u", "admin", "--password-stdin", plant.host, stdin=fleet.password)
        pull = ["podman", "--root", tmp_path / "store", "--storage-driver=vfs", "pull", *options, images[0]]
        assert run(*pull, CONTAINERS_REGISTRIES_CONF="podman/registries.conf.d/argosy.conf")
