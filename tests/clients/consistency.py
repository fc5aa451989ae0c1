"""The partition table: every row of deploy/docs/consistency.md, at every level, in every situation, as it stands there."""

import contextlib
import os
import re
import time
from pathlib import Path

from edges import metric
from faults import patiently
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken, with_query
from harness.network import Network
from harness.registry import OCTETS, check, descriptor, encode, expect, in_parallel, sha256
from operating import clusterctl, complete, status
from scenarios import scenario

DOCUMENT = Path(__file__).resolve().parents[2] / "deploy/docs/consistency.md"
# Situations within the staleness bound and past it get a cluster each, so that no request races the clock.
USUAL_BOUND, UNREACHED_BOUND, PASSED_BOUND = 20, 3600, 5
# For situations without a quorum: every write in them waits for its own.
IMPATIENT = "[limits]\nrequest_deadline_ms = 4000\n\n[replication]\ncopies_timeout_ms = 2000\n"
# A node is asked everything at once, so that it answers everything in the same situation.
THREADS = 100
LAG = re.compile(r"ms=(\d+|unknown); entries=(\d+|unknown)")
LEVELS = ("linearizable", "bounded", "local", "tags")


class Bounded(Cluster):
    """A cluster that serves stale reads for `bound` seconds."""

    def __init__(self, nodes, bound, settings="", **named):
        super().__init__(nodes, "[raft]\nheartbeat_ms = 100\nelection_min_ms = 500\nelection_max_ms = 1000\n\n"
                                "[repair]\ninterval_ms = 200\n\n"
                                f"[registry]\nbounded_ms = {bound}000\noffline_reads_ms = {bound}000\n\n{settings}", **named)
        self.bound = bound


class Table:
    """The rows of the document as (operation, level, {situation: cell}), and the situations in which somebody was asked."""

    def __init__(self):
        lines = [[cell.strip() for cell in line.strip("| \n").split("|")]
                 for line in DOCUMENT.read_text().splitlines() if line.startswith("|")]
        start = next(number for number, cells in enumerate(lines) if cells[:2] == ["operation", "level"])
        self.situations, self.asked, self.rows = lines[start][2:], set(), []
        for cells in lines[start + 2:]:
            check(len(cells) == len(self.situations) + 2, f"a row with {len(cells)} cells: {cells}")
            self.rows.append((cells[0], cells[1], dict(zip(self.situations, cells[2:]))))


class Things:
    """What the operations are about, in repositories of their own, pushed before the situation begins."""

    def __init__(self, name, asked, through, bound):
        self.name, self.app, self.asked, self.bound = name, f"{name}/app", asked, bound
        registry = through.registry()
        self.old, self.kept, self.gone, self.scratch = (registry.image(self.app, tag) for tag in ("tag", "kept", "gone", "y"))
        registry.push_manifest(self.app, "x", self.kept.body)
        self.later = registry.image(self.app, push=False)
        self.new = registry.image(self.app, push=False)
        self.referrer(registry, "first")
        self.data = os.urandom(200_000)
        self.blob, self.dropped, self.spare = (registry.push_blob(self.app, data)
                                               for data in (self.data, os.urandom(100), os.urandom(100)))
        self.fresh_blob = os.urandom(100)
        # One to ask about, one that grows, one that is cancelled, and one for each time that a blob is put.
        self.upload, self.growing, self.cancelled, *self.sessions = (asked.registry().start(self.app) for _ in range(5))

    def referrer(self, registry, note):
        subject = {"mediaType": self.kept.media_type, "digest": self.kept.digest, "size": len(self.kept.body)}
        body = encode({"schemaVersion": 2, "mediaType": self.kept.media_type, "subject": subject,
                       "config": descriptor("application/vnd.oci.image.config.v1+json", self.kept.config), "layers": [],
                       "annotations": {"note": note}})
        return registry.push_manifest(self.app, None, body)

    def change(self, through):
        """What the others do meanwhile; what is refused while they elect a leader, again."""
        registry = through.registry()
        for tag in ("tag", "added"):
            patiently(lambda: registry.push_manifest(self.app, tag, self.new.body))
        patiently(lambda: self.referrer(registry, "second"))
        for name in (self.app, f"{self.name}/added"):
            patiently(lambda: registry.push_blob(name, self.fresh_blob))
        for target in (f"manifests/{self.gone.digest}", f"blobs/{self.dropped}"):
            # 404: it was deleted by a request that was answered with 503.
            patiently(lambda: expect(registry.request("DELETE", f"/v2/{self.app}/{target}"), 202, 404))


