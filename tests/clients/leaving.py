"""Nodes that leave for good: drained and removed while the others serve, dead and removed, refused and forced."""

import glob
import json
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from email.utils import parsedate_to_datetime

from faults import patiently, whole
from harness.background import Background
from harness.cluster import Cluster, binary, wait_for
from harness.machines import Apart, Machines
from harness.registry import check, expect, sha256
from harness.shell import environment
from healing import blob_files
from operating import WAITING, clusterctl, complete, status
from scenarios import scenario
from sick import sicken

NETWORK = "203.0.113"
# A node is down after six seconds of silence. Log time passes in small steps, so that it is never much sooner.
SOON = "[raft]\ntick_ms = 500\n[repair]\ninterval_ms = 200\nsuspect_after_ms = 3000\ndown_after_ms = 3000\n"


class Pushes(Background):
    """Pushes images through the given nodes, one after the other, until the end. None may fail, or, when nodes die
    meanwhile, none when it is tried again through the others."""

    def __init__(self, nodes, prefix, attempts=1):
        super().__init__([self.push])
        self.nodes, self.prefix, self.images, self.failures = nodes, prefix, {}, []
        # Only a node that died, or was cut off, is given up soon.
        self.attempts, self.timeout = attempts, 10 if attempts > 1 else 60

    def push(self, _number):
        number = 0
        while not self.stopping.is_set():
            number += 1
            errors = []
            while len(errors) < self.attempts:
                node, tag = self.nodes[(number + len(errors)) % len(self.nodes)], f"{self.prefix}{number}"
                try:
                    self.images[tag] = node.registry(self.timeout).image("team/app", tag, layers=2)
                    break
                except Exception as error:
                    errors.append(f"node {node.id}: {error}")
                    time.sleep(0.5 * (self.attempts > 1))
            else:
                self.failures.append("; ".join(errors[-3:]))

    def __exit__(self, kind, *_):
        try:
            wait_for(lambda: kind or self.images or self.failures, "a first push", 60)
        finally:
            super().__exit__()
        if kind is None:
            check(not self.failures, f"{len(self.failures)} pushes failed: {self.failures[:3]}")
            check(self.images, "nothing was pushed meanwhile")


def ctl(node, *arguments):
    return json.loads(patiently(lambda: clusterctl(node, "--output", "json", *arguments)))


def members(node):
    return [member["id"] for member in ctl(node, "member", "list")]


def refused(node, words, *arguments):
    """One clear line, the documented exit code; besides how far the node is, and what it says while it tries again."""
    def ask():
        said = clusterctl(node, *arguments, check=False)
        check(said.returncode == 1 and words in said.stderr, f"{arguments}: {said.returncode}, {said.stderr!r}")
        lines = [line for line in said.stderr.strip().splitlines()
                 if not line.startswith("node ") and not line.endswith("; retrying")]
        check(len(lines) == 1, f"{arguments} said {said.stderr!r}")

    patiently(ask)


def leader_among(node, *wanted):
    """Has one of these nodes lead."""
    leaders = []

    def one_leads():
        leaders.append(status(node)["leader"])
        if leaders[-1] not in (None, *wanted):
            clusterctl(node, "leader", "transfer", str(wanted[0]))
        return leaders[-1] in wanted

    wait_for(one_leads, f"one of the nodes {wanted} leads", 60)
    return leaders[-1]


