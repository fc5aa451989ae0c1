"""`clusterctl import`, of what real tools write."""

import json
import secrets
import shlex
import shutil
from pathlib import Path

import pytest

from harness.daemons import daemon
from harness.http_raw import Client
from harness.images import root_file_system, tar_of, write_layout
from harness.ports import free_ports
from harness.registry import OCI_INDEX, Registry, sha256
from harness.shell import run


def test_docker_runs_what_docker_saved(far, name):
    salt, saved = secrets.token_hex(8), f"registry.example.com/{name}/app:v1"
    run("tar", "-C", root_file_system(Path("root"), salt), "-cf", "root.tar", ".")
    run("docker", "import", "root.tar", saved)
    run("sh", "-c", f"docker save {saved} | gzip -1 | {shlex.join(far.command('import', '-'))}")
    run("docker", "rmi", saved)
    pulled = f"{far.cluster.nodes[0].host}/{name}/app:v1"
    assert run("docker", "run", "--rm", "--network=none", pulled, "/bin/cat", "/salt") == salt
    run("docker", "rmi", pulled)


@pytest.mark.parametrize("compress", ["cat", "zstd", "xz", "bzip2"])
def test_an_old_docker_archive_keeps_its_image_id(far, name, compress):
    layer = tar_of({"file": name.encode()})
    write_layout("layout", [layer])
    run(
        "skopeo",
        "copy",
        "--additional-tag",
        f"{name}/app:latest",
        "oci:layout:v1",
        f"docker-archive:old.tar:{name}/app:v1",
    )
    run("sh", "-c", f"{compress} < old.tar > saved")
    assert far.admin("import", "saved")["added"] == 2
    saved = json.loads(run("tar", "-xOf", "old.tar", "manifest.json"))[0]
    assert far.registry.manifest(f"{name}/app", "latest").json()["config"]["digest"][7:] + ".json" == saved["Config"]
    far.registry.holds(f"{name}/app", sha256(layer), layer)
    assert far.admin("import", "saved")["sent_blobs"] == 0


def test_a_file_may_be_repeated_if_it_is_equal_and_cosigns_layout_gets_its_tags(far, name):
    image, signature = (write_layout(folder, [tar_of({folder: name.encode()})]) for folder in ("layout", "sigs"))
    shutil.copytree("sigs/blobs", "layout/blobs", dirs_exist_ok=True)
    entries = [
        json.loads(Path(folder, "index.json").read_text())["manifests"][0]
        | {"annotations": {"kind": f"dev.cosignproject.cosign/{kind}"}}
        for folder, kind in (("layout", "image"), ("sigs", "sigs"))
    ]
    Path("layout/index.json").write_text(json.dumps({"manifests": entries}))
    run("tar", "-C", "layout", "-cf", "twice.tar", ".", "./index.json")
    run("tar", "-C", "layout", "-rf", "twice.tar", "blobs")
    far.admin("import", "twice.tar", "--repository", f"{name}/app")
    assert far.tags(name) == {f"{name}/app:{image.replace(':', '-')}.sig": signature}
    run("tar", "-C", "sigs", "-rf", "twice.tar", "index.json")
    assert "two different files" in far.refusal("import", "twice.tar", "--repository", f"{name}/app")


def test_layouts_are_named_by_a_flag_or_as_zot_does(far, name):
    digests = {
        f"{name}/{app}:v1": write_layout(f"zot/{name}/{app}", [tar_of({app: name.encode()})]) for app in ("a", "b/c")
    }
    assert "--repository" in far.refusal("import", f"zot/{name}/a")
    far.admin("import", f"zot/{name}/a", "--repository", f"{name}/a")
    assert far.admin("import", "zot")["added"] == 1
    assert far.tags(name) == digests


def test_the_storage_of_dockers_registry_is_imported_except_for_damaged_images(far, name):
    (port,) = free_ports(1)
    storage = {"filesystem": {"rootdirectory": str(Path("data").absolute())}}
    Path("config.yml").write_text(
        json.dumps({"version": "0.1", "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}})
    )
    with daemon(Path("log"), ("127.0.0.1", port), "docker-registry", "serve", "config.yml"):
        old, app = Registry(Client([f"http://127.0.0.1:{port}"])), f"{name}/team/app"
        replaced, current, child, damaged, lost = (old.image(app, tag) for tag in ("v1", "v1", None, "damaged", "lost"))
        index = old.push_manifest(app, "multi", old.index(child), OCI_INDEX)
    (file,) = Path("data").glob(f"**/blobs/sha256/*/{sha256(damaged.layers[0])[7:]}/data")
    file.write_bytes(bytes(file.stat().st_size))
    (file,) = Path("data").glob(f"**/blobs/sha256/*/{sha256(lost.layers[0])[7:]}/data")
    file.unlink()

    done = run(*far.command("--output", "json", "import", "data"), check=False)
    assert (done.returncode, {one["name"] for one in json.loads(done.stdout)["skipped"]}) == (
        1,
        {f"{app}:damaged", f"{app}:lost"},
    )
    assert far.tags(name) == {f"{app}:v1": current.digest, f"{app}:multi": index}
    assert far.registry.manifest(app, replaced.digest).body == replaced.body