def reads(things):
    """The path of each read below its repository, and how to see whether an answer has what was changed meanwhile."""
    none = sha256(b"nothing has this digest")
    return {
        "manifest by tag": ("manifests/tag", lambda answer: answer.header("Docker-Content-Digest") != things.old.digest),
        "manifest by digest": (f"manifests/{things.kept.digest}", None),
        "manifest pushed meanwhile": (f"manifests/{things.new.digest}", None),
        "manifest deleted meanwhile": (f"manifests/{things.gone.digest}", None),
        "unknown manifest": ("manifests/unknown", None),
        "blob": (f"blobs/{things.blob}", None),
        "blob pushed meanwhile": (f"blobs/{sha256(things.fresh_blob)}", None),
        "blob deleted meanwhile": (f"blobs/{things.dropped}", None),
        "unknown blob": (f"blobs/{none}", None),
        "tags/list": ("tags/list", lambda answer: "added" in answer.json()["tags"]),
        "tags/list of an unknown repository": ("../unknown/tags/list", None),
        "_catalog": ("/_catalog", lambda answer: f"{things.name}/added" in answer.json()["repositories"]),
        "referrers": (f"referrers/{things.kept.digest}",
                      lambda answer: any(one["annotations"]["note"] == "second" for one in answer.json()["manifests"])),
    }


def writes(things):
    """Each push and delete, and what else has no level, as method, path and body."""
    data = os.urandom(100)
    return {
        "GET /v2/": ("GET", "/v2/", None),
        "POST upload": ("POST", "blobs/uploads/", None),
        "GET upload": ("GET", things.upload, None),
        "PATCH upload": ("PATCH", things.growing, data),
        "DELETE upload": ("DELETE", things.cancelled, None),
        "PUT blob": ("PUT", f"?digest={sha256(data)}", data),
        "POST mount": ("POST", f"/{things.name}/other/blobs/uploads/?mount={things.blob}&from={things.app}", None),
        "PUT manifest": ("PUT", "manifests/put", things.later.body),
        "DELETE tag": ("DELETE", "manifests/x", None),
        "DELETE manifest": ("DELETE", f"manifests/{things.scratch.digest}", None),
        "DELETE blob": ("DELETE", f"blobs/{things.spare}", None),
    }


def path_of(things, path):
    """`/` begins a path below /v2, `../` one below the same first part of the name, `?` the query of a new session."""
    if path.startswith("?"):
        return with_query(things.sessions.pop(), path[1:])
    if path.startswith("/v2/"):
        return path
    if path.startswith("/"):
        return f"/v2{path}"
    return f"/v2/{things.name}/{path[3:]}" if path.startswith("../") else f"/v2/{things.app}/{path}"


class Asked:
    """One request of the table, and what is wrong with its answer."""

    def __init__(self, things, row, method=None):
        self.things, (self.operation, self.level, self.cells), self.method = things, row, method

    def ask(self):
        registry = self.things.asked.registry()
        if self.method is None:
            method, path, body = writes(self.things)[self.operation]
            self.judge_new = None
            is_manifest = self.operation == "PUT manifest"
            kind = {"Content-Type": self.things.later.media_type} if is_manifest else OCTETS if body else {}
            return registry.request(method, path_of(self.things, path), kind, body)
        noun = self.operation.split(" ", self.operation.count(", ") + 1)[-1]
        path, self.judge_new = reads(self.things)[noun]
        headers = {"Range": "bytes=10-19"} if self.method == "Range" else {}
        # The strictest is the default; said or not must be the same.
        if self.level != "linearizable" or self.method == "HEAD":
            headers["Argosy-Read"] = self.level
        method = "GET" if self.method == "Range" else self.method
        return registry.request(method, path_of(self.things, path), headers)

    def outcome(self, answer):
        """As the table writes it."""
        if answer.status == 206:
            check(answer.body == self.things.data[10:20], "another range")
            return "200"
        if answer.status != 200 or self.judge_new is None:
            return str(answer.status)
        return "200 new" if self.judge_new(answer) else "200 old"

    def complaint(self, situation, has_quorum):
        started = time.monotonic()
        what = f"{situation}, node {self.things.asked.id}, {self.operation} ({self.method or ''}), {self.level}"
        try:
            answer = self.ask()
        except Broken as error:
            return f"{what}: {error}"
        outcome, wanted = self.outcome(answer), self.cells[situation].split("/")
        if outcome not in wanted and outcome.split()[0] not in wanted:
            return f"{what}: {self.cells[situation]} in the table, {outcome} after {time.monotonic() - started:.1f} s, {answer}"
        if outcome == "503":
            return None if answer.header("Retry-After") else f"{what}: 503 without Retry-After"
        if self.method is None:
            return None
        return self.lag_complaint(what, answer, situation, has_quorum)

    def lag_complaint(self, what, answer, situation, has_quorum):
        """Whatever may be behind says so, and nothing else does."""
        found = LAG.fullmatch(answer.header("Argosy-Lag") or "")
        # An election may last for longer than a blob waits.
        is_any = situation == "leader dies" and self.operation.endswith(("blob", "meanwhile")) and answer.status in (200, 206)
        if self.level == "tags" and has_quorum:
            is_content = "manifest" in self.operation and "by tag" not in self.operation or "blob" in self.operation
            is_any = situation == "leader dies" or (is_content and answer.status != 404)
        if bool(found) != (self.level in ("bounded", "local") or not has_quorum) and not is_any:
            return f"{what}: Argosy-Lag is {answer.header('Argosy-Lag')!r}"
        if not found:
            return None
        age_ms = None if found[1] == "unknown" else int(found[1])
        if situation == "restarted":
            is_right = age_ms is None
        elif situation.endswith("long"):
            is_right = age_ms is not None and age_ms > self.things.bound * 1000
        else:
            is_right = self.level == "local" or (age_ms is not None and age_ms <= self.things.bound * 1000)
        return None if is_right else f"{what}: Argosy-Lag is {found[0]!r}"


