"""Backups: one cut while the cluster goes on, every byte of it back on new machines, and damage told before it matters."""

import contextlib
import json
import os
import random
import shutil
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from faults import whole
from garbage import ask, big_image
from harness.cluster import Cluster, binary, wait_for
from harness.registry import OCI_MANIFEST, check, descriptor, encode, expect, in_parallel, sha256
from harness.shell import environment, run
from operating import WAITING, clusterctl, complete, status
from scenarios import scenario
from sick import SickDisks, sicken

# Whatever nothing needs goes at once, as fast as it can.
GREEDY = """
[raft]
tick_ms = 100
[gc]
interval_ms = 100
grace_ms = 0
quarantine_ms = 0
undelete_ms = 0
verify_interval_ms = 100
[repair]
interval_ms = 200
check_interval_ms = 500
[storage]
inline_max_bytes = 1024
"""
REPAIRING = "\n[repair]\ninterval_ms = 200\ncheck_interval_ms = 500\n"
EMPTY = b"{}"


@contextlib.contextmanager
def place():
    """A directory for backups."""
    with tempfile.TemporaryDirectory(prefix="argosy-backups-") as directory:
        yield Path(directory) / "place"


@contextlib.contextmanager
def fresh(nodes=1, environment=None):
    """New nodes that know nothing and wait; the first of them runs."""
    with Cluster(nodes, WAITING + REPAIRING, members=False, start=False) as cluster:
        first = cluster.nodes[0]
        first.environment |= environment or {}
        first.start()
        first.wait_answers()
        yield cluster


def create(node, to, *more, **named):
    said = clusterctl(node, "--output", "json", "backup", "create", "--to", str(to), *more, **named)
    return said if named.get("check") is False else json.loads(said)


def create_with_manual_collection(node, to, *more):
    """Garbage is collected during this backup, but a cluster that is restored from it collects nothing by itself."""
    clusterctl(node, "config", "set", "gc.enabled=false")
    with ThreadPoolExecutor(1) as pool:
        backup = pool.submit(create, node, to, *more)
        while not backup.done():
            clusterctl(node, "gc", "run")
    clusterctl(node, "config", "unset", "gc.enabled")
    return backup.result()


def restore(node, id, source, *more, **named):
    said = clusterctl(node, "--output", "json", "backup", "restore", id, "--from", str(source), *more, **named)
    return said if named.get("check") is False else json.loads(said)


def verify(source, *ids, **named):
    """It asks no node."""
    said = run(binary("clusterctl"), "--output", "json", "backup", "verify", *ids, "--from", str(source), check=False, **named)
    return said.returncode, json.loads(said.stdout) if said.stdout else {}, said.stderr


def delete(source, *which, **named):
    """What went; it asks no node."""
    return json.loads(run(binary("clusterctl"), "--output", "json", "backup", "delete", *which, "--from", str(source), **named))


def refused(done, *words):
    """A failure that says why on one line."""
    lines = done.stderr.strip().splitlines()
    check(done.returncode not in (0, 101) and len(lines) == 1, f"{done}")
    check(all(word in lines[0] for word in words), f"wanted {words}, got {lines[0]!r}")


def blobs_at(directory):
    """The blob files of a place that are whole; others have a number behind a #."""
    return [path for path in Path(directory).glob("blobs/*/*/*") if "#" not in path.name]


def images(cluster, count, layers=2):
    """Images of small files, each with its tag."""
    registry = cluster.registry()

    def push(number):
        image = registry.image("team/app", layers=0, push=False)
        document = json.loads(image.body)
        image.layers = [os.urandom(random.randrange(2000, 200_000)) for _ in range(layers)]
        for layer in image.layers:
            registry.push_blob("team/app", layer)
        document["layers"] = [descriptor("application/vnd.oci.image.layer.v1.tar", layer) for layer in image.layers]
        image.body = encode(document)
        image.digest = sha256(image.body)
        registry.push_manifest("team/app", f"v{number}", image.body)
        return image

    return dict(zip((f"v{number}" for number in range(count)), in_parallel(push, range(count), 8)))


def revision(response):
    return int(response.header("Argosy-Revision"))


