"""The packages as shipped, installed on a machine that has a real systemd and no checkout."""

import re
import shutil
from pathlib import Path

import pytest

from harness.cluster import build_directory, wait_for
from harness.images import layout_digest, tar_of, write_layout
from harness.shell import run
from service import Booted

BUILD = Path(__file__).resolve().parents[3] / "deploy/build"
# Of the binaries that the stage release-image has built.
DIST = (BUILD / "dist", "--binaries", build_directory() / "static/bin")
pytestmark = pytest.mark.full

# The machine borrows this one's /usr read-only; the overlay takes what is installed.
PREPARE = """
mkdir -p /layer /var/lib/dpkg/{info,updates} /var/tmp
mount -t tmpfs tmpfs /layer
mkdir /layer/{upper,scratch}
mount -t overlay overlay -o lowerdir=/usr,upperdir=/layer/upper,workdir=/layer/scratch /usr
rm -f /usr/{,local/}bin/{argosy,clusterctl}
cp /mnt/status /var/lib/dpkg/
"""
START = """
printf '[node]\\ndata_dir = "/var/lib/argosy"\\n' > /etc/argosy.toml
systemctl enable --now argosy
"""
IMAGE = "docker://127.0.0.1:5000/team/app:v1"


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    directory = tmp_path_factory.mktemp("dist")
    run(*DIST, directory)
    return directory


@pytest.fixture
def machine(dist, tmp_path):
    run(BUILD / "packages", "systemd")
    shutil.copytree(dist, tmp_path, dirs_exist_ok=True)
    (tmp_path / "status").write_text(run("dpkg", "--status", "passwd") + "\n")
    with Booted(tmp_path) as machine:
        wait_for(lambda: machine.answers("systemctl is-active basic.target", "active"), "systemd has booted", 30)
        machine.type(PREPARE)
        yield machine


def assert_serves(machine, prefix):
    for name in ("argosy", "clusterctl", "argosyctl"):
        assert machine.type(f"command -v {name}") == f"{prefix}/bin/{name}"
        assert ".SH SYNOPSIS" in machine.type(f"zcat {prefix}/share/man/man1/{name}.1.gz")
        assert name in machine.type(f"source {prefix}/share/bash-completion/completions/{name}; complete -p {name}")
    machine.type(f"argosy config check --config {prefix}/share/doc/argosy/config.example.toml")
    assert "Recover from" in machine.type(f"cat {prefix}/share/doc/argosy/manual/deploy/docs/recovery.html")
    assert "glibc" in machine.type(f"head {prefix}/share/doc/argosy/THIRD-PARTY-NOTICES.txt")
    notices = machine.type(f"head -n 30 {prefix}/share/doc/argosy/THIRD-PARTY-NOTICES.txt")
    scripts = {name.split("-")[0] for name in machine.type(f"cd {prefix}/share/doc/argosy/manual; ls *.js").split()}
    assert {name for name in scripts if name not in notices} <= {"book", "searcher", "searchindex", "toc"}
    assert "mdBook" in notices
    machine.type(START)
    wait_for(lambda: machine.answers("curl -fs http://127.0.0.1:5000/readyz", "ready"), "the node is ready", 30)
    digest = write_layout(machine.home / "pushed", [tar_of({"hello": b"world"})])
    machine.type(f"skopeo --insecure-policy copy --dest-tls-verify=false oci:/mnt/pushed:v1 {IMAGE}")
    machine.type(f"skopeo --insecure-policy copy --src-tls-verify=false {IMAGE} oci:/mnt/pulled:v1")
    assert layout_digest(machine.home / "pulled") == digest
    assert digest in machine.type("clusterctl --output json tag history team/app:v1")


