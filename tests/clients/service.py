"""The unit for systemd, under a real one."""

import secrets
import shutil
import tempfile
from pathlib import Path

from container import COMPOSE_FILE, IMAGE, image_facts
from harness.cluster import wait_for
from harness.registry import check
from harness.shell import run
from scenarios import scenario

UNIT = COMPOSE_FILE.with_name("argosy.service")
# As the operator's book has it.
INSTALL = """
install -m 644 /mnt/argosy.service /etc/systemd/system/
useradd --system --home-dir /var/lib/argosy --shell /usr/sbin/nologin argosy
clusterctl certs new --out /etc/argosy.secret
chown argosy /etc/argosy.secret
cat > /etc/argosy.toml <<END
[node]
data_dir = "/var/lib/argosy"
[cluster]
secret_file = "/etc/argosy.secret"
END
systemctl daemon-reload
systemctl enable --now argosy
"""


def empty_machine(name):
    """An image with nothing but the places for what this machine lends."""
    with tempfile.TemporaryDirectory() as home:
        root, packed = Path(home) / "root", Path(home) / "root.tar"
        for path in ("usr", "etc", "var", "run", "tmp", "proc", "sys", "dev", "mnt"):
            (root / path).mkdir(parents=True)
        for path in ("bin", "sbin", "lib", "lib64"):
            (root / path).symlink_to(f"usr/{path}")
        run("tar", "-C", root, "-cf", packed, ".")
        run("docker", "import", packed, name)


class Booted:
    """A container that systemd runs in, with the programs of this machine and those of the image."""

    def __init__(self, home):
        self.name, self.home = f"argosy-test-{secrets.token_hex(4)}", Path(home)

    def __enter__(self):
        empty_machine(self.name)
        run("docker", "create", "--pull=never", "--name", f"{self.name}-programs", IMAGE)
        (self.home / "bin").mkdir()
        for program in ("argosy", "clusterctl"):
            run("docker", "cp", f"{self.name}-programs:/{program}", self.home / "bin")
        shutil.copy(UNIT, self.home)
        run("docker", "run", "--detach", "--name", self.name, "--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined",
            "--cgroupns", "private",
            "--tmpfs", "/run", "--tmpfs", "/tmp", "--volume", "/usr:/usr:ro", "--volume", f"{self.home}/bin:/usr/local/bin:ro",
            "--volume", f"{self.home}:/mnt", "--env", "container=docker", self.name, "/usr/lib/systemd/systemd")
        return self

    def type(self, commands, **named):
        return run("docker", "exec", self.name, "/usr/bin/bash", "-ec", f"PATH=/usr/local/bin:/usr/sbin:/usr/bin\n{commands}", **named)

    def answers(self, commands, wanted):
        done = self.type(commands, check=False)
        return done.returncode == 0 and wanted in done.stdout

    def __exit__(self, *_):
        run("docker", "rm", "--force", "--volumes", self.name, f"{self.name}-programs", check=False)
        run("docker", "rmi", "--force", self.name, check=False)


@scenario("service", "deploy/argosy.service under a real systemd: it starts, may write its secret and little else, comes back, stops",
          thorough=True)
def service():
    image_facts()
    run(COMPOSE_FILE.with_name("build") / "packages", "systemd")
    with tempfile.TemporaryDirectory() as home, Booted(home) as machine:
        wait_for(lambda: machine.answers("systemctl show --property Version", "Version="), "systemd answers", 30)
        check(machine.type("systemd-analyze verify --man=no /mnt/argosy.service 2>&1") == "", "systemd complains about the unit")
        machine.type(INSTALL)
        ready = "curl -s -o /dev/null -w %{http_code} http://127.0.0.1:5000/readyz"
        wait_for(lambda: machine.answers(ready, "200"), "the service is ready", 30)
        # The rest of /etc is read-only for the node.
        machine.type("clusterctl certs rotate --secret-file /etc/argosy.secret && clusterctl certs status")
        places = machine.type("cat /proc/$(systemctl show argosy --property MainPID --value)/mountinfo").splitlines()
        modes = {place.split()[4]: place.split()[5].split(",")[0] for place in places}
        check((modes.get("/etc"), modes.get("/etc/argosy.secret")) == ("ro", "rw"), f"what it may write: {modes}")
        machine.type("systemctl kill --signal KILL argosy")
        wait_for(lambda: machine.answers(f"systemctl show argosy --property NRestarts; {ready}", "NRestarts=1\n200"), "it is back", 30)
        machine.type("systemctl stop argosy")
        check("Result=success" in machine.type("systemctl show argosy --property Result"), "it did not stop in order")
