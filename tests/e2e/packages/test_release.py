"""A signed release, checked as its users would check it."""

import json
import os
import re
import shutil
import tomllib
from pathlib import Path

import pytest

from harness.cluster import build_directory, wait_for
from harness.remotes import client
from harness.shell import run

ROOT = Path(__file__).resolve().parents[3]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
RELEASE = (ROOT / "deploy/build/release", "--binaries", build_directory() / "static/bin")
PASSPHRASE = "two words"
pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    home = tmp_path_factory.mktemp("keys")
    gpg = ("gpg", "--homedir", home, "--batch", "--pinentry-mode", "loopback", "--passphrase", PASSPHRASE)
    try:
        run(*gpg, "--quick-generate-key", "A test key", "rsa3072", "sign", "never")
        run(*gpg, "--armor", "--output", home / "secret", "--export-secret-keys")
        run(*gpg, "--armor", "--output", home / "public", "--export")
        run(*gpg, "--output", home / "keyring", "--export")
    finally:
        run("gpgconf", "--homedir", home, "--kill", "all")
    return home


@pytest.fixture(scope="module")
def release(keys, tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    run(*RELEASE, "--key", keys / "secret", directory, seconds=1800, ARGOSY_SIGNING_PASSPHRASE=PASSPHRASE)
    return directory


def one(directory, pattern):
    (file,) = directory.glob(pattern)
    return file


def test_the_signature_covers_every_file(release, keys, tmp_path):
    run("gpgv", "--keyring", keys / "keyring", "SHA256SUMS.asc", "SHA256SUMS", cwd=release)
    checked = re.findall(r"(\S+): OK", run("sha256sum", "--check", "SHA256SUMS", cwd=release))
    assert sorted([*checked, "SHA256SUMS", "SHA256SUMS.asc"]) == sorted(os.listdir(release))
    run("rpmkeys", "--dbpath", tmp_path, "--import", keys / "public")
    assert "signatures OK" in run("rpmkeys", "--dbpath", tmp_path, "--checksig", one(release, "*.rpm"))


def test_the_sboms_and_notices_name_what_is_linked(release):
    notices = one(release, "*-notices-*").read_text()
    for binary, linked in (("argosy", {"openraft", "librocksdb-sys"}), ("clusterctl", {"age", "zstd-sys"})):
        text = one(release, f"{binary}-*.cdx.json").read_text()
        crates = [one for one in json.loads(text)["components"] if one["bom-ref"].startswith("registry+")]
        names = {crate["name"] for crate in crates}
        assert (linked - names, names & {"proptest", "testcontainers", "fail"}) == (set(), set())
        assert not re.search(r"file:///(?!argosy/)", text), "a path of the machine that built it"
        assert {name for name in linked if f"\n{name} " not in notices} == set()
    for holder in ("The LevelDB Authors", "Meta Platforms", "Daan Leijen", "GNU LESSER GENERAL PUBLIC LICENSE"):
        assert holder in notices


def test_the_image_serves_a_push_and_the_chart_names_it(release):
    image = f"argosy:{VERSION}"
    assert f"Loaded image: {image}-registry" in run("docker", "load", "--input", one(release, "*-image-*"))
    container = run(
        "docker", "run", "--detach", "--pull=never", "--publish", "127.0.0.1::5000", image, "serve", "--open"
    )
    try:
        registry = client(f"http://{run('docker', 'port', container, '5000')}")
        wait_for(lambda: registry.request("GET", "/readyz").status == 200, "the node is ready", 30)
        pushed = registry.image("app", "v1")
        assert registry.manifest("app", "v1").body == pushed.body
        assert "LevelDB" in run("docker", "cp", f"{container}:/usr/share/doc/argosy/THIRD-PARTY-NOTICES.txt", "-")
    finally:
        run("docker", "rm", "--force", "--volumes", container)
    assert image in run("helm", "template", one(release, "*.tgz"), "--set", "image.repository=argosy")


@pytest.mark.parametrize(("key", "passphrase"), [("secret", "wrong"), ("public", PASSPHRASE)])
def test_a_key_that_cannot_sign_leaves_no_release(keys, tmp_path, key, passphrase):
    done = run(*RELEASE, "--key", keys / key, tmp_path, check=False, ARGOSY_SIGNING_PASSPHRASE=passphrase)
    assert (done.returncode, os.listdir(tmp_path)) == (2, []), done


def test_files_that_are_there_are_neither_replaced_nor_published(keys, tmp_path):
    shutil.copy(keys / "secret", tmp_path)
    assert "not an empty directory" in run(*RELEASE, tmp_path, check=False).stderr
    sign = (ROOT / "deploy/build/sign", "--key", tmp_path / "secret")
    done = run(*sign, tmp_path, check=False, ARGOSY_SIGNING_PASSPHRASE=PASSPHRASE)
    assert ("would be published" in done.stderr, os.listdir(tmp_path)) == (True, ["secret"])