@scenario("member-remove", "a node is drained and removed while pushes go on, and its number and its data are not taken back")
def member_remove():
    with Cluster(4, SOON) as cluster:
        *staying, leaving = cluster.nodes
        first, second, _ = staying
        # The leader removes others, and is removed by the next one.
        leader_among(first, 4)
        images = {f"v{number}": cluster.registry().image("team/app", f"v{number}", layers=2) for number in range(8)}
        refused(second, "node 4 is not draining", "member", "remove", "4")
        refused(second, "node 9 is not a member", "member", "remove", "9")
        refused(second, "node 9 is not a member", "member", "drain", "9")
        check(clusterctl(first, "member", "remove", check=False).returncode == 2, "half a command was taken")
        with Pushes(cluster.nodes, "draining") as pushes:
            begun = ctl(second, "member", "drain", "4", "--no-wait")
            check(begun["state"] == "draining", f"{begun}")
            check(ctl(first, "member", "drain", "4", "--undo")["state"] == "up", "a drain was not taken back")
            drained = ctl(second, "member", "drain", "4", "--timeout", "600")
            check(drained["needed_blobs"] == drained["needed_bytes"] == 0, f"{drained}")
        images.update(pushes.images)
        check(members(first) == [1, 2, 3, 4], "drained is not removed")
        with Pushes(staying, "removed") as pushes:
            removed = ctl(leaving, "member", "remove", "4")
            check(removed == {"removed": 4, "given_up_blobs": 0, "given_up": []}, f"{removed}")
            wait_for(lambda: all(members(node) == [1, 2, 3] for node in staying), "three members are left", 30)
            # As whoever was cut off before the answer would.
            again = ctl(first, "member", "remove", "4")
            check(again["given_up_blobs"] == 0, f"again: {again}")
        images.update(pushes.images)
        knows_that_it_is_out(leaving)
        # It may have kept its way to the leader: what is asked of it must not be done all the same.
        expect(leaving.registry().put_manifest("team/app", "late", images["v0"].body), 503)
        expect(first.registry().manifest("team/app", "late"), 404)
        wait_for(lambda: complete(first, 3), "three copies of everything", 60)
        # It runs, and its files come and go.
        shutil.rmtree(leaving.directory / "data/blobs", ignore_errors=True)
        for tag, image in images.items():
            whole(first.registry(), "team/app", image, tag)
        refused(first, "cannot be reused", "member", "add", f"4={leaving.grpc}")
        leaving.kill()
        for node in staying:
            node.restart()
            node.wait_ready()
        check(members(first) == [1, 2, 3], "a removed member came back with a restart")
        refused(first, "too few to tolerate a failure", "member", "remove", str(drain_one(first)))


def knows_that_it_is_out(node):
    """The entry that removes a node may be the first that it does not get: then the others tell it."""
    wait_for(lambda: b"was removed" in node.registry().request("GET", "/readyz").body, f"node {node.id} knows what it is", 30)
    check(node.registry().request("GET", "/readyz").status == 503, "a removed node is ready")


def drain_one(node):
    """Drains a node that does not lead, once all are known to be back."""
    wait_for(lambda: all(one["state"] == "up" for one in status(node)["nodes"]), "every node is up", 30)
    chosen = 3 if leader_among(node, 1, 2) != 3 else 2
    ctl(node, "member", "drain", str(chosen))
    return chosen


@scenario("member-votes", "a member without a vote serves and keeps copies; votes are given and taken, the leader's too")
def member_votes():
    with Cluster(5, SOON, members=False, start=False) as cluster:
        first, second, third, fourth, new = cluster.nodes
        grown(cluster, 4)
        new.start()
        new.wait_answers()
        said = ctl(second, "member", "add", "--learner", f"5={new.grpc}")
        check(said == {"added": 5, "role": "learner"}, f"{said}")

        def voters():
            return [member["id"] for member in ctl(first, "member", "list") if member["voter"]]

        wait_for(lambda: voters() == [1, 2, 3, 4], "node 5 has no vote", 30)
        images = [new.registry().image("team/app", f"v{number}", layers=3) for number in range(6)]
        wait_for(lambda: complete(first, 3), "three copies of everything", 60)
        check(status(first)["nodes"][4]["blobs"] > 0, "a learner keeps no copies")
        leader = leader_among(first, 2, 3, 4)
        check(ctl(third, "member", "demote", str(leader)) == {"node": leader, "voter": False}, "the leader kept its vote")
        wait_for(lambda: voters() == sorted({1, 2, 3, 4} - {leader}), f"node {leader} has no vote", 30)
        next_one = next(node for node in (4, 3, 2) if node != leader)
        refused(first, "too few to tolerate a failure", "member", "demote", str(next_one))
        refused(first, "node 9 is not a member", "member", "promote", "9")
        ctl(second, "member", "promote", "5")
        wait_for(lambda: voters() == sorted({1, 2, 3, 4, 5} - {leader}), "node 5 has a vote", 30)
        for node in cluster.nodes:
            for number, image in enumerate(images):
                whole(node.registry(), "team/app", image, f"v{number}")