def ask_everything(situation, things, has_quorum, table):
    """Compares all answers of one node with one column of the table."""
    table.asked.add(situation)
    asked = []
    for row in table.rows:
        methods = row[0].split(" ")[0:row[0].count(", ") + 1] if row[1] in LEVELS else [None]
        asked += [Asked(things, row, method and method.strip(",")) for method in methods]
    started = time.monotonic()
    complaints = [one for one in in_parallel(lambda one: one.complaint(situation, has_quorum), asked, THREADS) if one]
    print(f"      {situation}, node {things.asked.id}: {len(asked)} requests, {time.monotonic() - started:.1f} s", flush=True)
    check(not complaints, f"{len(complaints)} of {len(asked)}:\n        " + "\n        ".join(complaints))


def roles(cluster):
    """The leader, and the others."""
    found = []
    wait_for(lambda: found.append(status(cluster.nodes[0])["leader"]) or found[-1], "a leader", 30)
    return (next(node for node in cluster.nodes if node.id == found[-1]),
            [node for node in cluster.nodes if node.id != found[-1]])


def prepare(cluster, name, asked, through):
    """Everything is on all nodes, and the one that will be asked has just heard of a quorum."""
    things = patiently(lambda: Things(name, asked, through, cluster.bound))
    wait_for(lambda: complete(through, 3), "three copies of everything", 60)
    for node in cluster.nodes:
        patiently(lambda: node.registry().holds(things.app, things.blob, things.data))
        patiently(lambda: expect(node.registry().blob(things.app, things.dropped), 200))
    patiently(lambda: expect(asked.registry().tags(things.app), 200))
    return things


def healthy(cluster, table):
    nodes = cluster.nodes
    for asked, through in zip(nodes, nodes[1:] + nodes[:1]):
        things = prepare(cluster, f"healthy{asked.id}", asked, through)
        things.change(through)
        ask_everything("healthy", things, True, table)


def counted(cluster):
    """Every node has counted reads at each level, and knows how many of the weaker ones it had to ask for."""
    for node in cluster.nodes:
        page = expect(node.registry().request("GET", "/metrics"), 200).body.decode()
        counts = dict(re.findall(r"^(argosy_registry_reads\S+) (\d+)$", page, re.MULTILINE))
        for level in LEVELS:
            reads, asked = (int(counts[f'argosy_registry_reads{kind}{{level="{level}"}}']) for kind in ("", "_asked"))
            check(reads > 20 and asked < reads and (asked > 0) == (level in ("bounded", "local")), f"node {node.id}: {counts}")


def behind(cluster, table):
    leader, (asked, _) = roles(cluster)
    things = prepare(cluster, "behind", asked, leader)
    asked.pause()
    try:
        things.change(leader)
    finally:
        asked.resume()
    ask_everything("behind", things, True, table)


def leader_dies(cluster, table):
    leader, (asked, _) = roles(cluster)
    things = prepare(cluster, "dies", asked, leader)
    things.change(leader)
    leader.kill()
    ask_everything("leader dies", things, True, table)


