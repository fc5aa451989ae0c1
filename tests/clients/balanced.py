"""Three nodes behind HAProxy in round robin, without affinity, from the shipped configuration."""

import contextlib
import csv
import itertools
import os
import re
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from drivers import Buildah, Docker, Podman, Skopeo, Umoci, client
from harness.background import Background
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken, Client
from harness.images import layout_digest, tar_of, write_layout
from harness.ports import free_ports
from harness.registry import Registry, Unexpected, check, expect, in_parallel, sha256
from harness.shell import run
from scenarios import scenario
from tools import pulled

SHIPPED = Path(__file__).resolve().parents[2] / "deploy/haproxy.cfg"
UPLOADS = 1000
FRONTEND = "frontend registry\n"


def configuration(cluster, port, socket_path):
    """The shipped file with this test's addresses, a header that names the node that served, and a socket for counts."""
    text = SHIPPED.read_text()
    for number, node in enumerate(cluster.nodes, 1):
        text, count = re.subn(rf"server (node|any|live){number} \S+", rf"server \g<1>{number} {node.host}", text)
        check(count == 3, f"deploy/haproxy.cfg does not have node {number} three times")
    text, count = re.subn(r"bind :5000.*", f"bind 127.0.0.1:{port}", text)
    check(count == 1, "deploy/haproxy.cfg does not bind :5000")
    text, count = re.subn(r"(?m)^global$", f"global\n    stats socket {socket_path}", text)
    check(count == 1, "deploy/haproxy.cfg has no global section")
    # Without it a node that is busy for half a second is taken for dead, and on a busy machine all of them at once.
    text, count = re.subn(r"(?m)^defaults$", "defaults\n    timeout check 30s", text)
    check(count == 1, "deploy/haproxy.cfg has no defaults")
    return text.replace("    default_backend nodes\n",
                        "    default_backend nodes\n    http-response set-header X-Served-By %[srv_name]\n")


@dataclass
class Balancer:
    """A running HAProxy."""

    url: str
    socket_path: str

    @property
    def host(self):
        return self.url.removeprefix("http://")

    def requests(self):
        """How many requests each node has got from it, by its name; health checks do not count."""
        return {row["svname"]: int(row["stot"]) for row in self.servers()}

    def has_all(self):
        """Its health checks say that every node serves."""
        return all(row["status"] == "UP" for row in self.servers())

    def servers(self):
        with socket.socket(socket.AF_UNIX) as stats:
            stats.connect(self.socket_path)
            stats.sendall(b"show stat\n")
            table = b"".join(iter(lambda: stats.recv(1 << 16), b"")).decode()
        rows = csv.DictReader(table.removeprefix("# ").splitlines())
        return [row for row in rows if row["svname"].startswith("node")]


@contextlib.contextmanager
def balancer(cluster, frontend=FRONTEND):
    """HAProxy in front of the cluster; `frontend` takes the place of the first line of that section."""
    with tempfile.TemporaryDirectory(prefix="argosy-haproxy-") as directory:
        port, = free_ports(1)
        path = Path(directory) / "haproxy.cfg"
        path.write_text(configuration(cluster, port, f"{directory}/stats").replace(FRONTEND, frontend))
        run("haproxy", "-c", "-q", "-f", path)
        with open(Path(directory) / "log", "wb") as log:
            process = subprocess.Popen(["haproxy", "-db", "-f", path], stdout=log, stderr=log)
        one = Balancer(f"http://127.0.0.1:{port}", f"{directory}/stats")
        try:
            wait_for(lambda: len(served_by(one.url)) == len(cluster.nodes), "every node behind HAProxy", 20)
            yield one
        finally:
            process.terminate()
            process.wait(60)


def served_by(url):
    return {Client([url]).request("GET", "/healthz").header("X-Served-By") for _ in range(6)}


