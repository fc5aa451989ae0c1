"""An import of another registry's storage never reports success for a source that it has understood only in part."""

import contextlib
import json
import random
import shutil

import pytest

from harness.cluster import Cluster, binary
from harness.governance import digest_of, refused
from harness.images import tar_of, write_layout
from harness.probes import admin, attempt
from harness.registry import sha256
from harness.remotes import client
from harness.shell import run

# Without these capabilities, file permissions apply to root too.
UNPRIVILEGED = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]


@contextlib.contextmanager
def one_node(import_from="", wrapper=()):
    with Cluster(1, start=False) as cluster:
        (node,) = cluster.nodes
        node.environment, node.wrapper = ({"ARGOSY__STORAGE__IMPORT_FROM": str(import_from)}, list(wrapper))
        node.start()
        node.wait_ready()
        yield node


def catalog(node):
    return set(node.registry().request("GET", "/v2/_catalog").json()["repositories"])


def write_zot(root, *names, layer=None):
    layer = layer or tar_of({"file": b"content"})
    return {name: write_layout(root / name, [layer]) for name in names}


def test_repositories_without_tags_draw_a_warning_about_harbor(origin, tmp_path):
    old, storage = client(origin), tmp_path / "storage"
    old.image("tagged", "v1")
    old.image("tagged", None)
    untagged = old.image("library/app", None)
    with one_node(storage) as node:
        (warning,) = admin(node, "health")["warnings"]
        assert "the repository library/app has manifests but no tags. If this is Harbor's" in warning
        assert digest_of(node.registry(), "library/app", untagged.digest) == untagged.digest
        done = attempt(node, "import", storage, "--dry-run")
        assert done.returncode == 0
        assert "from-harbor.md" in done.stderr
        assert "Harbor" not in attempt(node, "import", storage, "--repos", "tagged").stderr


def assert_only_broken_is_skipped(storage, layer, wrapper=()):
    with one_node(storage, wrapper) as node:
        ((image,),) = (source["images"] for source in admin(node, "skipped", "list"))
        assert image["name"] == "app:broken"
        assert f"{sha256(layer)[7:]}/data" in image["reason"]
        assert node.registry().tag_names("app") == ["after", "whole"]

        command = [binary("clusterctl"), "--endpoints", node.grpc, "--output=json", "import", storage, "--map=app=copy"]
        done = run(*wrapper, *command, check=False)
        (image,) = json.loads(done.stdout)["skipped"]
        assert (done.returncode, image["name"]) == (1, "app:broken")
        assert f"{sha256(layer)} cannot be read" in image["reason"]
        assert node.registry().tag_names("copy") == ["after", "whole"]


def push_three(origin):
    """Returns the layer of app:broken."""
    old, layer = client(origin), random.randbytes(900_000)
    old.image("app", "after")
    old.image("app", "broken", [layer])
    old.image("app", "whole")
    return layer


def test_an_image_whose_file_cannot_be_opened_is_skipped(origin, tmp_path):
    layer = push_three(origin)
    next(tmp_path.glob(f"storage/**/{sha256(layer)[7:]}/data")).chmod(0)
    assert_only_broken_is_skipped(tmp_path / "storage", layer, UNPRIVILEGED)


# With mode 444, a directory can be listed, but its entries cannot be examined.
@pytest.mark.parametrize(("mode", "reported"), [(0, "team"), (0o444, "team/bad")])
def test_an_unreadable_directory_is_skipped_unless_it_is_not_selected(origin, tmp_path, mode, reported):
    for name in ("good", "team/bad"):
        client(origin).image(name, "v1")
    (tmp_path / "storage/docker/registry/v2/repositories/team").chmod(mode)
    with one_node() as node:
        command = [*UNPRIVILEGED, binary("clusterctl"), "--endpoints", node.grpc, "import", tmp_path / "storage"]
        done = run(*command, check=False)
        assert (done.returncode, catalog(node)) == (1, {"good"})
        assert f"repositories/{reported}: the directory cannot be read" in done.stderr
        run(*command, "--repos", "good")


