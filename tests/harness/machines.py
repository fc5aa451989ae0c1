"""Machines on one switch: network namespaces on a bridge, with files of their own where a test installs something."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from .cluster import Cluster
from .registry import check
from .shell import run

INTERFACE = "eth0"
# What a machine has for itself: what is installed, configured, stored and runs there.
OWN = ("/etc", "/mnt", "/root", "/run", "/usr/local/bin", "/usr/local/lib", "/usr/local/sbin", "/usr/local/share",
       "/var/lib")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The files of the other machines are beside those of this one: ADDRESS:PATH is a place there.
SCP = """#!/bin/sh -e
place() {{
    machine=${{1%%:*}}
    case $1 in *:) echo "{home}/${{machine##*.}}/root" ;; *:*) echo "{home}/${{machine##*.}}${{1#*:}}" ;; *) echo "$1" ;; esac
}}
[ "$1" != -p ] || shift
for to; do :; done
while [ $# -gt 1 ]; do
    cp --preserve=mode "$(place "$1")" "$(place "$to")"
    shift
done
"""


class Machines:
    """Network namespaces on one bridge. Machine N has the address NETWORK.N."""

    def __init__(self, network, numbers):
        self.prefix, self.network = f"argosy{os.getpid()}", network
        self.switch, self.names = f"{self.prefix}-switch", {number: f"{self.prefix}-{number}" for number in numbers}

    def __enter__(self):
        check(os.geteuid() == 0, "network namespaces need root")
        try:
            self.make()
        except BaseException:
            self.__exit__()
            raise
        return self

    def make(self):
        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "bridge", "type", "bridge")
        run("ip", "-n", self.switch, "link", "set", "bridge", "up")
        for number, name in self.names.items():
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
            self.plug(f"port{number}", INTERFACE, name)
            run("ip", "-n", name, "address", "add", f"{self.network}.{number}/24", "dev", INTERFACE)
            run("ip", "-n", name, "link", "set", INTERFACE, "up")

    def plug(self, port, interface, namespace):
        run("ip", "-n", self.switch, "link", "add", port, "type", "veth", "peer", "name", interface, "netns", namespace)
        run("ip", "-n", self.switch, "link", "set", port, "master", "bridge", "up")

    def plug_this_process(self, number):
        """Puts this process on the switch, too."""
        taken = run("ip", "-4", "address", "show", "to", f"{self.network}.0/24")
        check(not taken, f"this machine has an address in {self.network}.0/24 already:\n{taken}")
        self.plug("port0", self.prefix, str(os.getpid()))
        run("ip", "address", "add", f"{self.network}.{number}/24", "dev", self.prefix)
        run("ip", "link", "set", self.prefix, "up")

    def cable(self, number, state):
        """Pulls the cable of a machine (`down`), or puts it back (`up`)."""
        run("ip", "-n", self.switch, "link", "set", f"port{number}", state)

    def __exit__(self, *_):
        for name in (self.switch, *self.names.values()):
            run("ip", "netns", "delete", name, check=False)


class Apart(Cluster):
    """Each node on a machine of its own."""

    def __init__(self, machines, settings="", members=True):
        super().__init__(len(machines.names), members=members, start=False)
        for node in self.nodes:
            node.host, node.grpc = f"{machines.network}.{node.id}:5000", f"{machines.network}.{node.id}:5100"
            node.url, node.wrapper = f"http://{node.host}", ["ip", "netns", "exec", machines.names[node.id]]
        for node in self.nodes:
            (node.directory / "config.toml").write_text(self.configuration(node, settings))


class InstalledMachines(Machines):
    """Machines with files of their own, on which commands run as an operator types them.

    systemd is not there: `harness/systemctl.py` stands in for it, and a script for scp.
    """

    def __init__(self, network, numbers):
        super().__init__(network, numbers)
        self.home, self.shells = None, {}

    def make(self):
        self.home = Path(tempfile.mkdtemp(prefix="argosy-machines-"))
        super().make()
        for number, name in self.names.items():
            for path in OWN:
                (self.home / f"{number}{path}").mkdir(parents=True)
            run("cp", "-a", "/etc/.", self.file(number, "/etc"))
            for program in ("systemctl", "journalctl"):
                shutil.copy(Path(__file__).with_name("systemctl.py"), self.file(number, f"/usr/local/sbin/{program}"))
            self.file(number, "/usr/local/sbin/scp").write_text(SCP.format(home=self.home))
            for program in self.file(number, "/usr/local/sbin").iterdir():
                program.chmod(0o755)
            script = (f"set -e; for own in {' '.join(OWN)}; do mount --bind '{self.home}/{number}'$own $own; done\n"
                      "echo ready; exec sleep infinity")
            command = ["ip", "netns", "exec", name, "sh", "-c", script]
            shell = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            self.shells[number] = shell
            check(shell.stdout.readline() == "ready\n", f"machine {number} has no files of its own")

    def file(self, number, path):
        """Where this process finds a file of a machine."""
        return self.home / f"{number}{path}"

    def type(self, number, commands, seconds=1200):
        """What the commands print. They are typed one after another, in a session that remembers what was exported."""
        script = (f"exec 2>&1; cd /root; [ ! -e /run/session ] || . /run/session\nset -e\n{commands}\n"
                  "set +e; export -p > /run/session")
        done = run("nsenter", "--target", self.shells[number].pid, "--mount", "--net", "env", "-i", f"PATH={PATH}",
                   "HOME=/root", "LANG=C.UTF-8", "bash", "-c", script, seconds=seconds, check=False)
        check(done.returncode == 0, f"on machine {number} these commands ended with {done.returncode}:\n{commands}\n"
                                    f"They printed:\n{done.stdout}")
        return done.stdout

    def __exit__(self, *details):
        for name in self.names.values():
            end_all(name)
        for shell in self.shells.values():
            shell.wait()
            shell.stdout.close()
        super().__exit__(*details)
        shutil.rmtree(self.home, ignore_errors=True)


def end_all(namespace):
    """Ends every process of a machine, whoever started it."""
    deadline = time.monotonic() + 120
    while processes := run("ip", "netns", "pids", namespace, check=False).stdout.split():
        check(time.monotonic() < deadline, f"processes {processes} of {namespace} do not end")
        for process in processes:
            try:
                os.kill(int(process), signal.SIGKILL)
            except ProcessLookupError:
                pass
        time.sleep(0.05)