def voter_cut_off(cluster, network, table, is_leader):
    leader, (follower, third) = roles(cluster)
    asked, through = (leader, third) if is_leader else (follower, leader)
    name = "leader cut off" if is_leader else "cut off"
    cut_off(cluster, network, table, name, prepare(cluster, name.replace(" ", "-"), asked, through), through)


def cut_off(cluster, network, table, name, things, through):
    """The node that is asked reaches nobody, for less than the bound or for longer; the others go on."""
    patiently(lambda: expect(things.asked.registry().tags(things.app), 200))
    network.cut(things.asked)
    try:
        things.change(through)
        if cluster.bound == PASSED_BOUND:
            time.sleep(cluster.bound + 0.5)
            name += " long"
        ask_everything(name, things, False, table)
    finally:
        network.heal()
    cluster.wait_ready()


def no_leader(cluster, table):
    leader, (asked, third) = roles(cluster)
    things = prepare(cluster, "none", asked, leader)
    leader.kill()
    third.kill()
    ask_everything("no leader", things, False, table)
    asked.kill()
    asked.start()
    asked.wait_answers()
    ask_everything("restarted", things, False, table)
    leader.start()
    third.start()
    cluster.wait_ready()


def removed(cluster, table):
    leader, (asked, _) = roles(cluster)
    things = prepare(cluster, "removed", asked, leader)
    patiently(lambda: clusterctl(leader, "member", "drain", str(asked.id), "--timeout", "300"))
    patiently(lambda: clusterctl(leader, "member", "remove", str(asked.id), "--allow-few"))
    wait_for(lambda: b"was removed" in asked.registry().request("GET", "/readyz").body, "the node knows", 20)
    things.change(leader)
    ask_everything("removed", things, False, table)


@scenario("consistency", "the partition table of deploy/docs/consistency.md: every row, level and situation")
def consistency():
    table = Table()
    with Bounded(3, USUAL_BOUND) as cluster:
        check_complete(table.rows, Things("complete", cluster.nodes[0], cluster.nodes[1], cluster.bound))
        healthy(cluster, table)
        counted(cluster)
        behind(cluster, table)
        leader_dies(cluster, table)
    with contextlib.closing(Network()) as network, Bounded(3, PASSED_BOUND, IMPATIENT, network=network) as cluster:
        voter_cut_off(cluster, network, table, is_leader=False)
        voter_cut_off(cluster, network, table, is_leader=True)
    with contextlib.closing(Network()) as network, Bounded(3, UNREACHED_BOUND, IMPATIENT, network=network) as cluster:
        voter_cut_off(cluster, network, table, is_leader=False)
        voter_cut_off(cluster, network, table, is_leader=True)
        no_leader(cluster, table)
        removed(cluster, table)
    check(table.asked == set(table.situations), f"nobody was asked when: {set(table.situations) - table.asked}")


@scenario("consistency-edge", "an edge that is cut off answers as the same table says, at every level")
def consistency_edge():
    edge_cut_off(UNREACHED_BOUND)
    edge_cut_off(PASSED_BOUND)


def edge_cut_off(bound):
    with contextlib.closing(Network()) as network, Bounded(4, bound, IMPATIENT, start=False, network=network) as cluster:
        *voters, edge = cluster.nodes
        first = voters[0]
        # All of them name the edge as a member, so that nobody reaches it but through the network. It must not form the cluster.
        for node in cluster.nodes:
            node.environment = {"ARGOSY__CLUSTER__WAIT_FOR_INIT": "true"}
        edge.environment["ARGOSY__NODE__BLOBS"] = "cache"
        for node in cluster.nodes:
            node.start()
        for node in cluster.nodes:
            node.wait_answers()
        clusterctl(first, "init", *[f"--member={node.id}={node.grpc}" for node in voters])
        for node in voters:
            node.wait_ready()
        clusterctl(first, "member", "add", f"{edge.id}={edge.grpc}")
        things = prepare(cluster, "edge", edge, first)
        wait_for(lambda: metric(edge, "argosy_cache_blobs") == 2, "both blobs are in the cache", 20)
        cut_off(cluster, network, Table(), "cut off", things, first)


def check_complete(rows, things):
    """The table names every operation that is known here, once for each level."""
    named = [(row[0].split(" ", row[0].count(", ") + 1)[-1], row[1]) for row in rows if row[1] in LEVELS]
    wanted = [(noun, level) for noun in reads(things) for level in LEVELS]
    check(sorted(named) == sorted(wanted), f"reads in the table: {set(named) ^ set(wanted)}")
    named = [row[0] for row in rows if row[1] not in LEVELS]
    check(sorted(named) == sorted(writes(things)), f"writes in the table: {set(named) ^ set(writes(things))}")