class Writer:
    """Pushes, moves tags, and deletes, one thing after another, and remembers at which log index each took effect."""

    def __init__(self, cluster, number):
        self.registry = cluster.registry()
        self.repository = f"busy/app-{number}"
        self.images, self.changes, self.failure = {}, [], None
        self.thread = threading.Thread(target=self.run)
        self.stopping = threading.Event()
        self.thread.start()

    def run(self):
        try:
            while not self.stopping.is_set():
                self.step()
        except BaseException as error:
            self.failure = error

    def step(self):
        kept = [tag for tag, digest in self.now().items() if tag != "moving"]
        if len(kept) > 6:
            return self.delete(random.choice(kept))
        image = self.push(f"t{len(self.changes)}")
        moved = expect(self.registry.put_manifest(self.repository, "moving", image.body), 201)
        self.changes.append((revision(moved), "moving", image.digest))

    def push(self, tag):
        """Without grace a blob may go before its manifest comes: then all of it once more."""
        while True:
            config, layer = encode({"salt": random.random()}), os.urandom(30_000)
            for data in (config, layer):
                self.registry.push_blob(self.repository, data)
            body = encode({"schemaVersion": 2, "mediaType": OCI_MANIFEST,
                           "config": descriptor("application/vnd.oci.image.config.v1+json", config),
                           "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", layer)]})
            answer = expect(self.registry.put_manifest(self.repository, tag, body), 201, 400, code="MANIFEST_BLOB_UNKNOWN")
            if answer.status == 201:
                break
        image = type("Image", (), {"body": body, "digest": sha256(body), "config": config, "layers": [layer]})
        self.images[image.digest] = image
        self.changes.append((revision(answer), tag, image.digest))
        return image

    def delete(self, tag):
        """The manifest, and with it every tag that points to it."""
        digest = self.now()[tag]
        at = revision(expect(self.registry.request("DELETE", f"/v2/{self.repository}/manifests/{digest}"), 202))
        self.changes.extend((at, other, None) for other, known in self.now().items() if known == digest)

    def now(self, at=None):
        """Where the tags point, at a log index."""
        tags = {}
        for index, tag, digest in self.changes:
            if at is None or index <= at:
                tags[tag] = digest
        return {tag: digest for tag, digest in tags.items() if digest}

    def stop(self):
        self.stopping.set()
        self.thread.join()
        if self.failure:
            raise self.failure


def is_as_at(writer, node, index):
    """Every tag points where it did, every image is whole, and nothing else is there."""
    registry, tags = node.registry(), writer.now(index)
    check(sorted(registry.tag_names(writer.repository)) == sorted(tags), f"node {node.id}: tags of {writer.repository}")
    for tag, digest in tags.items():
        image = writer.images[digest]
        found = registry.manifest(writer.repository, tag)
        check(found.status == 200 and found.body == image.body, f"node {node.id}: {tag} is not {digest} ({found})")
        whole(registry, writer.repository, image, tag)


def history(node, repository, tag):
    told = json.loads(clusterctl(node, "--output", "json", "tag", "history", repository, tag, "--limit", "1000"))
    return [(one["revision"], one["digest"]) for one in told]


@scenario("backup", "a backup while pushes, moves, deletes and collection go on is one cut; a new cluster from it has all of it",
          slow=True)