def grown(cluster, count):
    """The first nodes form a cluster, and the rest wait to be added."""
    first = cluster.nodes[0]
    for node in cluster.nodes[1:]:
        with open(node.directory / "config.toml", "a") as file:
            file.write("\n" + WAITING)
    first.start()
    first.wait_ready()
    for node in cluster.nodes[1:count]:
        add(first, node)
    return cluster.nodes[:count]


def add(asked, node):
    if node.process is None:
        node.start()
    node.wait_answers()
    patiently(lambda: clusterctl(asked, "member", "add", f"{node.id}={node.grpc}"))


def insist(nodes, *arguments):
    """Types a command again, to one node after the other, until it succeeds: its node or the leader may be gone."""
    deadline, said = time.monotonic() + 300, None
    while time.monotonic() < deadline:
        for node in nodes:
            said = clusterctl(node, *arguments, check=False)
            if said.returncode == 0:
                return
        time.sleep(0.2)
    raise AssertionError(f"{arguments}: {said}")


class Trouble:
    """Something happens to a node for a while, at random. What it was is printed; the same seed chooses the same again."""

    def __init__(self, machines):
        seed = int(os.environ.get("ARGOSY_TEST_SEED") or 1)
        print(f"      ARGOSY_TEST_SEED={seed}", flush=True)
        self.machines, self.choice = machines, random.Random(seed)

    def strike(self, node, meanwhile):
        kinds = {"killed": (node.kill, node.start), "paused": (node.pause, node.resume),
                 "cut off": (lambda: self.machines.cable(node.id, "down"), lambda: self.machines.cable(node.id, "up"))}
        kind, after, seconds = self.choice.choice(list(kinds)), self.choice.uniform(0, 0.5), self.choice.uniform(0.5, 2)
        print(f"      {meanwhile}: node {node.id} {kind} after {after:.2f} s for {seconds:.1f} s", flush=True)
        begin, end = kinds[kind]
        time.sleep(after)
        begin()
        time.sleep(seconds)
        end()


def rounds(count):
    """Three nodes become five and three others again and again, and in the middle of each addition, drain and removal the
    leader is killed, paused or cut off."""
    with Machines(NETWORK, range(1, 4 + 2 * count)) as machines, Apart(machines, SOON, members=False) as cluster:
        machines.plug_this_process(254)
        trouble = Trouble(machines)
        grown(cluster, 3)
        present, waiting, images = cluster.nodes[:3], cluster.nodes[3:], {}
        for number in range(count):
            new, waiting = waiting[:2], waiting[2:]
            leaving, staying = present[:2], present[2:] + new
            for node in new:
                node.start()
                node.wait_answers()
            with Pushes(present[2:], f"round{number}-", attempts=200) as pushes:
                for node in new:
                    troubled(cluster, trouble, present, "member", "add", f"{node.id}={node.grpc}")
                for node in leaving:
                    troubled(cluster, trouble, staying, "member", "drain", str(node.id))
                    troubled(cluster, trouble, staying, "member", "remove", str(node.id))
            images.update(pushes.images)
            wanted = sorted(node.id for node in staying)
            for node in staying:
                node.wait_ready()
                wait_for(lambda: sorted(members(node)) == wanted, f"node {node.id} knows the members {wanted}", 30)
            for node in leaving:
                node.kill()
                shutil.rmtree(node.directory / "data")
            present = staying
            wait_for(lambda: complete(present[0], 3), "three copies of everything", 90)
        for node in present:
            for tag, image in images.items():
                whole(node.registry(), "team/app", image, tag)
        clusterctl(present[0], "check")


def troubled(cluster, trouble, asked, *arguments):
    """Strikes the leader while a command runs, and types the command until it succeeds."""
    leaders = []
    wait_for(lambda: leaders.append(status(asked[0])["leader"]) or leaders[-1], "a leader", 30)
    victim = next(node for node in cluster.nodes if node.id == leaders[-1])
    command = threading.Thread(target=lambda: clusterctl(asked[-1], *arguments, check=False))
    command.start()
    trouble.strike(victim, " ".join(arguments))
    command.join()
    insist(asked, *arguments)


@scenario("member-rounds", "3 nodes, 5, 3 others, twice, under load; in every command the leader dies, pauses or is cut off",
          slow=True)
