"""The real clients that read the files of `clusterctl mirror-config`, behind one interface."""

import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

from harness.cluster import wait_for
from harness.engine import Machine
from harness.images import tar_of, write_layout
from harness.registry import sha256
from harness.shell import run

# Nothing listens here.
NOWHERE = "https://127.0.0.1:1"
OTHER_MIRROR = "other.test"


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


class Containerd:
    kind = "containerd"

    def __init__(self, machine: Machine) -> None:
        self.machine, self.seed = machine, machine.directory / "seed"
        self.directory = self.certificates = machine.directory / "hosts.d"
        write_layout(self.seed, [tar_of({"seed": b"1"})])

    def reset(self) -> None:
        shutil.rmtree(self.certificates, ignore_errors=True)
        self.certificates.mkdir(parents=True)

    def trust(self, host: str, ca: Path) -> None:
        write(self.certificates / host / "ca.crt", ca.read_text())

    def block(self, _host: str) -> None:
        write(self.certificates / "_default/hosts.toml", f'server = "{NOWHERE}"\n')

    def add_drop_in(self, _host: str) -> None:
        text = f'[host."https://{OTHER_MIRROR}"]\ncapabilities = ["pull", "resolve"]\n'
        write(self.certificates / "_default/hosts.toml", text)

    def reload(self) -> None:
        """The client reads its files for each command."""

    def limit(self, _host: str) -> str | None:
        """The words with which `mirror-config` must say that this client does not use the cluster for the host."""
        return None

    def ctr(self, *words: object) -> Any:
        program = self.machine.engine.program("ctr")
        address = self.machine.directory / "containerd.sock"
        return self.machine.run(program, "--address", address, "images", *words, check=False, seconds=120)

    def pull(self, image: str) -> str | None:
        """Returns text that has the digest of the pulled index or platform, or None if the pull fails."""
        flags = ["--skip-metadata"] if self.machine.engine.suite else ["--snapshotter=native"]
        done = self.ctr("pull", "--hosts-dir", self.directory, *flags, image)
        print(done.stderr[-400:])
        return None if done.returncode else str(self.ctr("ls", f"name=={image}").stdout)

    def push(self, image: str) -> None:
        run("tar", "-C", self.seed, "-cf", f"{self.seed}.tar", ".")
        imported = self.ctr("import", "--no-unpack", "--base-name", image.rpartition(":")[0], f"{self.seed}.tar")
        assert imported.returncode == 0, imported.stderr
        print(self.ctr("push", "--hosts-dir", self.directory, image).stderr[-400:])


class Docker(Containerd):
    kind = "docker"

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.directory = machine.directory / "etc"
        self.certificates, self.settings = self.directory / "certs.d", self.directory / "daemon.json"
        (machine.directory / "root.tar").write_bytes(tar_of({"seed": b"1"}))
        machine.docker("import", machine.directory / "root.tar", "seed")

    def set_mirrors(self, mirrors: list[str]) -> None:
        self.settings.write_text(json.dumps(json.loads(self.settings.read_text()) | {"registry-mirrors": mirrors}))

    def reset(self) -> None:
        super().reset()
        self.set_mirrors([])

    def add_drop_in(self, host: str) -> None:
        if host == "docker.io":
            self.set_mirrors([f"https://{OTHER_MIRROR}"])
        else:
            super().add_drop_in(host)

    def reload(self) -> None:
        wanted = json.loads(self.settings.read_text())["registry-mirrors"]
        os.kill(int((self.machine.directory / "pidfile").read_text()), signal.SIGHUP)

        def has_reloaded() -> bool:
            shown = json.loads(self.machine.docker("info", "--format", "{{json .RegistryConfig.Mirrors}}"))
            return [url.rstrip("/") for url in shown or []] == list(wanted)

        wait_for(has_reloaded, "Docker reloads", 20, 0.1)

    def limit(self, host: str) -> str | None:
        reads_hosts_files = self.machine.engine.suite == "sid" and self.machine.engine.containerd_store
        return None if host == "docker.io" or reads_hosts_files else "only Docker 28 or later"

    def pull(self, image: str) -> str | None:
        done = self.machine.docker("pull", image, check=False, seconds=120)
        print(done.stderr[-400:])
        return None if done.returncode else str(done.stdout)

    def push(self, image: str) -> None:
        self.machine.docker("tag", "seed", image)
        print(self.machine.docker("push", image, check=False, seconds=120).stderr[-400:])


class Skopeo(Containerd):
    kind = "podman"

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.home = machine.directory / "home"
        write(machine.directory / "auth.json", "{}")
        self.directory = self.home / ".config/containers"
        self.certificates = self.directory / "certs.d"

    def reset(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        write(self.directory / "registries.conf", "")

    def block(self, host: str) -> None:
        # Podman applies the entry of a host to all of its ports.
        entry = f'[[registry]]\nlocation = "{host.partition(":")[0]}"\nblocked = true\n'
        write(self.directory / "registries.conf", entry)

    def add_drop_in(self, host: str) -> None:
        entry = f'[[registry]]\nlocation = "{host}"\n[[registry.mirror]]\nlocation = "{OTHER_MIRROR}"\n'
        write(self.directory / "registries.conf.d/10-site.conf", entry)

    def tool(self, *words: object) -> Any:
        done = self.machine.run(*words, check=False, seconds=120, HOME=str(self.home))
        print(done.stderr[-400:])
        return done

    def pull(self, image: str) -> str | None:
        target = self.machine.directory / "pulled"
        done = self.tool("skopeo", "--insecure-policy", "copy", f"docker://{image}", f"dir:{target}")
        return None if done.returncode else str(sha256((target / "manifest.json").read_bytes()))

    def push(self, image: str) -> None:
        self.tool("skopeo", "--insecure-policy", "copy", f"oci:{self.seed}:v1", f"docker://{image}")


class Podman(Skopeo):
    def podman(self, *words: object) -> Any:
        places = ["--root", self.machine.directory / "store", "--runroot", self.machine.directory / "run"]
        return self.tool("podman", *places, "--storage-driver=vfs", *words)

    def pull(self, image: str) -> str | None:
        done = self.podman("pull", "--quiet", image)
        return None if done.returncode else str(self.podman("inspect", done.stdout.strip()).stdout)

    def push(self, image: str) -> None:
        seed = self.podman("pull", "--quiet", f"oci:{self.seed}:v1").stdout.strip()
        self.podman("push", seed, f"docker://{image}")
