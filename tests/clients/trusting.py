"""Who belongs to the cluster: its secret, certificates, and who is refused."""

import base64
import json
import os
import re
import shutil
import struct
import subprocess
import tempfile
import time
from pathlib import Path

from faults import whole
from harness import secret
from harness.cluster import Cluster, binary, wait_for
from harness.http_raw import Client
from harness.registry import Registry, check, expect
from harness.secret import NO_SECRET
from harness.shell import run
from operating import WAITING, clusterctl, status
from scenarios import scenario

OK, PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED = "0", "7", "12", "16"
STATUS, VOTE, PING = "argosy.admin.v1.Admin/Status", "argosy.raft.v1.Raft/Vote", "argosy.blob.v1.BlobService/Ping"
# A vote of term 1 for node 1: `argosy.raft.v1.VoteRequest`.
VOTE_OF_NODE_1 = bytes([0x0A, 4, 0x08, 1, 0x10, 1])


class Authority:
    """Certificates made by openssl, as an operator with an authority of his own would."""

    def __init__(self, directory, name):
        self.directory, self.certificate = Path(directory), Path(directory) / f"{name}.pem"
        self.key = Path(directory) / f"{name}.key"
        run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30",
            "-subj", f"/CN={name}", "-keyout", self.key, "-out", self.certificate)

    def issue(self, file, names, *options):
        """`file`.pem and `file`.key for these DNS names, for 30 days unless the options say otherwise."""
        certificate, key = self.directory / f"{file}.pem", self.directory / f"{file}.key"
        request, extensions = self.directory / f"{file}.csr", self.directory / f"{file}.ext"
        extensions.write_text("subjectAltName=" + ",".join(f"DNS:{name}" for name in names) + "\n")
        run("openssl", "req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
            "-subj", f"/CN={file}", "-keyout", key, "-out", request)
        run("openssl", "x509", "-req", "-in", request, "-CA", self.certificate, "-CAkey", self.key, "-CAcreateserial",
            "-extfile", extensions, "-out", certificate, *(options or ("-days", "30")))
        return certificate, key


def call(node, method, authority, pair=None, message=None, target=None):
    """The gRPC status of one call, or None when no connection came about.

    Without a message nothing but the head of the call is sent: this curl forgets an answer that comes before it has sent
    all."""
    host, _, port = node.grpc.rpartition(":")
    url = f"https://node.argosy:{port}/{method}"
    command = ["curl", "-sS", "--http2", "--max-time", "30", "--resolve", f"node.argosy:{port}:{host}", "--cacert",
               authority, "-H", "content-type: application/grpc", "-H", "te: trailers", "-D", "-", "-o", "/dev/null",
               *(["-X", "POST"] if message is None else ["--data-binary", "@-"])]
    if pair:
        command += ["--cert", pair[0], "--key", pair[1]]
    if target:
        command += ["-H", f"argosy-target: {target}"]
    body = b"" if message is None else struct.pack(">BI", 0, len(message)) + message
    done = subprocess.run([str(part) for part in [*command, url]], input=body, capture_output=True)
    found = re.search(rb"(?mi)^grpc-status: (\d+)", done.stdout)
    if found:
        return found[1].decode()
    # An answer with a body says in its trailers that it is one.
    return OK if b"HTTP/2 200" in done.stdout else None


def identity(home, pair, *authorities):
    """An operator's certificate, with its key and these authorities, for `clusterctl --identity`."""
    path = Path(home) / f"{pair[0].stem}-identity.pem"
    path.write_bytes(b"".join(part.read_bytes() for part in (pair[1], pair[0], *(one.certificate for one in authorities))))
    path.chmod(0o600)
    return path


def own_certificates(cluster, authority):
    """Every node proves itself with a certificate of this authority instead of the secret."""
    for node in cluster.nodes:
        node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": ""}
        certificate, key = authority.issue(f"node-{node.id}", [f"node-{node.id}.argosy", "node.argosy"])
        path = node.directory / "config.toml"
        files = f'authorities_file = "{authority.certificate}"\ncertificate_file = "{certificate}"\nkey_file = "{key}"\n'
        path.write_text(path.read_text().replace("[grpc]\n", f"[grpc]\n{files}"))


