"""Two three-node clusters with different secrets, and real clients on the far side."""

import json
import os
import random
import secrets
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

from harness.cluster import wait_for
from harness.images import root_file_system, write_layout
from harness.registry import OCI_CONFIG, OCI_INDEX, OCI_LAYER, OCI_MANIFEST, descriptor, encode, expect, in_parallel
from harness.shell import environment, run
from harness.sites import site


def push_multi_platform(source, repository, salt):
    registry, entries = source.registry, []
    run("tar", "-C", root_file_system(Path(salt), salt), "-cf", "root.tar", ".")
    for architecture in ("arm64", "amd64", "s390x"):
        write_layout("layout", [Path("root.tar").read_bytes()])
        blob = lambda one: Path("layout/blobs/sha256", one["digest"][7:]).read_bytes()  # noqa: E731
        manifest = json.loads(blob(json.loads(Path("layout/index.json").read_text())["manifests"][0]))
        config, layer = (
            encode({**json.loads(blob(manifest["config"])), "architecture": architecture}),
            blob(manifest["layers"][0]),
        )
        for data in (config, layer):
            registry.push_blob(repository, data)
        body = encode({**manifest, "config": descriptor(OCI_CONFIG, config), "layers": [descriptor(OCI_LAYER, layer)]})
        registry.push_manifest(repository, None, body)
        entries.append(descriptor(OCI_MANIFEST, body, platform={"os": "linux", "architecture": architecture}))
    index = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries})
    return registry.push_manifest(repository, "v1", index, OCI_INDEX)


def interrupted(command, is_underway, interruption):
    """Runs a command in short slices, so that it cannot finish between two looks at it. Returns its standard error."""
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment()) as process:
        try:
            while not is_underway() and process.poll() is None:
                process.send_signal(signal.SIGCONT)
                time.sleep(0.01)
                process.send_signal(signal.SIGSTOP)
            interruption()
        finally:
            process.send_signal(signal.SIGCONT)
        errors = process.communicate()[1]
    assert process.returncode == 0, errors
    return errors


def import_while_the_leader_dies(far, path):
    nodes, leader = far.cluster.nodes, far.admin("status")["leader"]
    nodes.sort(key=lambda node: node.id != leader)

    def stored():
        return sum(len(files) for _, _, files in os.walk(nodes[0].directory / "data/blobs"))

    def kill():
        assert far.tags("prod/") == {}
        nodes[0].kill()

    before, command = stored(), far.command("snapshot", "import", path, "--receipt", "receipt.json")
    assert "resuming" in interrupted(command, lambda: stored() >= before + 8, kill)
    nodes[0].start()
    nodes[0].wait_ready()


def test_a_full_snapshot_and_two_deltas_cross_the_gap(key, name):
    with site(3) as source, site(3, "[storage]\ninline_max_bytes = 0\n") as far:
        salt, registry = secrets.token_hex(8), source.registry
        push_multi_platform(source, "prod/tool", salt)
        images = in_parallel(
            lambda number: registry.image(f"prod/app{number % 3}", f"v{number}", layers=4), range(12), 4
        )
        signature = registry.image("prod/app0", subject=descriptor(OCI_MANIFEST, images[0].body))
        registry.image("dev/secret", "v1")
        local = far.registry.image("local/app", "v1")

        def export(to, *words):
            return source.admin("snapshot", "export", "--key", key, "--repos", "prod/*", "--to", to, *words)

        first = export("week1.tar")
        far.admin("snapshot", "trust", "add", "headquarters", f"{key}.pub")
        import_while_the_leader_dies(far, "week1.tar")
        assert far.tags("") == {**source.tags("prod/"), "local/app:v1": local.digest}
        assert [one["digest"] for one in far.registry.referrer_list("prod/app0", images[0].digest)] == [
            signature.digest
        ]
        reference = f"{far.cluster.nodes[1].host}/prod/tool:v1"
        assert run("docker", "run", "--rm", "--network=none", reference) == salt
        run("docker", "rmi", reference)

        layer = random.randbytes(300_000)
        registry.push_blob("prod/app0", layer)
        manifest = json.loads(images[0].body)
        registry.push_manifest(
            "prod/app0", "v0", encode({**manifest, "layers": [*manifest["layers"], descriptor(OCI_LAYER, layer)]})
        )
        expect(registry.request("DELETE", "/v2/prod/app1/manifests/v1"), 202)
        second = export("week2.tar", "--since", "receipt.json")
        assert (second["base"], second["blobs"], second["tags"], second["deletions"]) == (first["id"], 1, 1, 1)
        assert Path("week2.tar").stat().st_size <= 1.02 * len(layer) + 65536
        report = far.admin("snapshot", "import", "week2.tar", "--prune")
        assert (report["added"], report["moved"], report["deleted"]) == (0, 1, 1)
        assert far.tags("prod/") == source.tags("prod/")
        for node in far.cluster.nodes:
            node.registry().holds("prod/app0", descriptor(OCI_LAYER, layer)["digest"], layer)

        # A one-way link, and an image whose blobs the far side has under another name.
        for data in (images[2].config, *images[2].layers):
            registry.push_blob("prod/copy", data)
        registry.push_manifest("prod/copy", "v1", images[2].body)
        third = export("week3", "--since", second["id"])
        assert (third["blobs"], third["manifests"]) == (0, 1)
        far.admin("snapshot", "import", "week3")
        assert far.tags("prod/") == source.tags("prod/")
        assert far.admin("snapshot", "import", "week3")["status"] == "already_imported"
        assert "older" in far.refusal("snapshot", "import", "week1.tar")

        far.admin("tag", "restore", "prod/app1", "v1")
        assert far.tags("prod/app1")["prod/app1:v1"] == images[1].digest
        ids = [one["id"] for one in (first, second, third)]
        for one, direction in ((source, "export"), (far, "import")):
            assert [(record["id"], record["direction"]) for record in one.admin("snapshot", "list")] == [
                (id, direction) for id in ids
            ]
            one.admin("check")
        events = far.admin("audit", "list", "--action", "snapshot-import.*")
        assert [event["principal"] for event in events] == ["snapshot:headquarters"] * 3


