"""After a lost quorum every surviving blob is kept, and what is lost is named."""

import random
import shutil

import pytest

from backups import create
from edges import WithEdge
from faults import patiently, whole
from harness.cluster import Cluster, binary, wait_for
from harness.network import Network
from harness.probes import admin, samples
from harness.registry import OCI_INDEX, OCI_LAYER, descriptor, encode, expect, in_parallel, sha256
from harness.shell import run
from healing import blob_files, flip_a_bit
from operating import clusterctl, complete
from recovering import configure, recover

REPO = "team/app"
FAST_REPAIR = "[repair]\ninterval_ms = 200\n"


def push(node, tag):
    """An image with a layer that is large enough to be a file; its config is stored inline."""
    registry, layer = node.registry(), random.randbytes(200_000)
    image = registry.image(REPO, layers=0, push=False)
    registry.push_blob(REPO, layer)
    image.body = image.body.replace(b'"layers":[]', b'"layers":' + encode([descriptor(OCI_LAYER, layer)]))
    image.layers, image.digest = [layer], registry.push_manifest(REPO, tag, image.body)
    return image


def blobs(image):
    return {sha256(data) for data in (image.config, *image.layers)}


def salvage(source, target):
    return run(binary(), "salvage", "--config", source.directory / "config.toml", "--to", target.grpc, check=False)


def broken_tags(report):
    assert report["broken"]["complete"]
    return {image["tag"] for image in report["broken"]["images"]}


def recovered(cluster, asked):
    """Follows the plan up to the start of the chosen node."""
    wait_for(lambda: clusterctl(asked, "recover"), "a recovery plan", 30)
    plan = admin(asked, "recover")
    for node in cluster.nodes:
        node.kill()
    chosen = cluster.nodes[plan["node"] - 1]
    done = recover(chosen, *map(str, plan["without"]))
    assert done.returncode == 0, done.stderr
    chosen.start()
    chosen.wait_ready()
    return plan, chosen


@pytest.mark.full
def test_five_voters_lose_three(tmp_path):
    with Cluster(5, FAST_REPAIR) as cluster:
        # Through the nodes that will die, so that some blobs are on no survivor.
        pushes = {f"v{number}": cluster.nodes[2 + number % 3] for number in range(18)}
        images = {tag: patiently(lambda tag=tag: push(pushes[tag], tag)) for tag in pushes}
        asked = cluster.nodes[0]
        wait_for(lambda: complete(asked, 3), "three copies of every blob", 60)
        patiently(lambda: create(asked, tmp_path))
        for node in cluster.nodes[:2]:
            node.kill()
        images["late"] = patiently(lambda: push(cluster.nodes[2], "late"))
        for node in cluster.nodes[:2]:
            node.start()
        cluster.wait_ready()

        def on_no_survivor(digest):
            copies = patiently(lambda: admin(asked, "placement", "explain", digest))["copies"]
            return not {copy["node"] for copy in copies} & {1, 2}

        digests = sorted(set().union(*map(blobs, images.values())))
        gone = {
            digest for digest, is_gone in zip(digests, in_parallel(on_no_survivor, digests, 4), strict=True) if is_gone
        }
        assert blobs(images["late"]) <= gone
        for node in cluster.nodes[2:]:
            node.kill()

        plan, chosen = recovered(cluster, asked)
        (other,) = (cluster.nodes[number - 1] for number in plan["survivors"])
        assert plan["blobs_elsewhere"] > plan["blobs_on_no_survivor"] == len(gone)
        assert salvage(other, chosen).returncode == 0
        assert admin(chosen, "status")["unavailable_blobs"] == len(gone)
        for number in plan["without"]:
            clusterctl(chosen, "member", "remove", number, "--force")
        broken = {tag for tag, image in images.items() if blobs(image) & gone}
        assert broken_tags(admin(chosen, "status")) == broken_tags(admin(chosen, "repair", "status")) == broken
        assert samples(chosen)["argosy_heal_lost_blobs"] == len(gone)

        filled = clusterctl(chosen, "backup", "fill", "--from", tmp_path, check=False)
        assert (filled.returncode, filled.stderr) == (1, "clusterctl: 2 blobs remain lost\n")
        assert_only_late_is_lost(chosen, images["late"])

        # A dead machine's disk turns out to be readable, but for its Raft state.
        for name in ("raft", "state"):
            shutil.rmtree(cluster.nodes[2].directory / "data" / name)
        assert "salvaged 2 blobs" in salvage(cluster.nodes[2], chosen).stdout
        assert admin(chosen, "health")["healthy"]
        for tag, image in images.items():
            whole(chosen.registry(), REPO, image, tag)