@scenario("own-authority", "certificates of an operator's own authority: who is refused, by name, and who may call what")
def own_authority():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        ours, theirs = Authority(home, "ours"), Authority(home, "theirs")
        own_certificates(cluster, ours)
        cluster.start()
        first, second, third = cluster.nodes
        image = second.registry().image("team/app", "v1")
        whole(third.registry(), "team/app", image, "v1")
        node_1, node_9 = (Path(home) / "node-1.pem", Path(home) / "node-1.key"), ours.issue("node-9", ["node-9.argosy"])
        operator = ours.issue("operator", ["operator.argosy"])
        user, both = ours.issue("user", ["alice.example.com"]), ours.issue("both", ["node-1.argosy", "node-2.argosy"])
        expired = ours.issue("expired", ["operator.argosy"], "-days", "-1")
        foreign = theirs.issue("foreign", ["operator.argosy"])
        for method, pair, wanted in (
            (STATUS, None, UNAUTHENTICATED), (VOTE, None, UNAUTHENTICATED), (PING, None, UNAUTHENTICATED),
            (STATUS, operator, OK), (VOTE, operator, PERMISSION_DENIED), (PING, operator, PERMISSION_DENIED),
            (STATUS, node_9, OK), (PING, node_9, OK), (VOTE, node_9, PERMISSION_DENIED),
            (STATUS, user, PERMISSION_DENIED), (PING, user, PERMISSION_DENIED), (VOTE, both, PERMISSION_DENIED),
            (STATUS, expired, None), (STATUS, foreign, None), ("argosy.admin.v2.Admin/Status", operator, UNIMPLEMENTED),
            ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", operator, UNIMPLEMENTED),
        ):
            # What the front refuses it refuses by the head; consensus has to read whose vote it is.
            message = VOTE_OF_NODE_1 if (method, pair) == (VOTE, node_9) else b"" if wanted == OK else None
            got = call(second, method, ours.certificate, pair, message, target=2)
            check(got == wanted, f"{method} with {pair and pair[0].name}: {got}, not {wanted}")
        # The same vote from the one whose it is: old, and answered.
        got = call(second, VOTE, ours.certificate, node_1, VOTE_OF_NODE_1, target=2)
        check(got == OK, f"node 1 for itself: {got}")
        # The harness sets the variable with the secret of other clusters: what is typed counts.
        said = clusterctl(first, "--identity", identity(home, operator, ours), "--output", "json", "status")
        check(len(json.loads(said)["nodes"]) == 3, said)
        wrong = clusterctl(first, "status", check=False)
        check(wrong.returncode == 3 and "different secret" in wrong.stderr and len(wrong.stderr.splitlines()) == 1, f"{wrong}")
        first.stop()
        first.environment["ARGOSY__GRPC__CERTIFICATE_FILE"], first.environment["ARGOSY__GRPC__KEY_FILE"] = map(str, node_9)
        refused_start(first, 1, "issued to node 9, not to this node")
        first.environment["ARGOSY__GRPC__KEY_FILE"] = ""
        refused_start(first, 2, "grpc.key_file")


@scenario("own-authority-replaced", "an operator's own authority and its certificates are replaced, and no node is restarted for it")
def own_authority_replaced():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        old, new = Authority(home, "old"), Authority(home, "new")
        own_certificates(cluster, old)
        trusted, texts = old.certificate, (old.certificate.read_text(), new.certificate.read_text())
        cluster.start()
        first, _, third = cluster.nodes
        image = first.registry().image("team/app", "v1")
        check("expires soon" in first.log.read_text(), "no warning 30 days before the end")
        before, after = (one.issue(name, ["operator.argosy"]) for one, name in ((old, "before"), (new, "after")))
        before, after = identity(home, before, old, new), identity(home, after, new)

        def shown(asked_with, days, authorities):
            said = clusterctl(first, "--identity", asked_with, "--output", "json", "certs", "status", check=False)
            nodes = json.loads(said.stdout)["nodes"] if said.returncode == 0 else []
            left = [node["not_after_ms"] / 86_400_000 - time.time() / 86_400 for node in nodes]
            return len(nodes) == 3 and all(days - 1 < one <= days for one in left) \
                and all(len(node["authorities"]) == authorities for node in nodes)

        wait_for(lambda: shown(before, 30, 1), "certificates for 30 days", 30)
        trusted.write_text("".join(texts))
        wait_for(lambda: shown(before, 30, 2), "both authorities are trusted", 30)
        for node in cluster.nodes:
            new.issue(f"node-{node.id}", [f"node-{node.id}.argosy", "node.argosy"], "-days", "90")
        wait_for(lambda: shown(before, 90, 2), "the new certificates are in use", 30)
        trusted.write_text(texts[1])
        wait_for(lambda: shown(after, 90, 1), "only the new authority is trusted", 30)
        check(clusterctl(first, "--identity", before, "status", check=False).returncode != 0, "the old authority still counts")
        # It trusts nobody who still shows an old certificate.
        third.restart()
        third.wait_ready()
        whole(third.registry(), "team/app", image, "v1")
        third.registry().image("team/app", "v2")
        metrics = first.registry().request("GET", "/metrics").body.decode()
        left = re.search(r"(?m)^argosy_trust_certificate_left_ms (\d+)$", metrics)
        check(left and 89 < int(left[1]) / 86_400_000 <= 90, "how long the certificate is good")


