"""The registries that are measured: processes on loopback, each with its directory."""

import os
import shutil
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from harness import secret  # noqa: E402
from harness.ports import free_ports  # noqa: E402

secret.provide()


class Server:
    """A registry of one or more processes."""

    def __init__(self, name, home):
        self.name, self.home, self.processes, self.endpoints, self.grpc = name, home, [], [], []
        self.commands, self.variables = [], {}
        self.start_seconds = None
        os.makedirs(home)

    def spawn(self, command):
        self.commands.append(command)
        self.processes.append(self.run(len(self.processes)))

    def run(self, number):
        log = open(os.path.join(self.home, f"log-{number}"), "a")
        return subprocess.Popen(self.commands[number], stdout=log, stderr=log, cwd=self.home, env=os.environ | self.variables,
                                process_group=0)

    def wait(self, path, ca=None):
        scheme, context = ("https", ssl.create_default_context(cafile=ca)) if ca else ("http", None)
        started = time.monotonic()
        for endpoint in self.endpoints:
            while True:
                try:
                    with urllib.request.urlopen(f"{scheme}://{endpoint}{path}", timeout=2, context=context) as answer:
                        if answer.status == 200:
                            break
                except OSError:
                    pass
                if time.monotonic() - started > 60:
                    sys.exit(f"{self.name} did not start; see {self.home}")
                time.sleep(0.005)
        self.start_seconds = time.monotonic() - started

    def cpu_seconds(self):
        """With the children, which are nginx's workers."""
        ids = [str(process.pid) for process in self.processes]
        if self.name == "nginx":
            ids += Path(f"/proc/{ids[0]}/task/{ids[0]}/children").read_text().split()
        # This is the ID of a process's CPU clock on Linux. /proc counts in steps of 10 ms, which is too coarse.
        return sum(time.clock_gettime(~int(pid) << 3 | 2) for pid in ids)

    def memory_mib(self, key):
        """The largest of the processes: VmRSS now, VmHWM at its peak."""
        most = 0
        for process in self.processes:
            for line in open(f"/proc/{process.pid}/status"):
                if line.startswith(key + ":"):
                    most = max(most, int(line.split()[1]))
        return most / 1024

    def kill(self, number):
        if self.processes[number].poll() is None:
            os.killpg(self.processes[number].pid, signal.SIGKILL)
        self.processes[number].wait()

    def revive(self, number):
        """Starts a killed process again."""
        self.processes[number] = self.run(number)

    def stop(self):
        for number in range(len(self.processes)):
            self.kill(number)
        shutil.rmtree(self.home, ignore_errors=True)


def start_peer(home, variables=(), ca=None, program="docker-registry"):
    server = Server("docker-registry", home)
    # Version 3 would otherwise spend time on traces, which it sends to a collector that is not there.
    server.variables = {"OTEL_TRACES_EXPORTER": "none", **dict(variables)}
    (port,) = free_ports(1)
    server.endpoints = [f"127.0.0.1:{port}"]
    config = os.path.join(home, "config.yml")
    with open(config, "w") as file:
        file.write(
            "version: 0.1\nlog:\n  accesslog:\n    disabled: true\n  level: error\n"
            f"storage:\n  filesystem:\n    rootdirectory: {home}/data\n  delete:\n    enabled: true\n"
            f"  cache:\n    blobdescriptor: inmemory\nhttp:\n  addr: 127.0.0.1:{port}\n"
        )
    server.spawn([program, "serve", config])
    server.wait("/v2/", ca)
    return server


@dataclass
class Place:
    """Who a node is to the network between them."""

    id: int
    grpc: str


def argosy_config(home, number, http, grpc, blobs=None, zone=None):
    """The sections of a node that stand before those of its cluster."""
    duty = f'blobs = "{blobs}"\n' if blobs else ""
    label = f'zone = "{zone}"\n' if zone else ""
    return (f'[node]\n{duty}{label}id = {number}\ndata_dir = "{home}/data-{number}"\n'
            f'[http]\nlisten = "{http}"\n[grpc]\nlisten = "{grpc}"\n')


def start_argosy(home, binary, nodes, settings="", network=None, ca=None, zones=None):
    """`settings` is TOML for every node; with a `network` they reach each other through its proxies."""
    server = Server(f"argosy x{nodes}", home)
    ports = free_ports(2 * nodes)
    server.endpoints = [f"127.0.0.1:{ports[i]}" for i in range(nodes)]
    server.grpc = [f"127.0.0.1:{ports[nodes + i]}" for i in range(nodes)]
    places = [Place(i + 1, server.grpc[i]) for i in range(nodes)]

    def way(source, target):
        return network.link(source, target) if network and source is not target else target.grpc

    for i in range(nodes):
        members = ",".join(f'{{id={place.id},grpc="{way(places[i], place)}"}}' for place in places)
        config = os.path.join(home, f"node-{i + 1}.toml")
        with open(config, "w") as file:
            file.write(argosy_config(home, i + 1, server.endpoints[i], server.grpc[i], zone=zones and zones[i]))
            if nodes > 1:
                file.write(f"[cluster]\nmembers = [{members}]\n")
            file.write(settings)
        server.spawn([binary, "serve", "--config", config])
    server.wait("/readyz", ca)
    return server
