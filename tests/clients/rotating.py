"""A new secret takes the place of the old one."""

import json
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from balanced import Traffic
from faults import whole
from harness import secret
from harness.cluster import Cluster, binary, wait_for
from harness.registry import check
from harness.secret import NO_SECRET
from operating import clusterctl
from scenarios import scenario
from trusting import STATUS


class Rotated:
    """A cluster whose nodes have a copy of the secret each, and an operator who has another."""

    def __init__(self, cluster, home):
        self.nodes, self.home, self.first = cluster.nodes, Path(home), cluster.nodes[0]
        self.old = Path(secret.write(f"{home}/old"))
        self.mine = self.copy("mine")
        self.files = [node.directory / "secret" for node in self.nodes]
        for node, file in zip(self.nodes, self.files):
            shutil.copy2(self.old, file)
            node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": str(file)}
        cluster.start()

    def copy(self, name):
        return Path(shutil.copy2(self.old, self.home / name))

    def rotate(self, file=None, **named):
        return clusterctl(self.first, "--secret-file", file or self.mine, "--output", "json", "certs", "rotate", **named)

    def works(self, file):
        """Whether all nodes answer whoever has this."""
        return clusterctl(self.first, "--secret-file", file, "certs", "status", check=False).returncode == 0

    def texts(self):
        return {file.read_text() for file in [*self.files, self.mine]}

    def check_replaced(self):
        check(len(self.texts()) == 1 and self.texts() != {self.old.read_text()}, "not everybody has the same new secret")
        check(not self.mine.with_name("mine.next").exists(), "the plan of the change is still there")
        check(self.works(self.mine) and not self.works(self.old), "the old secret counts, or the new one does not")
        shown = json.loads(clusterctl(self.first, "--secret-file", self.mine, "--output", "json", "certs", "status"))
        check(all(node["authorities"] == shown["authorities"] for node in shown["nodes"]), f"{shown}")
        check(len(shown["authorities"]) == 1, f"{shown}")


class KeptConnection:
    """Two calls of an operator on one connection: the second one begins when the first is let go."""

    def __init__(self, node, identity):
        host, _, port = node.grpc.rpartition(":")
        url = f"https://node.argosy:{port}/{STATUS}"
        each = ["--http2", "--max-time", "120", "--resolve", f"node.argosy:{port}:{host}", "--cacert", identity, "--cert",
                identity, "-H", "content-type: application/grpc", "-H", "te: trailers", "-X", "POST", "-D", "-",
                "-o", "/dev/null", "-w", "connections %{num_connects}\\n", url]
        command = ["curl", "-sS", "-T", ".", *each, "--next", "-sS", *each]
        self.curl = subprocess.Popen([str(part) for part in command], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                     stderr=subprocess.PIPE)

    def end(self):
        """What came back for the two calls."""
        # Within ten seconds: this curl does not answer the node, which asks whether it is still there.
        said, errors = self.curl.communicate(bytes(5), timeout=120)
        first, _, second = said.decode().partition("connections 1\n")
        check("connections 0" in second, f"not on one connection: {said}\n{errors}")
        return first, second