def refused_start(node, code, words):
    """It ends by itself and says why."""
    node.start()
    wait_for(lambda: node.process.poll() is not None, f"node {node.id} ended", 20)
    ended, node.process = node.process.returncode, None
    check(ended == code and words in node.tail(), f"{ended}, wanted {code} and {words!r}:\n{node.tail()}")


@scenario("secret-refused", "another secret, none, an exposed one: refused in one line, and nothing changes")
def secret_refused():
    with Cluster() as cluster, tempfile.TemporaryDirectory() as home:
        first, second, third = cluster.nodes
        other = secret.write(os.path.join(home, "other"))
        image = first.registry().image("team/app", "v1")
        wrong = clusterctl(first, "--secret-file", other, "status", check=False)
        check(wrong.returncode == 3 and f"different secret than {other}" in wrong.stderr and len(wrong.stderr.splitlines()) == 1, f"{wrong}")
        exposed = shutil.copy(other, os.path.join(home, "exposed"))
        os.chmod(exposed, 0o640)
        clusterctl(first, "--secret-file", os.environ["CLUSTERCTL_SECRET_FILE"], "status", CLUSTERCTL_IDENTITY="/nowhere")
        bad = clusterctl(first, "--secret-file", exposed, "status", check=False)
        check(bad.returncode == 2 and "chmod 600" in bad.stderr, f"{bad}")
        none = clusterctl(first, "status", check=False, cwd=home, **NO_SECRET)
        check(none.returncode == 2 and "--secret-file" in none.stderr, f"{none}")
        host, _, port = first.grpc.rpartition(":")
        plain = run("curl", "-s", "--http2-prior-knowledge", "--max-time", "5", f"http://{host}:{port}/{STATUS}", check=False)
        check(plain.returncode != 0 and plain.stdout == "", f"plain HTTP/2 was answered: {plain}")
        third.stop()
        third.environment = {"ARGOSY__CLUSTER__SECRET_FILE": exposed}
        refused_start(third, 1, "chmod 600")
        third.environment = {"ARGOSY__CLUSTER__SECRET_FILE": ""}
        refused_start(third, 1, "clusterctl certs new")
        third.environment = {"ARGOSY__CLUSTER__SECRET_FILE": other}
        third.start()
        third.wait_answers()
        wait_for(lambda: not status(first)["nodes"][2]["reachable"], "node 3 with another secret is unreachable", 20)
        check(third.registry().request("GET", "/readyz").status == 503, "ready with another secret")
        stranger = clusterctl(first, "member", "add", f"9={third.grpc}", "--timeout", "20", check=False)
        check(stranger.returncode == 1 and "has a different secret" in stranger.stderr, f"{stranger}")
        for node in (first, second):
            whole(node.registry(), "team/app", image, "v1")
        third.stop()
        third.environment = {}
        third.start()
        third.wait_ready()
        whole(third.registry(), "team/app", image, "v1")