def member_rounds():
    rounds(2)


@scenario("member-ten-rounds", "the same ten times", slow=True, thorough=True, alone=True)
def member_ten_rounds():
    rounds(10)


def ten_years_ahead():
    """The environment of a program whose wall clock is wrong."""
    library = next(iter(glob.glob("/usr/lib/*/faketime/libfaketime.so.1")), None)
    check(library, "libfaketime is not installed")
    return {"LD_PRELOAD": library, "FAKETIME": "+3650d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


@scenario("member-replace-dead", "a dead node is replaced under load by one with another number and a wrong clock, and comes back to nobody")
def member_replace_dead():
    with Cluster(5, SOON, members=False, start=False) as cluster:
        first, second, third, dead, new = cluster.nodes
        grown(cluster, 4)
        images = [first.registry().image("team/app", f"v{number}", layers=2) for number in range(8)]
        leader_among(first, 1, 2, 3)
        refused(second, "node 4 is not draining", "member", "remove", "4")
        dead.kill()
        new.environment.update(ten_years_ahead())
        new.start()
        new.wait_answers()
        told = parsedate_to_datetime(new.registry().request("GET", "/v2/").header("Date"))
        check(told.timestamp() > time.time() + 3000 * 86400, f"its clock is right: {told}")
        with Pushes([first, second, third], "meanwhile") as pushes:
            replaced = ctl(third, "member", "replace", "4", f"5={new.grpc}")
        check(replaced == {"removed": 4, "given_up_blobs": 0, "given_up": []}, f"{replaced}")
        again = ctl(second, "member", "replace", "4", f"5={new.grpc}")
        check(again == replaced, f"the same again: {again}")
        same = clusterctl(second, "member", "replace", "5", f"5={new.grpc}", check=False)
        check(same.returncode == 2 and "cannot be reused" in same.stderr, f"itself: {same}")
        wait_for(lambda: complete(first, 3), "three copies of everything", 60)
        # It comes back from the repair shop and finds nobody who listens.
        dead.start()
        images = {f"v{number}": image for number, image in enumerate(images)} | pushes.images
        for tag, image in images.items():
            for node in (first, second, third, new):
                whole(node.registry(), "team/app", image, tag)
        knows_that_it_is_out(dead)
        check(members(first) == [1, 2, 3, 5], f"members {members(first)}")


def killed_at(cluster, point, *arguments):
    """A clusterctl that is killed when the leader has come to this point of what it was asked for. False when it was done
    before: a busy machine may not kill it in time."""
    for node in cluster.running():
        sicken(node, f"{point}=return(delay 400)")

    def passed():
        logs = [node.log.read_text(errors="replace") for node in cluster.running()]
        return sum(log.count(f"failpoint {point} fired") for log in logs)

    before, command = passed(), [binary("clusterctl"), "--endpoints", cluster.nodes[1].grpc, *arguments]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
                          env=environment()) as process:
        try:
            wait_for(lambda: passed() > before or process.poll() is not None, f"{arguments} at {point}", 60)
        finally:
            process.kill()
        said, code = process.stderr.read(), process.wait()
    check(code in (0, -signal.SIGKILL) and passed() > before, f"{arguments} ended before {point}, with {code}: {said}")
    return code == -signal.SIGKILL