def cut():
    with Cluster(3, GREEDY) as cluster, place() as directory:
        # Without grace a blob may go before its manifest comes.
        clusterctl(cluster.nodes[0], "gc", "pause", "--reason", "the images are pushed first")
        steady = images(cluster, 40)
        subject = steady["v0"]
        referrer = encode({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": "application/x-note",
                           "config": descriptor("application/vnd.oci.empty.v1+json", EMPTY), "layers": [],
                           "subject": {"mediaType": OCI_MANIFEST, "digest": subject.digest, "size": len(subject.body)}})
        cluster.registry().push_blob("team/app", EMPTY)
        cluster.registry().push_manifest("team/app", None, referrer)
        clusterctl(cluster.nodes[0], "gc", "resume")
        writers = [Writer(cluster, number) for number in range(4)]
        wait_for(lambda: all(writer.failure or len(writer.changes) > 8 for writer in writers), "something to back up", 120)
        ways = (create, create_with_manual_collection, create)
        made = [way(node, directory, "--parallel", "2") for way, node in zip(ways, cluster.nodes)]
        backup, index = made[1], made[1]["log_index"]
        # What is deleted now is in the backup only.
        time.sleep(2)
        wait_for(lambda: any(writer.failure or writer.now(index) != writer.now() for writer in writers), "a later change", 60)
        wait_for(lambda: ask(cluster.nodes[0], "gc", "status")["collected"]["blobs"] > 20, "garbage to collect", 60)
        for writer in writers:
            writer.stop()
        check(made[2]["written_blobs"] < made[0]["written_blobs"], f"everything was copied again: {made}")
        code, told, errors = verify(directory)
        check(code == 0 and len(told["backups"]) == 3, f"{told} {errors}")
        check_history = {writer.repository: history(cluster.nodes[0], writer.repository, "moving") for writer in writers}
        with fresh(3) as new:
            first, *others = new.nodes
            done = restore(first, backup["id"], directory)
            check(done["missing"] == [] and done["restored_blobs"] == backup["blobs"], f"{done} of {backup}")
            check(done["cluster_id"] != backup["cluster_id"], f"the name of the old cluster: {done}")
            first.wait_ready()
            clusterctl(first, "check")
            for node in cluster.nodes[1:]:
                stranger = clusterctl(first, "member", "add", f"{node.id}={node.grpc}", check=False)
                check(stranger.returncode != 0 and "another cluster" in stranger.stderr, f"an old node was added: {stranger}")
            for node in others:
                node.start()
                node.wait_answers()
                clusterctl(first, "member", "add", f"{node.id}={node.grpc}")
            wait_for(lambda: complete(first, 3), "three copies of everything", 120)
            for node in new.nodes:
                node.wait_ready()
                for writer in writers:
                    is_as_at(writer, node, index)
                for tag, image in steady.items():
                    whole(node.registry(), "team/app", image, tag)
                listed = node.registry().referrer_list("team/app", subject.digest)
                check([one["digest"] for one in listed] == [sha256(referrer)], f"referrers {listed}")
            for repository, known in check_history.items():
                wanted = [one for one in known if one[0] <= index]
                found = history(first, repository, "moving")
                check(found == wanted, f"the history of {repository} is {found[:3]}, not {wanted[:3]}")
            # It is a cluster like any other.
            later = new.registry().image("team/app", "later")
            whole(others[0].registry(), "team/app", later, "later")
            clusterctl(first, "check")
            for node in new.nodes:
                node.stop()
            data = [str(node.directory / "data") for node in new.nodes]
            run(binary(), "fsck", "--data", *data)


@scenario("backup-incremental", "a second backup copies only blobs that are not there; deleted, it takes only its own along")
def incremental():
    with Cluster(3) as cluster, place() as directory:
        images(cluster, 5)
        rules = cluster.directory / "rules.toml"
        rules.write_text('[[rule]]\nrepositories = "team/*"\nacknowledge = "all"\n')
        clusterctl(cluster.nodes[0], "placement", "set", str(rules))
        first = create(cluster.nodes[0], directory)
        check((first["blobs"], first["written_blobs"]) == (15, 15), f"first {first}")
        check(len(blobs_at(directory)) == 15, "other blobs at the place")
        more = big_image(cluster.registry(), "team/other", "new")
        second = create(cluster.nodes[1], f"file://{directory}")
        check((second["blobs"], second["written_blobs"]) == (17, 2), f"second {second}")
        check(second["log_index"] > first["log_index"] and second["id"] >= first["id"][:15], f"{first} {second}")
        listed = json.loads(run(binary("clusterctl"), "--output", "json", "backup", "list", "--from", directory))
        check(sorted(one["id"] for one in listed) == sorted([first["id"], second["id"]]), f"list {listed}")
        name = status(cluster.nodes[0])["cluster_id"]
        check(all(one["complete"] and one["cluster_id"] == name for one in listed), f"list {listed}")
        table = run(binary("clusterctl"), "backup", "list", "--from", directory)
        check(all(word in table for word in ("ID", "CLUSTER", first["id"], second["id"])), table)
        # The first one is still what it was.
        with fresh() as new:
            done = restore(new.nodes[0], first["id"], directory)
            check((done["restored_blobs"], done["rules_restored"], done["rules_left_out"]) == (15, 1, 0), f"{done}")
            new.nodes[0].wait_ready()
            check(len(ask(new.nodes[0], "placement", "rules")["rule"]) == 1, "the rule did not come back")
            rules.write_text(run(binary("clusterctl"), "backup", "rules", first["id"], "--from", directory))
            clusterctl(new.nodes[0], "placement", "set", str(rules))
            kept = [ask(one.nodes[0], "placement", "rules")["rule"] for one in (cluster, new)]
            check(len(kept[0]) == 1 and kept[0] == kept[1], f"{kept}")
            expect(new.registry().manifest("team/other", more.digest), 404)
        would = delete(directory, second["id"], "--dry-run")
        check((would["backups"], would["blobs"]) == ([second["id"]], 2) and len(blobs_at(directory)) == 17, f"{would}")
        gone = delete(directory, second["id"])
        check((gone["blobs"], gone["bytes"]) == (2, would["bytes"]) and len(blobs_at(directory)) == 15, f"{gone}")
        third = create(cluster.nodes[2], directory)
        check(third["written_blobs"] == 2, f"third {third}")
        gone = delete(directory, "--keep", "1")
        check((gone["backups"], gone["blobs"]) == ([first["id"]], 0), f"{gone}")
        code, told, errors = verify(directory)
        check(code == 0 and told["backups"] == [third["id"]], f"{told} {errors}")


