"""Three nodes behind nginx in round robin, without affinity, from the shipped configuration."""

import contextlib
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from balanced import Traffic, chunks_over_nodes, killed_under_load, served_by
from drivers import Podman, Skopeo, client
from harness.background import Background
from harness.cluster import Cluster, wait_for
from harness.http_raw import Client
from harness.ports import free_ports
from harness.registry import OCTETS, Registry, check, expect
from harness.shell import run
from scenarios import scenario
from tools import pulled

SHIPPED = Path(__file__).resolve().parents[2] / "deploy/nginx.conf"
LARGE_BYTES = 256 << 20
# What a worker may need beyond what it had, whatever passes through it.
GROWTH_BYTES = 16 << 20
# Directories that nginx makes when it starts; it has one for each kind of server it can talk to.
BUFFERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def replaced(text, pattern, by, times=1):
    text, count = re.subn(pattern, by, text)
    check(count == times, f"deploy/nginx.conf has {count} times {pattern}")
    return text


def configuration(cluster, port, directory):
    """The shipped file with this test's addresses, a header that names the node that served, and its own directories.

    Below them nginx makes a directory for each file that it buffers in, and leaves it: empty means that it never did."""
    text = SHIPPED.read_text()
    for number, node in enumerate(cluster.nodes, 1):
        text = replaced(text, rf"server 127\.0\.0\.1:500{number} ", f"server {node.host} ", 2)
    text = replaced(text, r"listen \[::\]:5000;", "")
    text = replaced(text, r"listen 5000;",
                    f"listen 127.0.0.1:{port};\n        add_header X-Served-By $upstream_addr always;")
    text = replaced(text, r"pid /run/nginx.pid;", f"pid {directory}/pid;")
    own = "".join(f"\n    {kind}_temp_path {directory}/{kind} 1 2;" for kind in BUFFERS)
    return replaced(text, r"access_log off;", f"access_log off;{own}")


@dataclass
class Nginx:
    """A running nginx."""

    url: str
    directory: Path
    process: subprocess.Popen

    @property
    def host(self):
        return self.url.removeprefix("http://")

    def workers(self):
        return set(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split())

    def memory_bytes(self, pid):
        """The most a worker ever had."""
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) << 10

    def mark(self, node, down):
        """Takes a node out, or back, as an operator does; done when no worker knows the old list."""
        path, before = self.directory / "nginx.conf", self.workers()
        line = f"server {node.host} max_fails=1 fail_timeout=5s"
        old, new = (f"{line};", f"{line} down;") if down else (f"{line} down;", f"{line};")
        text = path.read_text()
        check(text.count(old) == 1, f"no line {old}")
        path.write_text(text.replace(old, new))
        self.process.send_signal(signal.SIGHUP)
        wait_for(lambda: self.workers() and not self.workers() & before, "the workers of before have ended", 30)


@contextlib.contextmanager
def nginx(cluster):
    """nginx in front of the cluster."""
    with tempfile.TemporaryDirectory(prefix="argosy-nginx-") as name:
        directory, (port,) = Path(name), free_ports(1)
        # Workers are somebody else when root starts nginx.
        directory.chmod(0o755)
        (directory / "nginx.conf").write_text(configuration(cluster, port, directory))
        command = ["nginx", "-p", name, "-c", f"{name}/nginx.conf", "-e", f"{name}/log"]
        run(*command, "-t")
        process = subprocess.Popen([*command, "-g", "daemon off;"])
        one = Nginx(f"http://127.0.0.1:{port}", directory, process)
        try:
            wait_for(lambda: len(served_by(one.url)) == len(cluster.nodes), "every node behind nginx", 20)
            yield one
        finally:
            process.terminate()
            process.wait(60)


@scenario("nginx", "skopeo and podman through nginx, chunks of uploads on all nodes, 256 MiB that nginx never holds")
def through_nginx():
    with Cluster() as cluster, nginx(cluster) as front:
        for kind in (Skopeo, Podman):
            with client(kind) as one:
                image, reference = one.make(), f"{front.host}/team/{kind.__name__.lower()}:v1"
                one.push(image, reference)
                pulled(one, image, reference)
        chunks_over_nodes(cluster, front, uploads=100)
        streams(front)