# Debian's RPM database is empty, so it knows no useradd.
@pytest.mark.parametrize(
    ("install", "remove"),
    [
        ("dpkg --install /mnt/*.deb", "dpkg --purge argosy"),
        ("rpm --upgrade --replacepkgs --nodeps /mnt/*.rpm", "rpm --erase argosy"),
    ],
    ids=["deb", "rpm"],
)
def test_a_package_installs_upgrades_and_leaves_the_data(machine, install, remove):
    machine.type(install)
    assert_serves(machine, "/usr")

    main_pid = "systemctl show argosy --property MainPID --value"
    before = machine.type(main_pid)
    machine.type(install)
    assert machine.type(main_pid) == before, "an upgrade must not restart the node"

    machine.type(remove)
    machine.type(f"test ! -e /proc/{before}; test ! -e /usr/bin/argosy; test -s /var/lib/argosy/format")


def test_a_node_joins_inside_the_units_sandbox(machine):
    machine.type("dpkg --install /mnt/*.deb")
    first = "--config /mnt/first.toml"
    report = machine.type(f"argosy init {first} --data /mnt/first --host a.test --http :5001 --grpc 127.0.0.1:5101")
    (join,) = (line for line in report.splitlines() if "argosy join" in line)
    machine.type(f"{join} --http :443; systemctl enable --now argosy; systemd-run argosy serve {first}")
    probe = "curl -fs --cacert /mnt/first.ca.crt https://127.0.0.1/readyz"
    wait_for(lambda: machine.answers(probe, "ready"), "the node is ready", 30)
    wait_for(lambda: re.search(r"enrollment +2 +ok", machine.type("argosyctl job list")), "it records its peers", 30)
    machine.type("grep -q ^argosy-secret- /etc/argosy.secret")


def test_a_failed_init_leaves_an_existing_directory_to_its_owner(machine):
    machine.type("dpkg --install /mnt/*.deb; mkdir -p /srv/closed/data; chmod 700 /srv/closed")
    said = machine.type("argosy init --host a.test --data /srv/closed/data --grpc 127.0.0.1:5100 2>&1 || true")
    assert "cannot read /srv/closed/data" in said
    assert machine.type("stat --format %U /srv/closed/data").strip() == "root"


def test_tarball_installs(machine):
    machine.type("tar -xf /mnt/*.tar.gz -C /usr/local --strip-components 1")
    machine.type("useradd --system argosy; systemctl daemon-reload")
    assert_serves(machine, "/usr/local")


def test_checksums_hold_for_a_second_build(dist, tmp_path):
    run(*DIST, tmp_path)
    assert run("sha256sum", "--check", dist / "SHA256SUMS", cwd=tmp_path).count(": OK") == 3


def test_commands_find_the_installed_node_whether_or_not_it_runs(machine):
    machine.type("dpkg --install /mnt/*.deb; cd /var/tmp; argosy init --host a.test --grpc 127.0.0.1:5100")
    assert "checked /etc/argosy.toml" in machine.type("argosy config check")
    assert "checked /etc/argosy.toml" in machine.type("argosy config check /etc/argosy.toml")
    assert "service is not running here" in machine.type("clusterctl health 2>&1 || test $? = 3")

    assert "running as root" in machine.type("timeout 5 argosy serve --config /etc/argosy.toml 2>&1 || true")
    machine.type("chown -R argosy /var/lib/argosy")

    machine.type("systemd-run --unit bare --working-directory /var/tmp sh -c 'exec argosy serve > bare.log 2>&1'")
    health = "cd /var/tmp; clusterctl health 2>&1"
    wait_for(lambda: machine.answers(health, "using argosy-data/secret"), "the bare node runs", 30)
    machine.type("systemctl stop bare; grep -q 'ignoring /etc/argosy.toml' /var/tmp/bare.log; systemctl start argosy")
    wait_for(lambda: machine.answers(health, "the cluster is healthy"), "the service responds", 30)
    assert "registry's port" in machine.type("clusterctl --endpoints 127.0.0.1:5000 health 2>&1 || true")

    machine.type("printf '[http]\\ntrusted_proxy = []\\n' >> /etc/argosy.toml")
    assert "trusted_proxy" in machine.type("argosy config check 2>&1 || test $? = 2")
