"""Real `argosy` processes on loopback, each test with its own, stopped by what started them."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from . import secret
from .http_raw import Broken, Client
from .ports import free_ports
from .registry import Registry, check

secret.provide()

# On a busy machine everything may take this many times as long. What succeeds waits no longer for it.
PATIENCE = 5
READY_SECONDS = 60
STOP_SECONDS = 40 * PATIENCE
# A short-lived state comes soon after its cause, so `wait_for` asks at its full pace for this long.
EAGER_SECONDS = 1
LONGEST_BACKOFF_SECONDS = 0.3
# Settings with which every disk counts as full. Such a node is never ready for pushes.
FULL_DISK = f"[storage]\nmin_free_bytes = {1 << 60}\n"
PROGRAMS = ("argosy", "clusterctl")
# What a healthy node never prints, whatever happens to its peers.
FORBIDDEN = ("panicked at", "fatal runtime error", "pthread lock: Invalid argument")


def build_directory():
    """Where `cargo build` puts what it makes."""
    return Path(os.environ.get("CARGO_TARGET_DIR") or os.path.expanduser("~/.cache/argosy/target"))


def binary(name="argosy"):
    """The program under test: ARGOSY_BIN_DIR, or where `cargo build` puts it."""
    path = Path(os.environ.get("ARGOSY_BIN_DIR") or build_directory() / "debug") / name
    check(path.exists(), f"{path} does not exist; build it, or set ARGOSY_BIN_DIR")
    return str(path)


def wait_for(condition, what, seconds, pause=0.05):
    """Asks until true; the last error is part of the complaint. `seconds` are those of a usual machine.

    A costly condition, such as one that starts clusterctl, is asked less often in a long wait, because it would take the
    processor from the nodes that it waits for. A cheap one keeps its `pause`.
    """
    seconds *= PATIENCE
    started, last = time.monotonic(), ""
    while (asked := time.monotonic()) < started + seconds:
        try:
            if condition():
                return
        except (Broken, OSError, AssertionError) as error:
            last = f" ({error})"
        backoff = 0 if asked < started + EAGER_SECONDS else 5 * (time.monotonic() - asked)
        time.sleep(max(pause, min(backoff, LONGEST_BACKOFF_SECONDS)))
    raise AssertionError(f"{what}: not after {seconds} s{last}")


class Node:
    """One process with its directory and ports; both stay the same over restarts."""

    def __init__(self, id, directory, http_port, grpc_port):
        self.id, self.directory = id, Path(directory)
        self.url = f"http://127.0.0.1:{http_port}"
        self.host = f"127.0.0.1:{http_port}"
        self.grpc = f"127.0.0.1:{grpc_port}"
        self.process = None
        self.wrapper = []
        # Another program than the one under test.
        self.program = None
        self.environment = {}
        self.probe = "/readyz"
        # Most tests reach a node without a login, also through proxies. The last release does not know this setting.
        self.is_open = True

    @property
    def log(self):
        return self.directory / "log"

    def start(self):
        check(self.process is None, f"node {self.id} runs already")
        command = [*self.wrapper, self.program or binary(), "serve", "--config", str(self.directory / "config.toml")]
        opening = {"ARGOSY__HTTP__OPEN": "true"} if self.is_open and self.program is None else {}
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                            cwd=self.directory, env={**os.environ, **opening, **self.environment})

    def ready(self):
        if self.process.poll() is not None:
            raise RuntimeError(f"node {self.id} exited with {self.process.returncode}:\n{self.tail()}")
        return Client([self.url], timeout=5).request("GET", self.probe).status == 200

    def wait_ready(self, seconds=READY_SECONDS):
        wait_for(self.ready, f"node {self.id} ready", seconds)

    def wait_answers(self, seconds=20):
        """It runs and answers, though it may belong to no cluster yet."""
        wait_for(lambda: self.registry().request("GET", "/healthz").status == 200, f"node {self.id} answers", seconds)

    def stop(self):
        """SIGTERM, as an operator would; returns the exit code."""
        return self._end(signal.SIGTERM)

    def kill(self):
        return self._end(signal.SIGKILL)

    def _end(self, number):
        process, self.process = self.process, None
        if process is None:
            return None
        process.send_signal(signal.SIGCONT)
        process.send_signal(number)
        try:
            return process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise AssertionError(f"node {self.id} did not stop within {STOP_SECONDS} s") from None

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)

    def restart(self):
        self.stop()
        self.start()

    def registry(self, timeout=60):
        """A driver that speaks to this node only."""
        return Registry(Client([self.url], timeout))

    def forbidden_lines(self):
        """What the node must not have logged, named by node."""
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return [f"node {self.id}: {line}" for line in text.splitlines() if any(word in line for word in FORBIDDEN)]

    def show_end(self):
        """A node that ended by itself says in its log why: the first thing to know of a test that failed."""
        if self.process is not None and self.process.poll() is not None:
            end = self.tail(12).replace("\n", "\n        ")
            print(f"      node {self.id} ended by itself with {self.process.returncode}:\n        {end}", flush=True)

    def tail(self, lines=25):
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])


class Cluster:
    """Some nodes that are one registry. Use it with `with`; logs are kept when the test fails."""

    def __init__(self, nodes=3, settings="", members=True, start=True, network=None):
        """`settings` is TOML for every node; without `members` no node knows of the others; with a `network` they reach
        each other through its proxies."""
        self.starts_itself = start
        self.network = network
        self.members = members and nodes > 1
        self.directory = Path(tempfile.mkdtemp(prefix="argosy-test-"))
        ports = free_ports(2 * nodes)
        self.nodes = [Node(number + 1, self.directory / f"node-{number + 1}", ports[2 * number], ports[2 * number + 1])
                      for number in range(nodes)]
        for node in self.nodes:
            (node.directory / "data").mkdir(parents=True)
            if FULL_DISK in settings:
                node.probe = "/readyz?for=pull"
            (node.directory / "config.toml").write_text(self.configuration(node, settings))

    def configuration(self, node, settings):
        text = (f'[node]\nid = {node.id}\ndata_dir = "{node.directory}/data"\n\n'
                f'[http]\nlisten = "{node.host}"\n\n[grpc]\nlisten = "{node.grpc}"\n\n')
        if self.members:
            members = "".join(f'    {{ id = {one.id}, grpc = "{self.way(node, one)}" }},\n' for one in self.nodes)
            text += f"[cluster]\nmembers = [\n{members}]\n\n"
        return text + settings

    def way(self, node, other):
        """Where `node` reaches `other`."""
        return other.grpc if node is other or self.network is None else self.network.link(node, other)

    def start(self):
        for node in self.nodes:
            node.start()
        self.wait_ready()

    def wait_ready(self):
        for node in self.running():
            node.wait_ready()

    def running(self):
        return [node for node in self.nodes if node.process is not None]

    def registry(self, timeout=60):
        """A driver that goes round robin over the nodes that run."""
        return Registry(Client([node.url for node in self.running()], timeout))

    def __enter__(self):
        try:
            if self.starts_itself:
                self.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def __exit__(self, kind, _value, _traceback):
        self.kill(kind is not None)
        broken = [line for node in self.nodes for line in node.forbidden_lines()]
        if kind is not None or broken:
            self.keep_logs()
        shutil.rmtree(self.directory, ignore_errors=True)
        if kind is None and broken:
            raise AssertionError("; ".join(broken))

    def kill(self, has_failed):
        """How nodes stop in order is what some scenarios are about; at the end it would only cost time."""
        for node in self.nodes:
            if has_failed:
                node.show_end()
            node.kill()

    def keep_logs(self):
        """Copies the logs to where they outlive the test."""
        keep = Path(os.environ.get("ARGOSY_TEST_LOGS") or tempfile.gettempdir()) / f"kept-{self.directory.name}"
        keep.mkdir(parents=True, exist_ok=True)
        for node in self.nodes:
            if node.log.exists():
                shutil.copy(node.log, keep / f"node-{node.id}.log")
        print(f"      the nodes' logs are kept in {keep}", flush=True)