@scenario("secret-own", "a node that is alone makes its secret, and others join with a copy of it")
def secret_own():
    with Cluster(2, members=False, start=False) as cluster:
        first, second = cluster.nodes
        made = first.directory / "data" / "secret"
        first.environment = {"ARGOSY__CLUSTER__SECRET_FILE": ""}
        first.start()
        first.wait_ready()
        check(made.stat().st_mode & 0o777 == 0o600, f"mode {made.stat().st_mode:o}")
        text = made.read_text()
        image = first.registry().image("team/app", "v1")
        shutil.copytree(first.directory / "data", first.directory / "argosy-data", ignore=lambda _, names: set(names) - {"secret"})
        status_here = run(binary("clusterctl"), "--endpoints", first.grpc, "status", cwd=first.directory, **NO_SECRET)
        check(first.grpc in status_here, status_here)
        first.restart()
        first.wait_ready()
        check(made.read_text() == text, "another secret after a restart")
        copy = second.directory / "secret"
        shutil.copy(made, copy)
        second.environment = {"ARGOSY__CLUSTER__SECRET_FILE": str(copy)}
        with open(second.directory / "config.toml", "a") as file:
            file.write(WAITING)
        second.start()
        second.wait_answers()
        alone = clusterctl(second, "--secret-file", copy, "certs", "rotate", check=False)
        check(alone.returncode == 1 and "not a member of a cluster yet" in alone.stderr and copy.read_text() == text, f"{alone}")
        clusterctl(first, "--secret-file", made, "member", "add", f"2={second.grpc}")
        whole(second.registry(), "team/app", image, "v1")
        with tempfile.TemporaryDirectory() as home:
            operator = Path(home) / "operator.pem"
            clusterctl(first, "--secret-file", made, "certs", "operator", "--out", operator)
            check(operator.stat().st_mode & 0o777 == 0o600, f"mode {operator.stat().st_mode:o}")
            said = clusterctl(second, "--identity", operator, "--output", "json", "member", "list", **NO_SECRET)
            check([member["id"] for member in json.loads(said)] == [1, 2], said)
            again = clusterctl(first, "--secret-file", made, "certs", "operator", "--out", operator, check=False)
            check(again.returncode == 1 and len(again.stderr.splitlines()) == 1, f"{again}")
            expect(Registry(Client([second.url])).manifest("team/app", "v1"), 200)


@scenario("join-token", "a new node joins with a token: for one number, for a while, of this cluster, once")
def join_token():
    settings = "[raft]\ntick_ms = 200\n"
    with Cluster(4, settings, members=False, start=False) as cluster, tempfile.TemporaryDirectory() as home:
        first, second, third, fourth = cluster.nodes
        for node in cluster.nodes:
            node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": ""}
        first.start()
        first.wait_ready()
        image = first.registry().image("team/app", "v1")
        owner = ("--secret-file", first.directory / "data" / "secret")

        def token(number, *more):
            path = Path(home) / f"token-{number}"
            path.unlink(missing_ok=True)
            path.touch(0o600)
            path.write_text(clusterctl(first, *owner, "member", "token", str(number), *more))
            return path

        good = token(2)
        second.environment["ARGOSY__CLUSTER__JOIN_TOKEN_FILE"] = str(good)
        second.start()
        second.wait_answers()
        clusterctl(first, *owner, "member", "add", f"2={second.grpc}")
        whole(second.registry(), "team/app", image, "v1")
        good.unlink()
        second.restart()
        second.wait_ready()
        late = token(3, "--valid", "1")
        # Of the second node: it was used.
        again = clusterctl(second, *owner, "member", "token", "2", check=False)
        check(again.returncode == 1 and "cannot be reused" in again.stderr and len(again.stderr.splitlines()) == 1, f"{again}")
        for text, words in (
            (late.read_text(), "for node 3, this is node 4"),
            ("argosy-join-AAAA", "join token is malformed"),
            (damaged(token(4).read_text()), "another cluster"),
        ):
            file = Path(home) / "bad"
            file.write_text(text)
            file.chmod(0o600)
            fourth.environment["ARGOSY__CLUSTER__JOIN_TOKEN_FILE"] = str(file)
            refused_start(fourth, 1, words)
        file.chmod(0o644)
        refused_start(fourth, 1, "chmod 600")
        check(not (fourth.directory / "data" / "secret").exists(), "a secret without a token")
        second.environment["ARGOSY__CLUSTER__JOIN_TOKEN_FILE"] = ""
        time.sleep(4)
        third.environment["ARGOSY__CLUSTER__JOIN_TOKEN_FILE"] = str(late)
        refused_start(third, 1, "has expired")
        third.environment["ARGOSY__CLUSTER__JOIN_TOKEN_FILE"] = str(token(3))
        third.start()
        third.wait_answers()
        clusterctl(second, *owner, "member", "add", f"3={third.grpc}")
        whole(third.registry(), "team/app", image, "v1")


def damaged(token):
    """The same with another node in it: the sum does not fit any more."""
    head, _, body = token.strip().rpartition("-join-")
    data = bytearray(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    data[10] ^= 1
    return f"{head}-join-{base64.urlsafe_b64encode(data).decode().rstrip('=')}"