def assert_only_late_is_lost(node, image):
    line = f"image {REPO}:late needs lost blobs"
    assert line in clusterctl(node, "status")
    assert line in clusterctl(node, "repair", "status")
    health = clusterctl(node, "health", check=False)
    assert (health.returncode, health.stdout.splitlines()[0]) == (1, line)
    named = [series for series in samples(node) if series.startswith("argosy_heal_broken_image")]
    assert named == [f'argosy_heal_broken_image{{repository="{REPO}",tag="late"}}']
    response = expect(node.registry().blob(REPO, sha256(image.config)), 404, code="BLOB_UNKNOWN")
    assert b"is lost" in response.body
    node.stop()
    checked = run(binary(), "fsck", "--data", node.directory / "data", check=False)
    assert checked.returncode == 1
    assert f"image {REPO}:late needs a lost blob" in checked.stdout
    node.start()
    node.wait_ready()


@pytest.mark.full
def test_a_witness_is_recovered_and_a_new_node_receives_the_blobs():
    with Cluster(4, FAST_REPAIR, start=False) as cluster:
        holder, other, witness, new = cluster.nodes
        configure(cluster, holder, other, witness)
        witness.environment["ARGOSY__NODE__BLOBS"] = "none"
        for node in (holder, other, witness):
            node.start()
        for node in (holder, other, witness):
            node.wait_ready()
        image = patiently(lambda: push(holder, "v1"))
        whole(witness.registry(), REPO, image, "v1")
        for node in (holder, other):
            node.kill()
        wait_for(lambda: "That node is a witness" in clusterctl(witness, "recover"), "a recovery plan", 30)
        recovered(cluster, witness)
        refused = salvage(holder, witness)
        assert (refused.returncode, "holds no blobs" in refused.stderr) == (1, True)
        configure(cluster, witness)
        new.start()
        new.wait_answers()
        clusterctl(witness, "member", "add", f"4={new.grpc}")
        new.wait_ready()
        assert "salvaged 2 blobs" in salvage(holder, new).stdout
        whole(new.registry(), REPO, image, "v1")


@pytest.mark.full
def test_a_running_node_salvages_its_own_trash():
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        image = push(node, "v1")
        digest = sha256(image.layers[0])
        (path,) = blob_files(node)
        trash = node.directory / "data/blobs/trash"
        trash.mkdir(exist_ok=True)
        path.rename(trash / digest.replace(":", "-"))
        wait_for(lambda: node.registry().blob(REPO, digest).status == 404, "the blob is lost", 20)
        assert "salvaged 1 blob " in salvage(node, node).stdout
        whole(node.registry(), REPO, image, "v1")


@pytest.mark.full
def test_an_edge_cache_is_salvaged(request):
    network = Network()
    request.addfinalizer(network.close)
    with WithEdge(network) as cluster:
        *voters, edge = cluster.nodes
        for node in cluster.nodes:
            node.start()
        edge.wait_answers()
        clusterctl(voters[0], "member", "add", f"4={edge.grpc}")
        image = push(voters[0], "v1")
        whole(edge.registry(), REPO, image, "v1")
        wait_for(lambda: samples(edge)["argosy_cache_blobs"] == 2, "the edge has cached the image", 20)
        for node in voters[1:]:
            node.kill()
        for path in blob_files(voters[0]):
            path.unlink()
        plan, chosen = recovered(cluster, voters[0])
        assert plan["survivors"] == [edge.id]
        expect(chosen.registry().blob(REPO, sha256(image.layers[0])), 503, 404)
        wait_for(lambda: broken_tags(admin(chosen, "status")) == {"v1"}, "the missing file is noticed", 20)
        assert "salvaged 1 blob " in salvage(edge, chosen).stdout
        whole(chosen.registry(), REPO, image, "v1")


def test_a_damaged_last_copy_is_named_by_its_index_and_filled(tmp_path):
    with Cluster(1, FAST_REPAIR) as cluster:
        (node,) = cluster.nodes
        registry, image = node.registry(), push(node, None)
        registry.push_manifest(REPO, "multi", registry.index(image), OCI_INDEX)
        create(node, tmp_path)
        (path,) = blob_files(node)
        flip_a_bit(path)
        # A read finds it, not a scrub.
        run("curl", "--silent", f"{node.url}/v2/{REPO}/blobs/{sha256(image.layers[0])}", check=False)
        wait_for(lambda: broken_tags(admin(node, "status")) == {"multi"}, "the index is named", 20)
        assert admin(node, "scrub", "status")["nodes"][0]["bad"] == 1
        assert admin(node, "backup", "fill", "--from", tmp_path)["restored_blobs"] == 1
        whole(registry, REPO, image)
        assert admin(node, "health")["healthy"]