def test_an_export_keeps_its_cut_while_images_are_replaced_and_collected(key, name):
    quick = "[raft]\ntick_ms = 100\n[gc]\ninterval_ms = 100\ngrace_ms = 5000\nquarantine_ms = 100\nundelete_ms = 100\n"
    with site(1, quick) as source:
        registry = source.registry
        images = in_parallel(lambda number: registry.image("app", f"v{number}", layers=9), range(8), 4)

        def replace():
            for number, image in enumerate(images):
                expect(registry.request("DELETE", f"/v2/app/manifests/{image.digest}"), 202)
                registry.image("app", f"v{number}")
            digest = descriptor(OCI_LAYER, images[0].layers[0])["digest"]
            wait_for(lambda: registry.blob("app", digest).status == 404, "unlinked blobs", 60)

        command = source.command("snapshot", "export", "--key", key, "--to", "x.tar")
        interrupted(command, lambda: any(Path().glob("x.tar*")), replace)
        source.admin("snapshot", "verify", "x.tar")
        (contents,) = source.admin("snapshot", "inspect", "x.tar")["contents"]
        assert [tag["digest"] for tag in contents["tags"]] == [image.digest for image in images]


@pytest.mark.parametrize(("to", "transport"), [("full", "oci"), ("full.tar", "oci-archive")])
def test_skopeo_reads_a_snapshot(source, export, name, to, transport):
    digest = push_multi_platform(source, f"{name}/tool", "salt")
    export(to)
    run("skopeo", "copy", "--all", "--digestfile", "digest", f"{transport}:{to}:{name}/tool:v1", "oci:copy:v1")
    assert Path("digest").read_text() == digest


@pytest.mark.full
def test_cosign_verifies_on_the_far_side_and_oras_reads_the_snapshot(source, far, export, name):
    digest = push_multi_platform(source, f"{name}/tool", "salt")
    here, there = (f"{one.cluster.nodes[0].host}/{name}/tool" for one in (source, far))
    offline = {"COSIGN_PASSWORD": "", "HOME": str(Path.cwd())}
    run("cosign", "generate-key-pair", **offline)
    formats = ("--new-bundle-format=false", "--new-bundle-format=true")
    for form in formats:
        flags = ("--key", "cosign.key", "--tlog-upload=false", "--use-signing-config=false", "--yes", form)
        run("cosign", "sign", *flags, f"{here}@{digest}", **offline)
    Path("sbom.json").write_text("{}")
    run("oras", "attach", "--plain-http", "--artifact-type", "application/spdx+json", f"{here}:v1", "sbom.json")

    export("signed", "--tags", "v*")
    far.admin("snapshot", "import", "signed")
    for form in formats:
        claims = run(
            "cosign", "verify", "--key", "cosign.pub", "--insecure-ignore-tlog", form, f"{there}:v1", **offline
        )
        assert json.loads(claims)[0]["critical"]["image"]["docker-manifest-digest"] == digest
    shutil.copytree("signed", "copy")
    assert "application/spdx+json" in run("oras", "discover", "--oci-layout", f"copy@{digest}")
    run("oras", "cp", "--recursive", "--from-oci-layout", f"copy@{digest}", "--to-oci-layout", "other:v1")