@scenario("backup-damage", "verify names what is wrong with a backup, and restore refuses it before it changes anything")
def damage():
    with Cluster(1) as cluster, place() as directory:
        made = images(cluster, 4)
        backup = create(cluster.nodes[0], directory)["id"]
        at = directory / "backups" / backup
        check(verify(directory, backup)[0] == 0, "an intact backup")
        blob = blobs_at(directory)[3]
        large = next(path for path in blobs_at(directory) if path.stat().st_size > 2000 and path != blob)
        flip = lambda path: path.write_bytes(bytes([path.read_bytes()[0] ^ 1]) + path.read_bytes()[1:])
        cuts = lambda path: path.write_bytes(path.read_bytes()[:-1])
        halves = lambda path: path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
        with fresh() as new:
            node = new.nodes[0]
            for path, harm, words in [
                (large, flip, (large.name, "does not match its digest")),
                (large, cuts, (large.name, "bytes instead of")),
                (blob, Path.unlink, (blob.name, "is missing")),
                (at / "state", cuts, (f"{backup}/state has", "bytes instead of")),
                (at / "state", flip, (f"{backup}/state does not match its checksum",)),
                (at / "state", Path.unlink, (f"{backup}/state is missing",)),
                (at / "blobs", cuts, (f"{backup}/blobs has",)),
                (at / "blobs", flip, (f"{backup}/blobs does not match its checksum",)),
                (at / "backup.json", halves, ("backup.json is damaged",)),
                (at / "backup.json", Path.unlink, ("is incomplete",)),
            ]:
                good = path.read_bytes()
                harm(path)
                code, told, errors = verify(directory, backup)
                said = " ".join(told.get("problems", [])) + errors
                check(code == 1 and all(word in said for word in words), f"{path.name}: {code} {said}")
                refused(restore(node, backup, directory, check=False), *words)
                path.write_bytes(good)
            code, told, _ = verify(directory)
            check(code == 0 and told["backups"] == [backup], f"whole again: {told}")
            # One that was never finished is named, and in nobody's way.
            shutil.copytree(at, directory / "backups/20200101T000000Z-00000000")
            (directory / "backups/20200101T000000Z-00000000/backup.json").unlink()
            code, told, _ = verify(directory)
            check(code == 0 and told["incomplete"] == ["20200101T000000Z-00000000"], f"{told}")
            refused(restore(node, "19990101T000000Z-00000000", directory, check=False), "there is no backup")
            refused(restore(node, "../x", directory, check=False), "is not a valid backup ID")
            # What is left of a damaged one comes back when it is asked for.
            good = large.read_bytes()
            flip(large)
            done = restore(node, backup, directory, "--allow-missing")
            check(len(done["missing"]) == 1 and large.name in done["missing"][0], f"{done}")
            node.wait_ready()
            for tag, image in made.items():
                if large.name not in image.body.decode():
                    whole(node.registry(), "team/app", image, tag)
            # And the rest of it later.
            large.write_bytes(good)
            check(restore(node, backup, directory)["restored_blobs"] == 1, "the repaired blob")
            for tag, image in made.items():
                whole(node.registry(), "team/app", image, tag)
            refused(restore(cluster.nodes[0], backup, directory, check=False), "belongs to cluster", "empty data directory")


