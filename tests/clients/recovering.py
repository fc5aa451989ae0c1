"""The quorum is lost for good: one node goes on as another cluster, and what is lost is listed."""

import json
import shutil

from faults import whole
from harness.cluster import Cluster, binary, wait_for
from harness.registry import check, expect, sha256
from harness.secret import NO_SECRET
from harness.shell import run
from healing import blob_files
from operating import WAITING, clusterctl, complete, status
from scenarios import scenario

SETTINGS = "[repair]\ninterval_ms = 200\ncheck_interval_ms = 500\n"
BLOB_BYTES = 300_000


def recover(node, *lost):
    return run(binary(), "recover", "--config", str(node.directory / "config.toml"), "--without", ",".join(lost), check=False)


def wait_until_fenced(node):
    """Fails if the node is ever ready. It closes its connections while it fences itself, so single probes may break."""
    statuses = set()

    def is_fenced():
        response = node.registry().request("GET", "/readyz")
        statuses.add(response.status)
        return b"fenced" in response.body

    wait_for(is_fenced, f"node {node.id} fences itself", 30)
    check(statuses == {503}, f"a node of the old cluster responded with {statuses}")


@scenario("recover", "two of three disks are lost: the third goes on alone, lists what is lost, and grows again")
def recovered():
    with Cluster(5, SETTINGS, start=False) as cluster:
        first, second, third, *new = cluster.nodes
        configure(cluster, first, second, third)
        for node in (first, second, third):
            node.start()
        cluster.wait_ready()
        images = {f"v{number}": cluster.registry().image("team/app", f"v{number}", layers=2) for number in range(5)}
        wait_for(lambda: complete(first, 3), "three copies of every blob", 60)
        lost = bytes(BLOB_BYTES)
        digest = second.registry().push_blob("team/app", lost)
        # What node 1 has not heard of it cannot miss.
        expect(first.registry().blob("team/app", digest, "HEAD"), 200)
        old_name = status(first)["cluster_id"]
        check("locked by another process" in recover(first, "2", "3").stderr, "while it runs")
        for node in (second, third):
            early = clusterctl(first, "recover", check=False)
            check(early.returncode == 1 and "the quorum is not lost" in early.stderr, f"{early}")
            node.stop()
        wait_for(lambda: "argosy recover --config FILE --without 2,3" in clusterctl(first, "recover"), "a plan", 30)
        # It has the same to say after a start without a quorum.
        first.restart()
        first.wait_answers()
        plan = json.loads(clusterctl(first, "--output", "json", "recover"))
        check((plan["node"], plan["silent"]) == (1, [2, 3]) and plan["last_log_index"] > len(images), f"{plan}")
        first.stop()
        # Nobody but the lost nodes has this one.
        for path in blob_files(first):
            if path.name == sha256(lost).split(":")[1]:
                path.unlink()
        shutil.rmtree(third.directory / "data")
        wrong = recover(first, "2")
        check(wrong.returncode == 1 and "the other voters are 2,3" in wrong.stderr, f"{wrong}")
        done = recover(first, "2", "3")
        give_up = [line.strip() for line in done.stdout.splitlines() if "member remove" in line]
        check(done.returncode == 0 and len(give_up) == 2, f"{done}")
        check(recover(first, "2", "3").returncode == 0, "it cannot be repeated")
        first.start()
        first.wait_ready()
        check(status(first)["cluster_id"] != old_name, "the old cluster has its name still")
        for tag, image in images.items():
            whole(first.registry(), "team/app", image, tag)
        images["after"] = first.registry().image("team/app", "after")
        # The other one was not that lost: it finds no cluster of its own any more.
        second.start()
        second.wait_answers()
        wait_until_fenced(second)
        second.stop()
        wait_for(lambda: status(first)["nodes"][0]["ready"], "node 1 is ready", 30)
        # Node 1 counts its deleted copy until it has checked its directory.
        wait_for(lambda: unavailable_blobs(first) == 1, "node 1 misses the blob", 30)
        given_up = []
        for command in give_up:
            # As printed, without the variables of the harness.
            wait_for(lambda: removed(command, given_up), f"{command} succeeds", 30)
        lost_blobs = {blob["digest"] for blob in given_up if blob["copies"] == 0}
        check(lost_blobs == {digest}, f"given up: {given_up}")
        # Pushed again, it is whole again.
        first.registry().push_blob("team/app", lost)
        for node in new:
            node.start()
            node.wait_answers()
            clusterctl(first, "member", "add", f"{node.id}={node.grpc}")
        wait_for(lambda: complete(first, 3), "three copies of everything", 60)
        for node in (first, *new):
            for tag, image in images.items():
                whole(node.registry(), "team/app", image, tag)
            node.registry().holds("team/app", digest, lost)
        clusterctl(first, "check")


def configure(cluster, *members):
    """The first nodes form a cluster, the others wait to be added."""
    listed = "".join(f'    {{ id = {node.id}, grpc = "{node.grpc}" }},\n' for node in members)
    for node in cluster.nodes:
        text = cluster.configuration(node, "").split("[cluster]")[0]
        members_text = f"[cluster]\nmembers = [\n{listed}]\n\n" if node in members else WAITING + "\n"
        (node.directory / "config.toml").write_text(text + members_text + SETTINGS)


def unavailable_blobs(node):
    report = json.loads(clusterctl(node, "--output", "json", "repair", "status", check=False).stdout)
    return report["nodes"][0]["unavailable_blobs"]


def removed(command, given_up):
    said = run(binary("clusterctl"), *command.split()[1:], "--output", "json", check=False, **NO_SECRET)
    if said.returncode == 0:
        given_up.extend(json.loads(said.stdout)["given_up"])
    return said.returncode == 0
