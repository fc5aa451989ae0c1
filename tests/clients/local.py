"""deploy/local/up and down, as the README's first command. Stages of tests/run have made its builds."""

import os
import random
import shutil
import signal
import socket
import tempfile
import time
from pathlib import Path

from harness.cluster import binary, build_directory
from harness.http_raw import Client
from harness.ports import RANGE, claim
from harness.registry import Registry, check, expect
from harness.secret import NO_SECRET
from harness.shell import run
from scenarios import scenario

LOCAL = Path(__file__).resolve().parents[2] / "deploy/local"
# Where each build is.
PROGRAMS = {"release": "static/bin", "debug": "local/debug"}


def built_at():
    """When the programs were made that `up` may start."""
    programs = [build_directory() / place / "argosy" for place in PROGRAMS.values()]
    return {path: path.stat().st_mtime_ns for path in programs if path.exists()}


def port_base(nodes):
    """A base whose ports are free."""
    for base in random.sample(RANGE, 50):
        if all([claim(base + offset + number) for number in range(1, nodes + 1) for offset in (0, 100)]):
            return base
    raise AssertionError("no free ports")


class Local:
    """A cluster that `up` starts with these options; stopped and removed at the end."""

    def __init__(self, nodes, *options):
        self.nodes, self.options = range(1, nodes + 1), options
        self.directory, self.base = Path(tempfile.mkdtemp(prefix="argosy-local-")), port_base(nodes)
        self.urls = [f"http://127.0.0.1:{self.base + number}" for number in self.nodes]
        self.registry = Registry(Client(self.urls))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        run(LOCAL / "down", "--dir", self.directory, check=False)
        shutil.rmtree(self.directory, ignore_errors=True)

    def up(self, *options, check=True):
        return run(LOCAL / "up", *self.options, "--dir", self.directory, "--port-base", self.base, *options, check=check,
                   seconds=3000, **NO_SECRET)

    def up_again(self, *options):
        """With nothing changed since the last time: no build."""
        before, started = built_at(), time.monotonic()
        self.up(*options)
        print(f"      up with nothing changed: {time.monotonic() - started:.1f} s", flush=True)
        check(built_at() == before, "up with nothing changed has built the programs anew")

    def down(self):
        run(LOCAL / "down", "--dir", self.directory)
        for url in self.urls:
            check(not answers(url), f"{url} still answers after down")

    def pids(self):
        return [int((self.directory / f"node-{number}/pid").read_text()) for number in self.nodes]

    def check_said(self, said):
        """What `up` prints: every address, and things to try of which one is tried."""
        for url in self.urls:
            check(url in said, f"{url} is not among what it printed:\n{said}")
        check("docker push" in said and "docker pull" in said, f"no things to try in:\n{said}")
        tried = next(line for line in said.splitlines() if "clusterctl" in line)
        status = run("bash", "-c", tried, **NO_SECRET)
        listed = [line for line in status.splitlines() if f":{self.base + 100}" in line or "127.0.0.1" in line]
        check(len(listed) >= len(self.nodes), f"{tried.strip()} printed:\n{status}")

    def do_as_said(self, said, image):
        """Node 1 stops, another one has the image, and node 1 comes back, also when it has not quite stopped yet."""
        lines, pids = [line.strip() for line in said.splitlines()], self.pids()
        run("bash", "-c", next(line for line in lines if line.startswith("kill ")))
        response = expect(Registry(Client([self.urls[1]])).manifest("team/app", "v1"), 200)
        check(response.body == image.body, "node 2 has other bytes")
        ui = next(line.split()[-1] for line in lines if "web UI" in line)
        check("team/app" in run("curl", "--silent", "--fail", ui), f"{ui} does not list the image")
        again = next(line for line in lines if line.startswith("deploy/local/up "))
        run("bash", "-c", again, cwd=LOCAL.parents[1], seconds=3000, **NO_SECRET)
        check(self.pids()[0] != pids[0] and self.pids()[1:] == pids[1:], f"nodes {pids} became {self.pids()}")
        self.check_image(image)

    def check_image(self, image):
        """Every node serves the image."""
        for url in self.urls:
            response = expect(Registry(Client([url])).manifest("team/app", "v1"), 200)
            check(response.body == image.body, f"{url} has other bytes")

    def check_program(self, profile):
        """Every node runs the program of that build, or else the one under test."""
        wanted = (build_directory() / PROGRAMS[profile] / "argosy" if profile else Path(binary())).resolve()
        for pid in self.pids():
            runs = Path(f"/proc/{pid}/exe").resolve()
            check(runs == wanted, f"a node runs {runs}, not {wanted}")


def answers(url):
    host, port = url.removeprefix("http://").split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


@scenario("local",
          "deploy/local/up and down: ready, the data survives, killed nodes come back, bad wishes are refused", slow=True)
def local():
    with Local(3) as one:
        said = one.up()
        one.check_said(said)
        one.check_program("debug")
        image = one.registry.image("team/app", "v1")
        one.do_as_said(said, image)
        pids = one.pids()
        one.up_again()
        check(one.pids() == pids, "a second up with nothing changed restarted nodes")
        os.kill(pids[1], signal.SIGKILL)
        one.up_again()
        check([one.pids()[0], one.pids()[2]] == [pids[0], pids[2]], "an up restarted nodes that ran")
        one.check_image(image)
        one.down()
        refused(one)
        one.up_again()
        one.check_image(image)


@scenario("local-one",
          "deploy/local/up --nodes 1: one node without members, the data survives, it stays one node", slow=True)
def local_one():
    with Local(1, "--nodes", "1", "--binaries", Path(binary()).parent) as one:
        one.check_said(one.up())
        one.check_program(None)
        check(not (one.directory / "node-2").exists(), "there is a second node")
        check("members" not in (one.directory / "node-1/config.toml").read_text(), "its configuration names members")
        image, pids = one.registry.image("team/app", "v1"), one.pids()
        one.up_again()
        check(one.pids() == pids, "a second up with nothing changed restarted the node")
        other = one.up("--nodes", "3", check=False)
        check(other.returncode != 0 and "1 nodes" in other.stderr, f"--nodes 3 said {other.stderr[-300:]}")
        check(one.pids() == pids, "a refused up restarted the node")
        os.kill(pids[0], signal.SIGKILL)
        one.up_again()
        one.check_image(image)
        one.down()
        one.up_again()
        one.check_image(image)


@scenario("local-debug", "deploy/local/up --debug builds anew, and takes over the data of --release", thorough=True, alone=True)
def local_debug():
    with Local(3) as one:
        one.up("--release")
        one.check_program("release")
        image = one.registry.image("team/app", "v1")
        one.up("--debug")
        one.check_program("debug")
        one.check_image(image)


def refused(one):
    """A taken port, another number of nodes, nonsense: each a clear refusal that starts nothing."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", one.base + 2))
        holder.listen()
        taken = one.up(check=False)
        check(taken.returncode != 0 and f"port {one.base + 2} is already in use" in taken.stderr, f"said {taken.stderr[-300:]}")
    for options, word in ((("--nodes", "5"), "3 nodes"), (("--nodes", "0"), "--nodes"), (("--nodes", "x"), "--nodes"),
                          (("--colour",), "--colour"), (("--binaries", one.directory), "lacks argosy")):
        other = one.up(*options, check=False)
        check(other.returncode != 0 and word in other.stderr, f"{options} said {other.stderr[-300:]}")
    for url in one.urls:
        check(not answers(url), "a refused up left a node running")