@scenario("balanced-password", "HAProxy asks for a password as the operator's book has it: skopeo gets in with it, and not without")
def balanced_password():
    lines = re.search(r"(?s)```haproxy\n(userlist .*?)```", SHIPPED.parent.joinpath("docs/load-balancing.md").read_text())[1]
    lines = lines.replace("$5$...", run("openssl", "passwd", "-5", "sesame"))
    with Cluster() as cluster, balancer(cluster, lines) as front:
        layout, image = cluster.directory / "layout", f"docker://{front.host}/team/app:v1"
        digest = write_layout(layout, [tar_of({"file": b"content"})])
        run("skopeo", "copy", "--dest-tls-verify=false", "--dest-creds=ci:sesame", f"oci:{layout}:v1", image)
        inspect = ("skopeo", "inspect", "--tls-verify=false", "--format={{.Digest}}", image)
        check(run(*inspect, "--creds=ci:sesame") == digest, "another image")
        check(run(*inspect, "--creds=ci:barley", check=False).returncode != 0, "any password will do")
        check(Client([front.url]).request("GET", "/v2/team/app/manifests/v1").status == 401, "none is needed")


@scenario("balanced-uploads", f"{UPLOADS} uploads whose POST, PATCHes and PUT each land on another node", slow=True)
def balanced_uploads():
    with Cluster() as cluster, balancer(cluster) as front:
        chunks_over_nodes(cluster, front, UPLOADS)


def chunks_over_nodes(cluster, front, uploads):
    """Uploads through a balancer, each part of which lands on another node than the one before."""
    proxied, name, pushed, spread_out = Registry(Client([front.url])), "team/app", {}, 0
    for number in itertools.count():
        data = os.urandom(600 + number)
        start = expect(proxied.request("POST", f"/v2/{name}/blobs/uploads/"), 202)
        one = expect(proxied.patch(start.location(), data[:200], "0-199"), 202)
        two = expect(proxied.patch(one.location(), data[200:400], "200-399"), 202)
        put = expect(proxied.finish(two.location(), sha256(data), data[400:]), 201)
        nodes = [answer.header("X-Served-By") for answer in (start, one, two, put)]
        pushed[sha256(data)] = data
        # Where the balancer takes a busy node out, or back, its round begins anew: such an upload does not count.
        spread_out += all(before != after for before, after in zip(nodes, nodes[1:]))
        if spread_out == uploads:
            break
        check(number < 10 + 1.1 * spread_out, f"{spread_out} of {number + 1} uploads went over the nodes, the last one {nodes}")
    direct = cluster.registry()
    in_parallel(lambda item: direct.holds(name, *item), pushed.items(), threads=8)


@scenario("balanced-pushes", "25 pushes at once of images that share layers, through the balancer", slow=True)
def balanced_pushes():
    with Cluster() as cluster, balancer(cluster) as front, client(Skopeo) as one:
        shared = [tar_of({f"shared-{number}": os.urandom(700_000)}) for number in range(3)]
        layouts = [one.fresh("layout") for _ in range(25)]
        digests = [write_layout(path, [*shared, tar_of({"own": os.urandom(50_000)})]) for path in layouts]

        def push(number):
            run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{layouts[number]}:v1",
                f"docker://{front.host}/team/app{number % 5}:v{number}")

        in_parallel(push, range(25), threads=25)
        for number, digest in enumerate(digests):
            copied, node = one.fresh("pulled"), cluster.nodes[number % 3]
            run("skopeo", "copy", "--src-tls-verify=false", f"docker://{node.host}/team/app{number % 5}:v{number}",
                f"oci:{copied}:v1")
            check(layout_digest(copied) == digest, f"push {number} came back as another image")


@scenario("balanced-clients", "docker, podman, buildah, skopeo and umoci push and pull through the balancer, their requests on "
          "all nodes (C09)", slow=True)
