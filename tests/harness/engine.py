"""A docker daemon and a containerd of the test's own.

Docker does not verify loopback addresses, so the registry has a name and an address on a bridge of this test. The
clients share a mount namespace with their own /etc/hosts and /etc/docker.
"""

import contextlib
import ipaddress
import json
import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import pki
from .cluster import build_directory, wait_for
from .daemons import daemon
from .images import root_file_system
from .ports import free_ports
from .shell import run

NAME = "registry.test"


@dataclass(frozen=True)
class Engine:
    """A version of Docker and its image store. By default, the installed one with the classic store."""

    # The Debian suite whose Docker tests/gate/install.sh has unpacked.
    suite: str = ""
    containerd_store: bool = False
    # Takes the CLI and buildx from conda-forge instead.
    conda_client: bool = False

    def program(self, name: str) -> str:
        if not self.suite:
            return name
        tools = build_directory() / "tools"
        if self.conda_client and name in ("docker", "docker-buildx"):
            path = tools / "conda/bin" / name
        else:
            folder = {"dockerd": "sbin", "docker-buildx": "libexec/docker/cli-plugins"}.get(name, "bin")
            path = tools / f"docker-{self.suite}/usr" / folder / name
        assert os.access(path, os.X_OK), f"{path} is missing; tests/run --full installs it"
        return str(path)


INSTALLED = Engine()


class Machine:
    def __init__(self, directory: Path, address: str, pid: int, engine: Engine) -> None:
        self.directory, self.address, self.pid, self.engine = directory, address, pid, engine
        self.ca = pki.issue(directory, "ca")
        self.server = pki.issue(directory, "server", self.ca, (NAME,))

    def run(self, *command: object, **named: Any) -> Any:
        files = {"DOCKER_CONFIG": f"{self.directory}/client", "REGISTRY_AUTH_FILE": f"{self.directory}/auth.json"}
        return run("nsenter", "--mount", "--target", self.pid, *command, **files, **named)

    def docker(self, *words: object, **named: Any) -> Any:
        client = self.engine.program("docker")
        return self.run(client, "--host", f"unix://{self.directory}/docker.sock", *words, **named)

    def trust(self, host: str) -> None:
        (self.directory / "etc/certs.d" / host).mkdir(parents=True)
        shutil.copy(self.ca.file, self.directory / "etc/certs.d" / host / "ca.crt")

    def reload_docker(self, mirror: str) -> None:
        """Makes the daemon read a changed daemon.json, which names this mirror."""
        os.kill(int((self.directory / "pidfile").read_text()), signal.SIGHUP)
        wait_for(lambda: mirror in self.docker("info"), "Docker's mirror", 20, 0.2)

    def docker_round_trip(self, reference: str) -> None:
        salt = secrets.token_hex(8)
        run("tar", "-C", root_file_system(self.directory / salt, salt), "-cf", self.directory / "root.tar", ".")
        image = self.docker("import", self.directory / "root.tar", reference)
        self.docker("push", reference)
        self.docker("rmi", reference)
        self.docker("pull", reference)
        assert self.docker("inspect", "--format", "{{.Id}}", reference) == image


@contextlib.contextmanager
def isolated_machine(mirror: str = "", engine: Engine = INSTALLED) -> Iterator[Machine]:
    (number,) = free_ports(1)
    bridge, address = f"argosy{number}", str(ipaddress.ip_address("198.18.0.1") + 4 * number)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="argosy-")))
        run("ip", "link", "add", bridge, "type", "bridge")
        stack.callback(run, "ip", "link", "delete", bridge)
        run("ip", "address", "add", f"{address}/30", "dev", bridge)
        run("ip", "link", "set", bridge, "up")
        # A client that falls back to Docker Hub stays on this machine. At loopback, Docker would not verify a mirror.
        (directory / "hosts").write_text(f"127.0.0.1 localhost\n{address} {NAME} registry-1.docker.io docker.io\n")
        (directory / "etc").mkdir()
        features = {"containerd-snapshotter": engine.containerd_store}
        (directory / "etc/daemon.json").write_text(json.dumps({"features": features}))
        if engine.suite:
            (directory / "client/cli-plugins").mkdir(parents=True)
            (directory / "client/cli-plugins/docker-buildx").symlink_to(engine.program("docker-buildx"))
        Path("/etc/docker").mkdir(exist_ok=True)
        (directory / "containerd.toml").write_text(
            f'version = 2\nroot = "{directory}/root"\nstate = "{directory}/state"\n'
            f'disabled_plugins = ["io.containerd.grpc.v1.cri"]\n[grpc]\naddress = "{directory}/containerd.sock"\n'
        )
        script = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/etc" /etc/docker'
        script += ' && exec "$1" -c "$0/containerd.toml"'
        isolated = ["unshare", "--mount", "sh", "-c", script, directory, engine.program("containerd")]
        pid = stack.enter_context(daemon(directory / "containerd.log", directory / "containerd.sock", *isolated)).pid
        # With --bridge=none it would delete the machine's docker0.
        dockerd = [engine.program("dockerd"), f"--bridge={bridge}"]
        dockerd += [f"--{name}=false" for name in ("iptables", "ip6tables", "ip-forward", "ip-masq")]
        dockerd += [f"--host=unix://{directory}/docker.sock", f"--containerd={directory}/containerd.sock"]
        dockerd += [f"--{name}={directory}/{name}" for name in ("data-root", "exec-root", "pidfile")]
        dockerd += [f"--registry-mirror={mirror}"] if mirror else []
        driver = "native" if engine.containerd_store else "vfs"
        inside = ["nsenter", "--mount", "--target", pid, *dockerd, f"--storage-driver={driver}"]
        stack.enter_context(daemon(directory / "docker.log", directory / "docker.sock", *inside))
        machine = Machine(directory, address, pid, engine)
        # It listens before it serves.
        machine.docker("version")
        yield machine