@scenario("secret-rotated", "a new secret on all nodes under load, without a restart, though clusterctl is killed; the old one ends")
def secret_rotated():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        rotated = Rotated(cluster, home)
        first, _, third = cluster.nodes
        operator = Path(home) / "operator.pem"
        clusterctl(first, "--secret-file", rotated.old, "certs", "operator", "--out", operator)
        kept = KeptConnection(third, operator)
        image = first.registry().image("team/app", "v1")
        processes = [node.process.pid for node in cluster.nodes]
        command = [binary("clusterctl"), "--endpoints", first.grpc, "--secret-file", rotated.mine, "certs", "rotate"]
        time.sleep(1)
        with ExitStack() as running:
            traffic = [running.enter_context(Traffic(node.url, threads=1)) for node in cluster.nodes]
            killed = 0
            for number in range(12):
                attempt = subprocess.Popen([str(part) for part in command], stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
                time.sleep(0.02 * number)
                attempt.kill()
                killed += attempt.wait() != 0
            said = json.loads(rotated.rotate())
            before, after = kept.end()
            time.sleep(2)
        check(killed > 0, "clusterctl was never killed at work")
        check(said["replaced"] == [1, 2, 3], f"{said}")
        rotated.check_replaced()
        check("HTTP/2 200" in before and "grpc-status: 16" not in before, f"refused too early: {before}")
        check("grpc-status: 16" in after, f"who connected before is still let in: {after}")
        refused = clusterctl(first, "--identity", operator, "status", check=False)
        check(refused.returncode == 3 and "different secret" in refused.stderr, f"an operator of the old secret: {refused}")
        failures = [failure for one in traffic for failure in one.failures]
        check(not failures and all(len(one.done) > 10 for one in traffic), f"{failures[:3]}")
        check([node.process.pid for node in cluster.nodes] == processes, "a node was restarted")
        third.restart()
        third.wait_ready()
        whole(third.registry(), "team/app", image, "v1")


@scenario("secret-rotation-refused", "no new secret while a member is away, or where it cannot be written, or somebody else changes it")
def secret_rotation_refused():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        rotated = Rotated(cluster, home)
        _, second, third = cluster.nodes
        third.stop()
        away = rotated.rotate(check=False)
        check(away.returncode == 1 and "node 3" in away.stderr and "every member" in away.stderr, f"{away}")
        check(rotated.texts() == {rotated.old.read_text()} and len(list(Path(home).iterdir())) == 2, "something was changed")
        third.start()
        third.wait_ready()
        none = clusterctl(second, "certs", "rotate", check=False, cwd=home, **NO_SECRET, CLUSTERCTL_IDENTITY="/nowhere")
        check(none.returncode == 2 and "--secret-file" in none.stderr, f"{none}")
        # Root writes everywhere; a file that others may read is refused to everybody.
        rotated.files[1].chmod(0o640)
        exposed = rotated.rotate(check=False)
        check(exposed.returncode == 1 and "node 2" in exposed.stderr and "chmod 600" in exposed.stderr, f"{exposed}")
        check(rotated.works(rotated.old), "whoever has the old secret is refused before the new one is everywhere")
        # Whoever has the old secret could make a token with it, and get the new one.
        command = [binary("clusterctl"), "--endpoints", cluster.nodes[0].grpc, "--secret-file", rotated.old, "member", "token", "9"]
        with subprocess.Popen([str(part) for part in command], stderr=subprocess.PIPE, text=True) as waiting:
            said = waiting.stderr.readline()
            waiting.kill()
        check("secret rotation is in progress" in said, f"a token while the secret is replaced: {said}")
        other = rotated.rotate(rotated.copy("other"), check=False)
        check(other.returncode == 1 and "node 1" in other.stderr and "another rotation" in other.stderr, f"{other}")
        rotated.files[1].chmod(0o600)
        rotated.rotate()
        rotated.check_replaced()
        check(clusterctl(second, "--secret-file", rotated.mine, "member", "token", "9").startswith("argosy-join-"), "no token")
        left = rotated.rotate(shutil.copy2(rotated.mine, Path(home) / "other"), check=False)
        check(left.returncode == 1 and "remove" in left.stderr and "other.next" in left.stderr, f"{left}")


@scenario("secret-replaced", "a new secret replaces the old one in files that only the operator writes, and no node is restarted")
def secret_replaced():
    with Cluster(start=False) as cluster, tempfile.TemporaryDirectory() as home:
        old, new, used = secret.write(f"{home}/old"), secret.write(f"{home}/new"), f"{home}/used"
        texts = [Path(file).read_text() for file in (old, new)]
        shutil.copy(old, used)
        for node in cluster.nodes:
            node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": used}
        cluster.start()
        first = cluster.nodes[0]

        def is_used():
            said = clusterctl(first, "--secret-file", used, "--output", "json", "certs", "status", check=False)
            shown = json.loads(said.stdout) if said.returncode == 0 else {"nodes": []}
            return len(shown["nodes"]) == 3 and all(node["authorities"] == shown["authorities"] for node in shown["nodes"])

        for number, (text, with_old, with_new) in enumerate(((texts[0] + texts[1], True, False),
                                                             (texts[1] + texts[0], False, True), (texts[1], False, True))):
            Path(used).write_text(text)
            wait_for(is_used, "all nodes use what the file says", 30)
            for file, works in ((old, with_old), (new, with_new), (used, True)):
                said = clusterctl(first, "--secret-file", file, "certs", "status", check=False)
                check((said.returncode == 0) == works, f"{file} after {text.count('argosy-')} lines: {said}")
            for node in cluster.nodes:
                image = node.registry().image("team/app", f"v{number}")
                whole(first.registry(), "team/app", image, f"v{number}")
