"""A docker daemon and a containerd of the test's own.

Docker does not verify loopback addresses, so the registry has a name and an address on a bridge of this test. The
clients share a mount namespace with their own /etc/hosts and /etc/docker.
"""

import contextlib
import ipaddress
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import pki
from .daemons import daemon
from .images import root_file_system
from .ports import free_ports
from .shell import run

NAME = "registry.test"


class Machine:
    def __init__(self, directory: Path, address: str, pid: int) -> None:
        self.directory, self.address, self.pid = directory, address, pid
        self.ca = pki.issue(directory, "ca")
        self.server = pki.issue(directory, "server", self.ca, (NAME,))

    def run(self, *command: object, **named: Any) -> Any:
        files = {"DOCKER_CONFIG": f"{self.directory}/client", "REGISTRY_AUTH_FILE": f"{self.directory}/auth.json"}
        return run("nsenter", "--mount", "--target", self.pid, *command, **files, **named)

    def docker(self, *words: object, **named: Any) -> Any:
        return self.run("docker", "--host", f"unix://{self.directory}/docker.sock", *words, **named)

    def trust(self, host: str) -> None:
        (self.directory / "etc/certs.d" / host).mkdir(parents=True)
        shutil.copy(self.ca.file, self.directory / "etc/certs.d" / host / "ca.crt")

    def docker_round_trip(self, reference: str) -> None:
        salt = secrets.token_hex(8)
        run("tar", "-C", root_file_system(self.directory / salt, salt), "-cf", self.directory / "root.tar", ".")
        image = self.docker("import", self.directory / "root.tar", reference)
        self.docker("push", reference)
        self.docker("rmi", reference)
        self.docker("pull", reference)
        assert self.docker("inspect", "--format", "{{.Id}}", reference) == image


@contextlib.contextmanager
def isolated_machine(mirror: str = "") -> Iterator[Machine]:
    (number,) = free_ports(1)
    bridge, address = f"argosy{number}", str(ipaddress.ip_address("198.18.0.1") + 4 * number)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="argosy-")))
        run("ip", "link", "add", bridge, "type", "bridge")
        stack.callback(run, "ip", "link", "delete", bridge)
        run("ip", "address", "add", f"{address}/30", "dev", bridge)
        run("ip", "link", "set", bridge, "up")
        # A client that falls back to Docker Hub stays on this machine.
        (directory / "hosts").write_text(f"127.0.0.1 localhost registry-1.docker.io\n{address} {NAME}\n")
        (directory / "etc").mkdir()
        Path("/etc/docker").mkdir(exist_ok=True)
        (directory / "containerd.toml").write_text(
            f'version = 2\nroot = "{directory}/root"\nstate = "{directory}/state"\n'
            f'disabled_plugins = ["io.containerd.grpc.v1.cri"]\n[grpc]\naddress = "{directory}/containerd.sock"\n'
        )
        script = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/etc" /etc/docker'
        script += ' && exec containerd -c "$0/containerd.toml"'
        isolated = ["unshare", "--mount", "sh", "-c", script, directory]
        pid = stack.enter_context(daemon(directory / "containerd.log", directory / "containerd.sock", *isolated)).pid
        # With --bridge=none it would delete the machine's docker0.
        dockerd = ["dockerd", f"--bridge={bridge}", "--iptables=false", "--ip-forward=false", "--ip-masq=false"]
        dockerd += [f"--host=unix://{directory}/docker.sock", f"--containerd={directory}/containerd.sock"]
        dockerd += [f"--{name}={directory}/{name}" for name in ("data-root", "exec-root", "pidfile")]
        dockerd += [f"--registry-mirror={mirror}"] if mirror else []
        inside = ["nsenter", "--mount", "--target", pid, *dockerd, "--storage-driver=vfs"]
        stack.enter_context(daemon(directory / "docker.log", directory / "docker.sock", *inside))
        machine = Machine(directory, address, pid)
        # It listens before it serves.
        machine.docker("version")
        yield machine
