"""Layers that travel as patches."""

import gzip
import json
import random
import subprocess
from pathlib import Path

import pytest

from harness.cluster import wait_for
from harness.http_raw import Broken
from harness.images import root_file_system, tar_of
from harness.registry import expect, sha256
from harness.shell import environment, run
from harness.sites import site

SINCE, RECEIPT = ("--since", "receipt.json"), ("--receipt", "receipt.json")
QUICK_GC = "[raft]\ntick_ms = 100\n[gc]\ninterval_ms = 200\ngrace_ms = 500\nquarantine_ms = 200\nundelete_ms = 500\n"
QUICK_GC += "verify_interval_ms = 200\n"


def releases(count=2, compress=gzip.compress):
    """Layers that differ in one small file."""
    files = {f"file{number}": random.randbytes(30_000).hex().encode() for number in range(20)}
    return [compress(tar_of({"version": b"1" * release, **files})) for release in range(count)]


def missing():
    return set(json.loads(Path("receipt.json").read_text())["missing"])


def test_the_base_is_found_and_other_layers_travel_whole(source, far, export, name):
    app, registry = f"{name}/app", source.registry
    packed, plain, other = releases(3), releases(2, bytes), releases()
    old = registry.image(app, "latest", [packed[0], plain[0]])
    registry.image(f"{name}/other", "v1", [other[0]])
    export("1.tar")
    far.admin("snapshot", "import", "1.tar", *RECEIPT)
    whole = [releases()[0], random.randbytes(600_000), packed[2][:-9]]
    layers = [plain[1], other[1], packed[1], *whole]
    registry.image(app, "latest", layers)
    expect(registry.request("DELETE", f"/v2/{app}/manifests/{old.digest}"), 202)
    far.admin("snapshot", "keygen", "--encryption", "--out", "site")
    second = export("2.tar", *SINCE, "--recipient", "site.pub", "--part-size", "100kB")
    assert (second["format"], second["patched_layers"]) == (2, 3)
    assert second["archive_bytes"] < sum(map(len, whole)) + 100_000
    assert source.admin("snapshot", "list")[-1]["content_bytes"] == second["content_bytes"]
    snapshot = ("2.tar", "--decrypt-with", "site")
    assert set(far.admin("snapshot", "verify", *snapshot)["unchecked_layers"]) == set(map(sha256, layers[:3]))
    far.admin("snapshot", "import", *snapshot, "--prune")
    for layer in layers:
        far.registry.holds(app, sha256(layer), layer)


def test_a_late_receipt_costs_no_second_trip(source, key, export, name):
    (first, second, third), shared = releases(3), random.randbytes(1000)
    with site(1) as far:
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        old = source.registry.image(f"{name}/app", "v1", [first, shared])
        export("1.tar")
        far.admin("snapshot", "import", "1.tar", *RECEIPT)
        source.registry.image(f"{name}/app", "v2", [second])
        expect(source.registry.request("DELETE", f"/v2/{name}/app/manifests/{old.digest}"), 202)
        export("2.tar", *SINCE)
        far.admin("snapshot", "import", "2.tar", "--prune", "--receipt", "late.json")
        far.admin("gc", "run", "--now", "--yes", "--abandon-pushes")
        source.registry.image(f"{name}/app", "v3", [third, shared])
        export("3.tar", *SINCE)
        far.admin("snapshot", "import", "3.tar", "--prune")
        for layer in (third, shared):
            far.registry.holds(f"{name}/app", sha256(layer), layer)


def test_patches_need_a_receipt_or_the_flag(source, far, key, export, name):
    old, new = releases()
    source.registry.image(f"{name}/app", "v1", [old])
    first = export("1.tar")["id"]
    far.admin("snapshot", "import", "1.tar", *RECEIPT)
    source.registry.image(f"{name}/app", "v2", [new])
    Path("old.json").write_text(json.dumps({"format": 1, "snapshot": first, "missing": []}))
    for number, words in enumerate([("--since", first), ("--since", "old.json"), (*SINCE, "--no-layer-deltas")]):
        assert export(f"whole{number}", *words)["format"] == 1
    words = ["snapshot", "export", "--key", key, "--to", "no-room", *SINCE, "--same-selection"]
    done = run(*source.command(*words), check=False, TMPDIR="absent")
    assert done.returncode == 0
    assert "the whole layer is exported" in done.stderr

    export("2", "--since", first, "--layer-deltas")
    assert json.loads(Path("2/argosy/signature.json").read_text())["format"] == 2
    assert "TMPDIR" in run(*far.command("snapshot", "import", "2"), check=False, TMPDIR="absent").stderr
    patch = Path("2/blobs/sha256", far.admin("snapshot", "inspect", "2")["patches"][0]["file"][7:])
    patch.write_bytes(patch.read_bytes()[::-1])
    for command in ("verify", "import"):
        assert "damaged" in far.refusal("snapshot", command, "2")
    assert far.registry.tag_names(f"{name}/app") == ["v1"]


def corrupt(far, layer):
    (file,) = far.cluster.directory.rglob(f"*{sha256(layer)[-40:]}")
    file.write_bytes(layer[::-1])


def collect(far, name):
    for image, digest in far.tags(name).items():
        expect(far.registry.request("DELETE", f"/v2/{image.split(':')[0]}/manifests/{digest}"), 202)
    wait_for(lambda: far.admin("status")["blobs"] == 0, "the collection of the base", 60)


def confine(site, name):
    Path("rules.toml").write_text(f'[[rule]]\nrepositories = "{name}/old"\nregions = ["eu"]\n')
    site.admin("placement", "set", "rules.toml")


