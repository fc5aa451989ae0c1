"""`init` and `join` need no additional flags to make a cluster on IPv6."""

import json
import re
import tomllib

from harness.cluster import binary, wait_for
from harness.images import layout_digest, tar_of, write_layout
from harness.machines import INTERFACE, Machines, end_all
from harness.secret import NO_SECRET
from harness.shell import run

IPV4 = "10.97.6"
APP = "docker://registry.test:5000/app"


class Machine:
    def __init__(self, machines, number, directory, versions):
        self.namespace, self.directory = machines.names[number], directory / str(number)
        self.config, self.address = self.directory / "argosy.toml", f"[fd00::{number}]"
        if 4 not in versions:
            self.run("ip", "-4", "address", "flush", "dev", INTERFACE)
        if 6 in versions:
            self.run("ip", "address", "add", f"fd00::{number}/64", "dev", INTERFACE, "nodad")

    def run(self, *command, **options):
        # The harness's own secret is for other clusters.
        own = NO_SECRET | {"CLUSTERCTL_SECRET_FILE": str(self.config.with_suffix(".secret"))}
        return run("ip", "netns", "exec", self.namespace, *command, **own, **options)

    def set_up(self, *words):
        return self.run(binary(), *words, "--config", self.config, "--data", self.directory / "data")

    def listeners(self):
        config = tomllib.loads(self.config.read_text())
        return (config.get("http", {}).get("listen"), config["grpc"]["listen"], config["grpc"]["advertise"])

    def start(self):
        script = 'ARGOSY__GRPC__SOCKET_FILE="$1.socket" "$0" serve --config "$1" >"$1.log" 2>&1 &'
        self.run("sh", "-c", script, binary(), self.config)

    def admin(self, *words):
        return json.loads(self.run(binary("clusterctl"), f"--socket={self.config}.socket", "--output=json", *words))


def test_a_cluster_on_ipv6_takes_a_push_survives_its_leader_and_makes_a_backup(tmp_path):
    with Machines(IPV4, [1, 2, 3]) as machines:
        versions = {1: {6}, 2: {6}, 3: {4, 6}}
        first, second, dual = nodes = [Machine(machines, number, tmp_path, versions[number]) for number in versions]
        try:
            report = first.set_up("init", "--host", "registry.test")
            token, password = re.findall(r"(?:argosy join|Password:) (\S+)", report)
            first.start()
            wait_for(lambda: first.admin("health"), "the first node is healthy", 30)
            first.run("curl", "--fail", "--cacert", first.config.with_suffix(".ca.crt"), "https://[::1]:5000/readyz")
            second.run("ip", "-4", "address", "flush", "dev", "lo")
            for node in (second, dual):
                # The local clusterctl and the scheduled backup must then work without IPv4 on the gRPC port.
                node.run("sysctl", "-w", "net.ipv6.bindv6only=1")
                node.set_up("join", token)
                node.start()
            for node in nodes:
                assert node.listeners() == ("[::]:5000", "[::]:5100", f"{node.address}:5100")
            wait_for(lambda: first.admin("health", "--wait=1s"), "any node may stop", 60)

            def copy(node, side, source, target):
                # An image reference cannot contain an IPv6 address, so the client gets a name for the node.
                (tmp_path / "hosts").write_text(f"{node.address.strip('[]')} registry.test\n")
                named = ["sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', tmp_path / "hosts"]
                login = [f"--{side}-creds=admin:{password}", f"--{side}-cert-dir={tmp_path / 'trust'}"]
                return dual.run(*named, "skopeo", "--insecure-policy", "copy", *login, source, target)

            (tmp_path / "trust").mkdir()
            (tmp_path / "trust/ca.crt").symlink_to(first.config.with_suffix(".ca.crt"))
            digest = write_layout(tmp_path / "layout", [tar_of({"file": b"content"})])
            copy(first, "dest", f"oci:{tmp_path}/layout:v1", f"{APP}:v1")
            first.admin("health", "--wait=1m")

            first.admin("leader", "transfer", "1")
            end_all(first.namespace)
            moved = (second, "dest", f"oci:{tmp_path}/layout:v1", f"{APP}:v2")
            wait_for(lambda: copy(*moved), "pushes work without the first node", 30)
            copy(dual, "src", f"{APP}:v1", f"oci:{tmp_path}/pulled:v1")
            assert layout_digest(tmp_path / "pulled") == digest

            second.admin("backup", "schedule", "set", "--to", tmp_path / "backups", "--every", "1h")
            wait_for(lambda: second.admin("backup", "list", "--from", tmp_path / "backups"), "a backup exists", 60)

            end_all(second.namespace)
            secret = second.config.with_suffix(".secret")
            restored = ["--config", tmp_path / "restored/argosy.toml", "--data", tmp_path / "restored/data"]
            origin = ["--restore", tmp_path / "backups", "--old-secret-file", secret]
            second.run(binary(), "init", "--host", "registry.test", *origin, *restored)
        finally:
            for node in nodes:
                end_all(node.namespace)


def test_a_dual_stack_machine_listens_on_ipv6_only_if_it_is_needed(tmp_path):
    with Machines(IPV4, [1, 2, 3, 4]) as machines:
        first, second, named, only = (
            Machine(machines, number, tmp_path, {6} if number == 4 else {4, 6}) for number in machines.names
        )
        (token,) = re.findall(r"argosy join (\S+)", first.set_up("init", "--host", "registry.test"))
        second.set_up("join", token)
        for number, node in enumerate((first, second), 1):
            assert node.listeners() == (None, "0.0.0.0:5100", f"{IPV4}.{number}:5100")

        named.set_up("init", "--host", "fd00::3", "--http", ":443")
        assert named.listeners() == ("[::]:443", "0.0.0.0:5100", f"{IPV4}.3:5100")

        # The kernel now adds a temporary address, which it prefers as a source.
        only.run("sysctl", "-w", f"net.ipv6.conf.{INTERFACE}.use_tempaddr=2")
        only.run("ip", "address", "change", "fd00::4/64", "dev", INTERFACE, "nodad", "mngtmpaddr")
        assert "temporary" in only.run("ip", "-6", "address", "show", "dev", INTERFACE)
        only.set_up("init", "--host", "registry.example.com", "--acme", "ops@example.com")
        assert only.listeners() == ("[::]:443", "[::]:5100", "[fd00::4]:5100")