def balanced_clients():
    with Cluster() as cluster, balancer(cluster) as front:
        for kind in (Docker, Podman, Buildah, Skopeo, Umoci):
            with client(kind) as one:
                image, reference = one.make(), f"{front.host}/team/{kind.__name__.lower()}:v1"
                spread(front, f"the push of {kind.__name__}", lambda: one.push(image, reference))
                spread(front, f"the pull of {kind.__name__}", lambda: pulled(one, image, reference))


def spread(front, what, function):
    """Does it, and insists that each node got some of its requests."""
    before = front.requests()
    function()
    got = {name: count - before[name] for name, count in front.requests().items()}
    check(len(got) == 3 and all(got.values()), f"{what} sent its requests to {got}")


BEHAVIOURS = Path(__file__).resolve().parents[1] / "behaviours"


@scenario("balanced-behaviours", "the black-box behaviours through the balancer, as through one node (C09)", slow=True)
def balanced_behaviours():
    with Cluster() as cluster, balancer(cluster) as front:
        before = front.requests()
        said = run("pytest", "--quiet", BEHAVIOURS, f"--endpoint={front.url}", seconds=3600)
        got = {name: count - before[name] for name, count in front.requests().items()}
        print(f"      {said.splitlines()[-1]}; requests {got}", flush=True)
        check(min(got.values()) > 100, f"the requests went to {got}")


class Traffic(Background):
    """Pushes and pulls in several threads; remembers what failed, and when the work it belongs to began."""

    def __init__(self, url, threads):
        super().__init__([self.work] * threads)
        self.url, self.done, self.failures = url, [], []

    def work(self, number):
        registry = Registry(Client([self.url]))
        name, known = f"team/worker{number}", None
        while not self.stopping.is_set():
            data = os.urandom(20_000)
            if self.attempt("upload", lambda: self.upload(registry, name, data)):
                known = data
            if known is not None:
                self.attempt("pull", lambda: registry.holds(name, sha256(known), known))
            self.attempt("image", lambda: registry.image(name, "latest"))

    def upload(self, registry, name, data):
        start = expect(registry.request("POST", f"/v2/{name}/blobs/uploads/"), 202)
        patched = expect(registry.patch(start.location(), data[:9000], "0-8999"), 202)
        expect(registry.finish(patched.location(), sha256(data), data[9000:]), 201)

    def advance(self, when):
        """Waits for more than 20 new operations, or for more failures than one kill explains."""
        now = time.monotonic()
        wait_for(lambda: len(self.failures) > 6 or sum(one[1] > now for one in self.done) > 20, f"traffic {when}", 30)

    def attempt(self, what, function):
        started = time.monotonic()
        try:
            function()
        except (Unexpected, Broken, OSError) as error:
            self.failures.append((what, started, time.monotonic(), str(error)))
            return False
        self.done.append((what, started, time.monotonic()))
        return True


@scenario("balanced-kill", "one node killed under load: only work in flight at that moment may fail", slow=True)
def balanced_kill():
    with Cluster() as cluster, balancer(cluster) as front:
        killed_under_load(cluster, front)


def killed_under_load(cluster, front):
    """Kills each node behind a balancer in turn: work that was not in flight then must not notice. Returns the time span of each kill."""
    kills = []
    for node in cluster.nodes:
        with Traffic(front.url, threads=6) as traffic:
            traffic.advance("before the kill")
            alive = time.monotonic()
            node.kill()
            dead = time.monotonic()
            # The outage outlasts the balancer's health checks.
            time.sleep(6)
            traffic.advance("while the node is dead")
            node.start()
            node.wait_ready()
            # The balancer takes the node back meanwhile.
            time.sleep(2)
            traffic.advance("after the restart")
        late = [failure for failure in traffic.failures if failure[1] > dead or failure[2] < alive]
        check(not late, f"node {node.id}: {len(late)} failures of work that was not in flight: {late[:3]}")
        check(len(traffic.failures) <= 6, f"{len(traffic.failures)} failures for 6 threads")
        kills.append((alive, dead))
    return kills