@pytest.mark.parametrize("fault", ["collected", "foreign", "confined", pytest.param("corrupt", marks=pytest.mark.full)])
def test_an_unusable_base_goes_into_the_receipt(source, key, export, name, fault):
    with site(1, QUICK_GC, ARGOSY__NODE__REGION="eu") as far:
        (old, new, newest), trust = releases(3), ("snapshot", "trust", "add", "hq", f"{key}.pub")
        source.registry.image(f"{name}/old", "v1", [old])
        export("1.tar")
        far.admin(*trust)
        far.admin("snapshot", "import", "1.tar", *RECEIPT)
        source.registry.image(f"{name}/new", "v1", [new])
        assert export("2.tar", *SINCE)["patched_layers"] == 1
        {
            "collected": lambda: collect(far, name),
            "foreign": lambda: far.admin(*trust, "--replace", "--repos", f"{name}/new"),
            "confined": lambda: confine(far, name),
            "corrupt": lambda: corrupt(far, old),
        }[fault]()
        assert "missing here" in far.refusal("snapshot", "import", "2.tar", *RECEIPT)
        assert missing() == {sha256(old), sha256(new)}
        assert export("3.tar", *SINCE, repos="new" if fault == "foreign" else "*")["patched_layers"] == 0
        far.admin("snapshot", "import", "3.tar", *RECEIPT)
        far.registry.holds(f"{name}/new", sha256(new), new)
        assert (far.registry.blob(f"{name}/old", sha256(old)).body == old) == (fault != "collected")
        source.registry.image(f"{name}/old", "v2", [newest])
        export("4.tar", *SINCE)
        assert far.admin("snapshot", "inspect", "4.tar")["patches"][0]["base"] == sha256(new)


def test_a_repetition_asks_for_a_patched_layer_that_is_damaged(source, far, export, name):
    for number, (layer, since) in enumerate(zip(releases(), [(), SINCE], strict=True)):
        source.registry.image(f"{name}/app", "v1", [layer])
        export(f"{number}.tar", *since)
        far.admin("snapshot", "import", f"{number}.tar", *RECEIPT)
    corrupt(far, layer)
    with pytest.raises(Broken):
        far.registry.blob(f"{name}/app", sha256(layer))
    wait_for(lambda: far.admin("snapshot", "import", "1.tar", *RECEIPT)["warnings"], "a warning", 20)
    export("2.tar", *SINCE)
    far.admin("snapshot", "import", "2.tar")
    far.registry.holds(f"{name}/app", sha256(layer), layer)


def test_a_terminated_import_lets_garbage_be_collected(source, key, export, name):
    with site(1, QUICK_GC) as far:
        old, new = releases()
        source.registry.image(f"{name}/app", "v1", [old])
        export("1.tar")
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        far.admin("snapshot", "import", "1.tar", *RECEIPT)
        source.registry.image(f"{name}/app", "v1", [new])
        export("2.tar", *SINCE)
        # The import waits for a better copy.
        corrupt(far, old)
        with subprocess.Popen(far.command("snapshot", "import", "2.tar"), env=environment()) as process:
            wait_for(lambda: far.admin("status")["blobs"] == 3, "the config is staged", 20)
            process.terminate()
        assert process.returncode == 143
        collect(far, name)


def test_no_base_is_confined_or_outside_the_selection(key, name):
    with site(1, ARGOSY__NODE__REGION="eu") as source:
        (old, new), export = releases(), ["snapshot", "export", "--key", key, "--layer-deltas"]
        source.registry.image(f"{name}/old", "v1", [old])
        export += ["--since", source.admin(*export, "--to", "1")["id"]]
        source.registry.image(f"{name}/new", "v1", [new])
        assert source.admin(*export, "--to", "2")["patched_layers"] == 1
        assert source.admin(*export, "--to", "3", "--repos", "*/new")["patched_layers"] == 0
        confine(source, name)
        assert source.admin(*export, "--to", "4")["patched_layers"] == 0


@pytest.mark.full
def test_a_signed_rebuild_crosses_as_a_patch_and_docker_runs_it(key, name):
    offline = {"COSIGN_PASSWORD": "", "HOME": str(Path.cwd())}
    run("cosign", "generate-key-pair", **offline)
    root = root_file_system("context/root", "")
    Path("context/Dockerfile").write_text('FROM scratch\nCOPY root /\nCMD ["/bin/cat", "/salt"]\n')
    with site(3) as near, site(3) as far:
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        for tag, since in (("v1", ()), ("v2", (*SINCE, "--same-selection"))):
            here, there = (f"{one.cluster.nodes[2].host}/{name}:{tag}" for one in (near, far))
            (root / "salt").write_text(tag)
            run("docker", "build", "--tag", here, "context")
            run("docker", "push", here)
            run("docker", "rmi", here)
            flags = ("--key", "cosign.key", "--tlog-upload=false", "--use-signing-config=false", "--yes")
            run("cosign", "sign", *flags, here, **offline)
            near.admin("snapshot", "export", "--key", key, "--to", f"{tag}.tar", *since)
            far.admin("snapshot", "import", f"{tag}.tar", *RECEIPT)
            run("cosign", "verify", "--key", "cosign.pub", "--insecure-ignore-tlog", there, **offline)
            assert run("docker", "run", "--rm", "--network=none", there) == tag
            run("docker", "rmi", there)
        (layer,) = far.registry.manifest(name, "v2").json()["layers"]
        assert Path("v2.tar").stat().st_size < layer["size"] / 10
