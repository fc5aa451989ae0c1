"""The first section of install.md, typed on machines in namespaces, with docker as the client."""

import re
import shutil
from pathlib import Path

import pytest

from harness.cluster import binary, wait_for
from harness.daemons import round_robin
from harness.engine import NAME, isolated_machine
from harness.machines import InstalledMachines
from harness.shell import run

pytestmark = pytest.mark.full

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
NETWORK = "198.19.33"


def test_nine_commands_then_a_wiped_disk_and_two_dead_voters_and_a_restore(tmp_path):
    def wait_members(voters, spares):
        def is_settled():
            status = machines.type(4, "sleep 1; argosyctl autopilot status; argosyctl health")
            assert (len(re.findall(r"(leader|voter) +stable", status)), status.count(":5100")) == (
                voters,
                voters + spares,
            )
            return "waiting: " not in status

        wait_for(is_settled, "autopilot has settled", 40)

    def push_through(number):
        with round_robin(tmp_path, (client.address, 5000), [f"{NETWORK}.{number}:5000"]):
            client.docker("login", "-u", "admin", "--password-stdin", f"{NAME}:5000", stdin=password)
            client.docker_round_trip(f"{NAME}:5000/team/app:{number}")
            return client.docker("pull", "--all-tags", f"{NAME}:5000/team/app")

    run(DEPLOY / "build/dist", "--binaries", Path(binary()).parent, tmp_path)
    with InstalledMachines(NETWORK, (1, 2, 3, 4, 5)) as machines, isolated_machine() as client:
        machines.plug_this_process(100)
        for number in machines.names:
            # The machines share /usr, so tests/e2e/packages installs the .deb.
            machines.type(number, f"tar -xf {tmp_path}/*.tar.gz -C /usr/local --strip-components 1; useradd -r argosy")
        report = machines.type(1, f"argosy init --host {NAME}")
        join, ca, password = re.search(r"(argosy join \S+).* 644 (\S+).*Password: (\S+)", report, re.S).groups()
        for number in (2, 3):
            machines.type(number, join)
        for number in (1, 2, 3):
            machines.type(number, "systemctl enable --now argosy")
        shutil.copy(machines.file(1, ca), client.ca.file)
        client.trust(f"{NAME}:5000")
        wait_for(lambda: "tolerance: 1" in machines.type(2, "sleep 1; clusterctl autopilot status"), "three voters", 30)
        push_through(2)

        machines.type(1, "systemctl stop argosy; rm -r /var/lib/argosy; systemctl start argosy")
        machines.type(4, f"{join} --grpc {NETWORK}.4:5100; systemctl enable --now argosy")
        wait_members(3, 1)
        push_through(1)

        machines.type(4, "clusterctl autopilot enable --replace-after 5s")
        machines.cable(2, "down")
        wait_members(3, 0)
        machines.cable(3, "down")
        wait_for(lambda: push_through(4), "two of three voters take a push", 30)

        machines.type(1, "clusterctl backup create --to /mnt/backups")
        for number in (1, 4):
            machines.cable(number, "down")
        for path in ("/mnt/backups", "/etc/argosy.secret"):
            run("cp", "-a", machines.file(1, path), machines.file(5, "/mnt"))
        flags = f"--restore /mnt/backups --old-secret-file /mnt/argosy.secret --grpc {NETWORK}.5:5100"
        machines.type(5, f"argosy init --host {NAME} {flags}; systemctl enable --now argosy")
        client.docker("rmi", *(f"{NAME}:5000/team/app:{number}" for number in (1, 2, 4)))
        wait_for(lambda: "2: Pulling" in push_through(5), "docker pulls from the restored registry", 20)
