"""Nodes on loopback that `argosy init` and `argosy join` have set up."""

import json
import os
import re
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from . import secret
from .cluster import Node, binary, wait_for
from .images import layout_digest, tar_of, write_layout
from .ports import free_ports
from .shell import run

LOOPBACK = "127.0.0.1"


class Member(Node):
    def __init__(self, number: int, directory: Path, http_port: int, grpc_port: int, address: str = LOOPBACK) -> None:
        super().__init__(number, directory, http_port, grpc_port)
        self.host, self.url = f"{address}:{http_port}", f"http://{address}:{http_port}"
        # Peers may reach it at another address.
        self.listen = self.grpc
        self.is_open = False

    @property
    def config(self) -> Path:
        return Path(self.directory) / "config.toml"

    def setup_command(self, *words: object) -> list[str]:
        places = ["--config", self.config, "--data", self.directory / "data", "--http", self.host]
        places += ["--grpc", self.listen, *(["--advertise", self.grpc] if self.grpc != self.listen else [])]
        return [str(word) for word in (binary(), *words, *places)]

    def set_up(self, *words: object, **options: Any) -> Any:
        return run(*self.setup_command(*words), **options)

    def argosy(self, *words: object) -> Any:
        return run(binary(), *words, "--config", self.config)

    def attempt(self, *words: object, stdin: str | None = None) -> Any:
        access = ["--secret-file", self.config.with_suffix(".secret"), "--endpoints", self.grpc]
        return run(binary("clusterctl"), *access, *words, check=False, stdin=stdin)

    def admin(self, *words: object, stdin: str | None = None) -> Any:
        done = self.attempt("--output=json", *words, stdin=stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self.directory / "data")

    def says(self, text: str, *words: str) -> None:
        def has_text() -> bool:
            done = self.attempt(*words)
            assert text in done.stdout + done.stderr, done.stdout + done.stderr
            return True

        wait_for(has_text, f"{words} says {text!r}", 20)

    def wait_members(self, voters: set[int], learners: tuple[int, ...] = ()) -> None:
        def is_settled() -> bool:
            time.sleep(0.2)
            status = self.admin("autopilot", "status")
            found = {node["id"]: node["role"] in ("leader", "voter") for node in status["nodes"]}
            assert found == dict.fromkeys(voters, True) | dict.fromkeys(learners, False), status
            return True

        wait_for(is_settled, f"the voters are {voters}", 30)


class Fleet:
    def __init__(self, directory: Path, ports: Sequence[int] = (), address: str = LOOPBACK) -> None:
        """The first machines take two of `ports` each, and the others free ones. Clients reach them at `address`."""
        self.ports, self.address = ports, address
        self.directory, self.token, self.password = directory, "", ""
        self.nodes: list[Member] = []
        self.digests: list[str] = []
        self.ca = directory / "trust/ca.crt"
        self.ca.parent.mkdir()

    def __enter__(self) -> Self:
        # These nodes have a secret of their own.
        self.hidden = {name: os.environ.pop(name) for name in secret.VARIABLES}
        return self

    def __exit__(self, *_: object) -> None:
        os.environ.update(self.hidden)
        for node in self.nodes:
            node.kill()
            if node.log.exists():
                print(f"machine {node.id}:\n{node.tail()}")
        assert not [line for node in self.nodes for line in node.forbidden_lines()]

    def machine(self) -> Member:
        number = len(self.nodes) + 1
        http, grpc = self.ports[2 * number - 2 : 2 * number] or free_ports(2)
        self.nodes.append(Member(number, self.directory / f"machine {number}", http, grpc, self.address))
        return self.nodes[-1]

    def init(self, *flags: object) -> Member:
        node = self.machine()
        report = node.set_up("init", "--host", "Registry.Test", *flags)
        self.token, self.password = re.findall(r"(?:argosy join|Password:) (\S+)", report)
        if node.config.with_suffix(".ca.crt").exists():
            shutil.copy(node.config.with_suffix(".ca.crt"), self.ca)
        return node

    def join(self, *flags: str) -> Member:
        node = self.machine()
        node.set_up("join", self.token, *flags)
        node.start()
        node.wait_ready()
        return node

    def three(self) -> list[Member]:
        first = self.init()
        first.start()
        first.wait_ready()
        first.admin("autopilot", "enable", "--replace-after=2s")
        nodes = [first, self.join(), self.join()]
        first.wait_members({1, 2, 3})
        return nodes

    def copy(self, side: str, source: str, target: str) -> None:
        login = [f"--{side}-creds=admin:{self.password}", f"--{side}-cert-dir={self.ca.parent}"]
        run("skopeo", "--insecure-policy", "copy", *login, source, target)

    def push(self, node: Member) -> bool:
        tag, layout = len(self.digests), self.directory / "pushed"
        shutil.rmtree(layout, ignore_errors=True)
        digest = write_layout(layout, [tar_of({"number": str(tag).encode()})])
        self.copy("dest", f"oci:{layout}:v1", f"docker://{node.host}/app:{tag}")
        self.digests.append(digest)
        return True

    def pull_all(self, node: Member) -> bool:
        for tag, digest in enumerate(self.digests):
            shutil.rmtree(self.directory / "pulled", ignore_errors=True)
            self.copy("src", f"docker://{node.host}/app:{tag}", f"oci:{self.directory}/pulled:v1")
            assert layout_digest(self.directory / "pulled") == digest
        return bool(self.digests)

    def anonymous(self, node: Member, path: str = "/v2/") -> int:
        return self.status(node, path)

    def status(self, node: Member, path: str, *options: str) -> int:
        return int(self.curl(node, path, "-o", "/dev/null", "-w", "%{http_code}", *options))

    def curl(self, node: Member, path: str, *options: str) -> str:
        curl = ["curl", "-sS", "--cacert", self.ca, *options]
        return str(run(*curl, "--connect-to", f"::{node.host}", f"https://registry.test{path}"))