def test_a_blob_that_is_out_of_reach_is_not_reported_as_missing(origin, tmp_path):
    old, blobs = client(origin), tmp_path / "storage/docker/registry/v2/blobs/sha256"
    closed, linked = old.image("app", None).digest, old.image("app", "linked").digest
    old.image("app", "good")
    next(blobs.glob(f"*/{closed[7:]}")).chmod(0o444)
    moved = next(blobs.glob(f"*/{linked[7:]}"))
    moved.symlink_to(moved.rename(tmp_path / "elsewhere"))
    with one_node() as node:
        command = [binary("clusterctl"), "--endpoints", node.grpc, "--output=json", "import", tmp_path / "storage"]
        done = run(*UNPRIVILEGED, *command, "--repos", "app", check=False)
        assert (done.returncode, node.registry().tag_names("app")) == (1, ["good"])
    reasons = {image["name"]: image["reason"] for image in json.loads(done.stdout)["skipped"]}
    assert "Permission denied" in reasons[f"app@{closed}"]
    assert "leads out of the source" in reasons["app:linked"]


def test_the_first_start_is_not_misled_by_stray_files_or_a_loop(origin, tmp_path):
    client(origin).image("app", "v1")
    repositories = tmp_path / "storage/docker/registry/v2/repositories"
    for directory in (repositories, repositories / "app/_manifests/tags"):
        (directory / "Icon\r").touch()
    shutil.copytree(repositories / "app", repositories / ".snapshot/app")
    (repositories / "lost+found").mkdir(mode=0)
    for link in ("loop", ".hidden-loop"):
        (repositories / link).symlink_to(".")
    with one_node(tmp_path / "storage", UNPRIVILEGED) as node:
        assert (catalog(node), node.registry().tag_names("app")) == ({"app"}, ["v1"])
        (source,) = admin(node, "skipped", "list")
        assert [image["name"] for image in source["images"]] == ["docker/registry/v2/repositories/loop"]


def test_the_first_start_skips_only_what_is_in_unreadable_directories(origin, tmp_path):
    old, root = client(origin), tmp_path / "storage/docker/registry/v2"
    for name, tag in (("app", "good"), ("app", "hidden"), ("team/bad", "v1"), ("closed/app", "v1")):
        old.image(name, tag)
    lost = old.image("app", "lost").digest
    directories = ["repositories/team", "repositories/app/_manifests/tags/hidden"]
    for directory in (*directories, f"blobs/sha256/{lost[7:9]}/{lost[7:]}"):
        (root / directory).chmod(0)
    # This directory can be listed, but its entries cannot be examined.
    (root / "repositories/closed").chmod(0o444)
    (root / "repositories/linked").symlink_to(tmp_path / "unmounted")
    with one_node(tmp_path / "storage", UNPRIVILEGED) as node:
        assert (catalog(node), node.registry().tag_names("app")) == ({"app"}, ["good"])
        (source,) = admin(node, "skipped", "list")
        skipped = {image["name"].removeprefix("docker/registry/v2/") for image in source["images"]}
        assert skipped == {*directories, "repositories/closed/app", "repositories/linked", "app:lost"}
        assert attempt(node, "health").returncode == 1


@pytest.mark.full
def test_an_image_whose_file_fails_a_checksum_of_btrfs_is_skipped(origin, tmp_path):
    layer, image, mounted = (push_three(origin), tmp_path / "disk.img", tmp_path / "mounted")
    run("truncate", "--size=200M", image)
    run("mkfs.btrfs", "--rootdir", tmp_path / "storage", image)
    with image.open("r+b") as disk:
        disk.seek(disk.read().index(layer[500_000:500_064]))
        disk.write(bytes(64))
    mounted.mkdir()
    run("mount", "-o", "loop,ro", image, mounted)
    try:
        assert_only_broken_is_skipped(mounted, layer)
    finally:
        run("umount", "--lazy", mounted)