@scenario("member-killed", "clusterctl is killed in the middle of member add, replace and remove: typed again, each ends well")
def member_killed():
    with Cluster(6, SOON, members=False, start=False) as cluster:
        first, second, third, fourth, fifth, sixth = cluster.nodes
        for node in cluster.nodes:
            node.environment["FAILPOINTS_FILE"] = str(node.directory / "failpoints")
        grown(cluster, 3)
        images = {"before": first.registry().image("team/app", "before", layers=2)}

        def typed_again(points, *arguments):
            for point in points:
                # What the one before began may still be under way.
                if not patiently(lambda: killed_at(cluster, point, *arguments)):
                    break
                tag = f"{arguments[1]}-{point}"
                images[tag] = second.registry().image("team/app", tag, layers=2)
            return ctl(first, *arguments)

        for node in (fourth, fifth, sixth):
            node.start()
            node.wait_answers()
        joining = ("member_before_learner", "member_before_vote")
        added = typed_again(joining, "member", "add", f"4={fourth.grpc}")
        check(added == {"added": 4, "role": "voter"}, f"{added}")
        replaced = typed_again((*joining, "member_before_remove"), "member", "replace", "4", f"5={fifth.grpc}")
        check(replaced == {"removed": 4, "given_up_blobs": 0, "given_up": []}, f"{replaced}")
        wait_for(lambda: members(first) == [1, 2, 3, 5], "node 5 is in the place of node 4", 30)
        clusterctl(first, "member", "add", "--learner", f"6={sixth.grpc}")
        for leaving, point in (("5", "member_before_remove"), ("6", "member_before_vote_taken")):
            ctl(first, "member", "drain", leaving, "--timeout", "600")
            removed = typed_again([point], "member", "remove", leaving)
            check(removed == {"removed": int(leaving), "given_up_blobs": 0, "given_up": []}, f"{removed}")
        wait_for(lambda: members(first) == [1, 2, 3], "three members are left", 30)
        for node in (fourth, fifth, sixth):
            node.kill()
        wait_for(lambda: complete(first, 3), "three copies of everything", 60)
        for node in (first, second, third):
            for tag, image in images.items():
                whole(node.registry(), "team/app", image, tag)
        clusterctl(first, "check")


@scenario("member-drain-dead", "a node that dies while it drains does not count any more, and drains on when it is back")
def member_drain_dead():
    with Cluster(4, SOON) as cluster:
        first, leaving = cluster.nodes[0], cluster.nodes[3]
        leader_among(first, 1, 2, 3)

        def state():
            return ctl(first, "member", "drain", "4", "--no-wait")["state"]

        check(state() == "draining", "it does not drain")
        leaving.kill()
        wait_for(lambda: state() == "down", "node 4 is down", 30)
        leaving.start()
        wait_for(lambda: state() == "draining", "node 4 drains on", 30)
        ctl(first, "member", "drain", "4", "--timeout", "600")
        ctl(first, "member", "remove", "4")


@scenario("member-remove-force", "a node with the last copies is not removed but by force, which lists what is lost")
def member_remove_force():
    settings = SOON + "check_interval_ms = 500\n\n[replication]\ncopies = 2\nwrite_copies = 2\n"
    with Cluster(4, settings) as cluster:
        *staying, leaving = cluster.nodes
        first = staying[0]
        leader_among(first, 1, 2, 3)
        contents = [os.urandom(300_000) for _ in range(3)]
        digests = sorted(leaving.registry().push_blob("team/app", data) for data in contents)
        kept = first.registry().image("team/app", "kept", layers=2)
        wait_for(lambda: complete(first, 2), "two copies of every blob", 30)
        names = {digest.split(":")[1] for digest in digests}
        lost = [path for node in staying for path in blob_files(node) if path.name in names]
        check(len(lost) == len(names), f"copies outside of node 4: {lost}")
        leaving.kill()
        for path in lost:
            path.unlink()

        def says_how_many():
            said = clusterctl(first, "member", "remove", "4", check=False)
            return ", 3 of them lost" in said.stderr

        wait_for(says_how_many, "the last copies keep node 4", 90)
        check(members(first) == [1, 2, 3, 4], "a refused removal changed the members")
        removed = ctl(first, "member", "remove", "4", "--force")
        listed = sorted(blob["digest"] for blob in removed["given_up"] if blob["copies"] == 0)
        check(listed == digests, f"listed {listed}, not {digests}")
        # As after an interrupted attempt, nothing is left to give up.
        for flags in ([], ["--force"]):
            again = clusterctl(first, "--output", "json", "member", "remove", "4", *flags, check=False)
            check("3 unlisted blobs without a live copy" in again.stderr, f"a retry hides the loss: {again.stderr}")
        check(json.loads(again.stdout)["lost_blobs"] == removed["lost_blobs"] == 3, f"{removed}, then {again.stdout}")
        wait_for(lambda: members(first) == [1, 2, 3], "three members are left", 30)
        whole(first.registry(), "team/app", kept, "kept")
        for data in contents:
            first.registry().push_blob("team/app", data)
        for node in staying:
            for data in contents:
                node.registry().holds("team/app", sha256(data), data)