def streams(front):
    """A large layer passes in both directions, and leaves no trace in nginx."""
    before = {pid: front.memory_bytes(pid) for pid in front.workers()}
    registry, data = Registry(Client([front.url], timeout=300)), os.urandom(LARGE_BYTES)
    digest = registry.push_blob("team/large", data)
    # Its length is not known beforehand.
    again = registry.start("team/chunked")
    pieces = [data[at:at + (1 << 20)] for at in range(0, len(data), 1 << 20)]
    patched = expect(registry.request("PATCH", again, OCTETS, pieces=pieces), 202)
    expect(registry.finish(patched.location(), digest), 201)
    for name in ("team/large", "team/chunked"):
        registry.holds(name, digest, data)
    grown = {pid: front.memory_bytes(pid) - most for pid, most in before.items()}
    check(grown and max(grown.values()) < GROWTH_BYTES, f"memory of the workers grew by {grown}")
    made = [str(path) for kind in BUFFERS for path in (front.directory / kind).glob("*")]
    check(not made, f"nginx buffered in files: {made}")


@scenario("nginx-kill", "a node killed behind nginx: only what is in flight may fail, and what retries succeeds", slow=True)
def nginx_kill():
    with Cluster() as cluster, nginx(cluster) as front, client(Skopeo) as one:
        image, reference = one.make(), f"{front.host}/team/kept:v1"
        one.push(image, reference)
        with Pulls(one, reference) as pulls:
            kills = killed_under_load(cluster, front)
        # skopeo 1.9 does not retry a download that ends early, and nginx cannot move a response that it has begun to send.
        late = [error for begun, ended, error in pulls.failures
                if "unexpected EOF" not in error or not any(begun <= dead and alive <= ended for alive, dead in kills)]
        check(not late, f"{len(late)} of {pulls.count} pulls failed: {late[:2]}")


class Pulls(Background):
    """Pulls an image with skopeo again and again, which may try a request three times more."""

    def __init__(self, one, reference):
        super().__init__([self.work])
        self.one, self.reference = one, reference
        self.count, self.failures = 0, []

    def work(self, _number):
        while not self.stopping.is_set():
            self.count += 1
            begun = time.monotonic()
            done = run("skopeo", "copy", "--retry-times", "3", "--src-tls-verify=false", f"docker://{self.reference}",
                       f"oci:{self.one.fresh('pulled')}:v1", check=False)
            if done.returncode != 0:
                self.failures.append((begun, time.monotonic(), done.stderr))


class Watched(Traffic):
    """Traffic that knows since when each of its threads is at what it does."""

    def __init__(self, url, threads):
        super().__init__(url, threads)
        self.begun = {}

    def attempt(self, what, function):
        self.begun[threading.get_ident()] = time.monotonic()
        return super().attempt(what, function)

    def settle(self):
        """Waits until all that is in flight now has ended."""
        now = time.monotonic()
        wait_for(lambda: all(begun > now for begun in list(self.begun.values())), "everything in flight has ended", 60)


@scenario("nginx-stop", "each node marked down, stopped, started and taken back behind nginx: nothing fails", slow=True)
def nginx_stop():
    with Cluster() as cluster, nginx(cluster) as front:
        with Watched(front.url, threads=6) as traffic:
            for node in cluster.nodes:
                front.mark(node, down=True)
                # An upload that this node began ends here, too, through whichever node its requests come.
                traffic.settle()
                code = node.stop()
                check(code == 0, f"exit code {code}")
                node.start()
                node.wait_ready()
                front.mark(node, down=False)
        check(not traffic.failures, f"{len(traffic.failures)} failures: {traffic.failures[:3]}")
        check(len(traffic.done) > 100, f"only {len(traffic.done)} pieces of work")
        print(f"      {len(traffic.done)} pieces of work, none failed", flush=True)