def test_linked_repositories_of_zot_are_followed_or_reported(tmp_path):
    root = tmp_path / "zot"
    write_zot(root, "team/app", "ml/model", "ml/deep/er")
    (root / "ml/deep").symlink_to((root / "ml/deep").rename(tmp_path / "third"))
    (root / "ml").symlink_to((root / "ml").rename(tmp_path / "second"))
    (root / "team/app/oci-layout").unlink()
    (root / "config.json").symlink_to(__file__)
    with one_node() as node:
        admin(node, "import", root, "--repos", "*/er")
        assert catalog(node) == {"ml/deep/er"}
        admin(node, "import", root)
        assert catalog(node) == {"team/app", "ml/model", "ml/deep/er"}

        run("tar", "-C", root, "-cf", tmp_path / "zot.tar", ".")
        assert "skipped ml: the path is a link" in refused(node, "import", tmp_path / "zot.tar")
        (root / "unmounted").symlink_to(tmp_path / "nothing")
        (tmp_path / "second/loop").symlink_to(root)
        done = attempt(node, "--output=json", "import", root)
        assert {one["name"] for one in json.loads(done.stdout)["skipped"]} == {"unmounted", "ml/loop"}
        admin(node, "import", root, "--repos", "team/*")

        write_zot(root / "team/app", "inner")
        done = attempt(node, "import", root / "team/app", "--repository", "outer")
        assert (done.returncode, "such as inner, are not imported" in done.stderr) == (0, True)


def test_a_selected_repository_of_zot_that_cannot_be_searched_is_reported(tmp_path):
    write_zot(tmp_path / "zot", "good", "closed")
    (tmp_path / "zot/closed").chmod(0o444)
    with one_node() as node:
        command = [*UNPRIVILEGED, binary("clusterctl"), "--endpoints", node.grpc, "import", tmp_path / "zot"]
        run(*command, "--repos", "good")
        done = run(*command, "--repos", "good", "--repos", "closed", check=False)
    assert (done.returncode, "skipped closed/index.json" in done.stderr) == (1, True)


def test_empty_files_of_zot_get_their_content_from_other_repositories(tmp_path):
    root, layer = tmp_path / "zot", tar_of({"file": random.randbytes(1000)})
    digests = write_zot(root, "base", "team/a", layer=layer)
    for file in (root / "team/a/blobs/sha256").iterdir():
        file.write_bytes(b"")
    with one_node() as node:
        admin(node, "import", root, "--repos", "team/*")
        assert catalog(node) == {"team/a"}
        assert digest_of(node.registry(), "team/a", "v1") == digests["team/a"]
        shutil.rmtree(root / "base")
        assert "skipped team/a:v1" in refused(node, "import", root)
        write_zot(root, "team/b", layer=layer)
        max((root / "team/b/blobs/sha256").iterdir(), key=lambda file: file.stat().st_size).write_bytes(b"")
        assert "is an empty file" in refused(node, "import", root, "--repos", "team/b")


@pytest.mark.parametrize(
    ("directory", "marker", "prefix"),
    [("var/lib/zot", None, ""), ("srv/images", "cache.db", ""), ("srv/images", None, "srv/images/")],
)
def test_a_tar_of_zot_keeps_the_names_of_its_repositories_or_shows_them(tmp_path, directory, marker, prefix):
    write_zot(tmp_path / directory, "team/app", "base", ".sync/unfinished")
    if marker:
        (tmp_path / directory / marker).write_text(".")
    run("tar", "-C", tmp_path, "-cf", tmp_path / "zot.tar", directory)
    with one_node() as node:
        done = attempt(node, "import", tmp_path / "zot.tar")
        assert done.returncode == 0
        assert catalog(node) == {f"{prefix}team/app", f"{prefix}base"}
        assert (f"such as {directory}/base" in done.stderr) == bool(prefix)
