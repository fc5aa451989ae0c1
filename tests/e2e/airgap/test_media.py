"""Parts, encryption, and what happens to files on their way."""

import json
import random
import shutil
import tarfile
from pathlib import Path

import pytest

from harness.cluster import FULL_DISK
from harness.registry import OCI_LAYER, descriptor, encode, sha256
from harness.shell import run
from harness.sites import site


@pytest.fixture
def layer(source, name):
    data, image = random.randbytes(400_000), source.registry.image(f"{name}/app", push=False)
    source.registry.push_blob(f"{name}/app", data)
    body = encode({**json.loads(image.body), "layers": [descriptor(OCI_LAYER, data)]})
    source.registry.push_manifest(f"{name}/app", "v1", body)
    return data


def flip(path, offset):
    data = bytearray(Path(path).read_bytes())
    data[offset] ^= 1
    Path(path).write_bytes(data)


def test_parts_are_limited_checked_alone_and_named_when_damaged(source, far, key, export, name, layer):
    size = export("x.tar", "--part-size", "100kB", "--dry-run")
    assert list(Path().iterdir()) == []
    parts = [Path(path) for path in export("x.tar", "--part-size", "100kB")["files"]]
    sizes = [part.stat().st_size for part in parts]
    assert (max(sizes), len(sizes), sum(sizes)) == (100_000, size["parts"], size["archive_bytes"])

    shutil.move(parts[2], "elsewhere.003")
    assert far.admin("snapshot", "verify", "elsewhere.003", "--key", f"{key}.pub")["part"] == 3
    assert "x.tar.003 is missing" in far.refusal("snapshot", "import", "x.tar")
    parts[2].write_bytes(Path("elsewhere.003").read_bytes()[:-1])
    assert "x.tar.003 is truncated" in far.refusal("snapshot", "import", "x.tar")
    shutil.copy("elsewhere.003", parts[2])
    flip(parts[2], 5000)
    for words in (("import", "x.tar"), ("verify", "x.tar"), ("verify", parts[2])):
        assert "x.tar.003 does not match" in far.refusal("snapshot", *words)
    assert far.tags(name) == {}
    flip(parts[2], 5000)
    far.admin("snapshot", "import", parts[0])
    far.registry.holds(f"{name}/app", sha256(layer), layer)


def test_only_a_recipient_reads_an_encrypted_snapshot(far, export, name, layer):
    for identity in ("site", "other"):
        far.admin("snapshot", "keygen", "--encryption", "--out", identity)
    export("x.tar", "--recipient", "site.pub", "--part-size", "300kB")
    assert layer[:32] not in Path("x.tar.001").read_bytes()
    assert "--decrypt-with" in far.refusal("snapshot", "import", "x.tar")
    assert "not encrypted for" in far.refusal("snapshot", "import", "x.tar", "--decrypt-with", "other")
    far.admin("snapshot", "import", "x.tar", "--decrypt-with", "site")
    far.registry.holds(f"{name}/app", sha256(layer), layer)


def test_age_decrypts_a_snapshot(far, export, name, layer):
    run("age-keygen", "--output", "identity")
    written = export("x.tar.age", "--recipient", run("age-keygen", "-y", "identity"))
    run("age", "--decrypt", "--identity", "identity", "--output", "x.tar", "x.tar.age")
    assert far.admin("snapshot", "verify", "x.tar")["id"] == written["id"]
    (contents,) = far.admin("snapshot", "inspect", "x.tar.age", "--decrypt-with", "identity")["contents"]
    assert contents["name"] == f"{name}/app"


def test_damage_is_refused_and_changes_nothing(source, far, key, export, name, layer):
    export("x.tar")
    good = Path("x.tar").read_bytes()
    assert "exists already" in source.refusal("snapshot", "export", "--key", key, "--to", "x.tar")
    for at, cause in (
        (layer[:32], sha256(layer)),
        (b'"v1"', "signature"),
        (b'"schemaVersion":2,"mediaType":"application/vnd.oci.image.m', "digest"),
    ):
        Path("x.tar").write_bytes(good)
        flip("x.tar", good.index(at) + 1)
        assert cause in far.refusal("snapshot", "import", "x.tar")
    Path("x.tar").write_bytes(good[: len(good) // 2])
    assert "truncated" in far.refusal("snapshot", "import", "x.tar")
    Path("x.tar").write_bytes(good)
    with tarfile.open("x.tar", "a") as archive:
        archive.addfile(tarfile.TarInfo("../escaped"))
    assert "contains an unsafe path" in far.refusal("snapshot", "import", "x.tar")
    assert name not in far.registry.request("GET", "/v2/_catalog").body.decode()
    far.registry.absent(f"{name}/app", sha256(layer))

    # Packed again by somebody who got a directory.
    export("directory")
    run("tar", "-C", "directory", "--format=pax", "-czf", "again.tar.gz", ".")
    assert "snapshot import" in far.refusal("import", "again.tar.gz")
    assert far.admin("snapshot", "import", "again.tar.gz")["added"] == 1


def test_a_full_disk_is_refused_on_both_sides(source, key, export, name, layer):
    export("x.tar")
    with site(1, FULL_DISK) as far:
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        assert "disk space" in far.refusal("snapshot", "import", "x.tar")
        assert far.tags(name) == {}
    Path("small").mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=128k", "tmpfs", "small")
    try:
        for to in ("small/x.tar", "small/x"):
            assert "No space" in source.refusal("snapshot", "export", "--key", key, "--repos", f"{name}/*", "--to", to)
        assert list(Path("small").iterdir()) == []
    finally:
        run("umount", "small")