def killed_when(node, arguments, condition):
    """A clusterctl that is killed in the middle of its work."""
    command = [binary("clusterctl"), "--endpoints", node.grpc, "backup", *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                          env=environment()) as process:
        try:
            wait_for(lambda: condition() or process.poll() is not None, "it has begun", 60)
            check(process.poll() is None, f"it ended by itself with {process.returncode}")
        finally:
            process.kill()


@scenario("backup-killed", "create and restore are killed in the middle, and the node with them: repeated, all is well")
def killed():
    with SickDisks() as cluster, place() as directory:
        made = images(cluster, 60)
        first = cluster.nodes[0]
        # After the first blobs each takes so long that it is killed before the last, however late.
        in_parallel(lambda node: sicken(node, "fetch_before_send=40*off->return(delay 1000)"), cluster.nodes)
        killed_when(first, ["create", "--to", directory, "--parallel", "1"], lambda: len(blobs_at(directory)) > 30)
        in_parallel(sicken, cluster.nodes)
        had = len(blobs_at(directory))
        check(30 < had < 180, f"{had} blobs were copied")
        listed = json.loads(run(binary("clusterctl"), "--output", "json", "backup", "list", "--from", directory))
        check([one["complete"] for one in listed] == [False], f"{listed}")
        backup = create(first, directory)
        check(had - 2 <= 180 - backup["written_blobs"] <= had + 2, f"{had} blobs were there: {backup}")
        # Who dies while it deletes costs no backup a blob, and holds the next one up for a while only.
        stuck = directory / "backups/0"
        stuck.mkdir()
        os.mkfifo(stuck / "backup.json")  # Nobody writes, so whoever reads it waits to be killed.
        killed_when(first, ["delete", "--keep", "1", "--from", directory], lambda: (directory / "deleting").exists())
        shutil.rmtree(stuck)
        again = create(first, directory)
        works = [lambda: create(first, directory), lambda: delete(directory, again["id"], listed[0]["id"])]
        both = in_parallel(lambda work: work(), works, 2)
        check(both[0]["written_blobs"] == 0 and both[1]["blobs"] == 0, f"{both}")
        code, told, errors = verify(directory)
        check(code == 0 and len(told["backups"]) == 2, f"{told} {errors}")
        id = backup["id"]
        with fresh() as new:
            node = new.nodes[0]
            node.stop()
            # The node dies when the state is there and not in its place yet.
            points = node.directory / "failpoints"
            points.write_text("snapshot_install_before_swap=return(abort)")
            node.environment["FAILPOINTS_FILE"] = str(points)
            node.start()
            node.wait_answers()
            died = restore(node, id, directory, check=False)
            check(died.returncode != 0, f"{died}")
            node.kill()
            points.write_text("restore_before_count=40*off->return(delay 1000)")
            node.start()
            node.wait_answers()
            killed_when(node, ["restore", id, "--from", directory, "--parallel", "1"], lambda: held(node) > 20)
            node.kill()
            points.write_text("")
            node.start()
            node.wait_ready()
            done = restore(node, id, directory)
            check(0 < done["restored_blobs"] < 160 and done["missing"] == [], f"{done}")
            check(done["restored_blobs"] + done["present_blobs"] == 180, f"{done}")
            for tag, image in made.items():
                whole(node.registry(), "team/app", image, tag)
            check(restore(node, id, directory)["restored_blobs"] == 0, "it was there already")
            refused(restore(node, id[:-1] + "x", directory, check=False), "there is no backup")
            clusterctl(node, "check")
            check(status(node)["missing_copies"] == 0, "copies are missing")


def held(node):
    """Blobs counted on the node; one that waits counts none."""
    nodes = status(node)["nodes"]
    return nodes[0].get("blobs", 0) if nodes else 0
