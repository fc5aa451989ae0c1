"""The sandbox of the systemd unit: its score, and the features that must work inside it."""

import json
import shutil

import pytest

from e2e.governance.test_scans import CVE, debian_with, push_database, push_debian
from harness import pki
from harness.cluster import wait_for
from harness.registry import encode, expect, sha256
from harness.remotes import client
from harness.shell import run
from service import UNIT, Booted

pytestmark = pytest.mark.full

# The name server resolves every name to loopback.
PREPARE = """
install -m 644 /mnt/argosy.service /etc/systemd/system/
useradd --system --user-group --home-dir /var/lib/argosy argosy
mkdir -p /var/tmp /srv /opt /media
chmod 755 /mnt
systemctl daemon-reload
echo nameserver 127.0.0.1 > /etc/resolv.conf
systemd-run pebble-challtestsrv -dns01=127.0.0.1:53 -http01= -https01= -tlsalpn01= -defaultIPv6=
"""
HELPER = """#!/bin/sh
grep -E '^(CapBnd|Seccomp):' /proc/self/status > /var/lib/argosy/helper
echo '{"Username": "user", "Secret": "password"}'
"""


@pytest.fixture
def machine(tmp_path):
    with Booted(tmp_path) as machine:
        wait_for(lambda: machine.answers("systemctl is-active basic.target", "active"), "systemd has booted", 30)
        machine.type(PREPARE)
        yield machine
        print(machine.type("journalctl --no-pager --unit argosy"))


def start(machine, settings, data="/var/lib/argosy"):
    (machine.home / "argosy.toml").write_text(f'[node]\ndata_dir = "{data}"\n{settings}')
    machine.type("install -m 644 /mnt/argosy.toml /etc; systemctl start argosy")


def client_of(machine, port):
    address = run("docker", "inspect", "--format", "{{.NetworkSettings.Networks.bridge.IPAddress}}", machine.name)
    return client(f"http://{address}:{port}")


def serve(machine, settings="", **named):
    """Starts the node on port 80, and returns a client."""
    start(machine, f'[http]\nlisten = ":80"\nopen = true\n{settings}', **named)
    registry = client_of(machine, 80)
    wait_for(lambda: registry.request("GET", "/readyz").status == 200, "the node is ready", 30)
    return registry


def test_the_exposure_is_at_most_2():
    report = run("systemd-analyze", "security", "--offline=true", "--threshold=20", UNIT)
    assert "Overall exposure level" in report


def test_a_node_serves_backs_up_and_reloads_outside_its_state_directory(machine):
    stores = [f"{parent}/backups" for parent in ("/mnt", "/opt", "/media", "/var", "/dev/shm")]
    machine.type(f"install -d -o argosy /srv/data {' '.join(stores)}")
    registry = serve(machine, data="/srv/data")
    # Large enough for a file of its own, which is sent with sendfile.
    blob = b"x" * 2**22
    registry.push_blob("app", blob)
    registry.holds("app", sha256(blob), blob)
    registry.image("app", "v1")
    for store in stores:
        machine.type(f"clusterctl backup schedule set --to {store} --every 24h")

    lines = registry.request("GET", "/metrics").body.decode().splitlines()
    metrics = dict(line.split() for line in lines if line.startswith("process_"))
    for name in ("start_time_seconds", "resident_memory_bytes", "open_fds", "max_fds"):
        assert float(metrics[f"process_{name}"]) > 0

    machine.type("systemctl reload argosy")
    wait_for(lambda: machine.answers("journalctl --unit argosy", "got SIGHUP"), "the node reloads", 30)
    machine.type("systemctl stop argosy")
    for store in stores:
        machine.type(f"clusterctl backup verify --from {store}")


BLOCKED = {
    "/tmp/a": "replaces the directory",
    "/var/tmp/a": "replaces the directory",
    "/run/argosy/a": "deletes the directory",
    "/home": "hides the directory",
    "/srv/link": "replaces the directory",
    "/etc/a": "makes the directory read-only",
}


def test_the_sandbox_is_named_where_files_would_not_be_kept(machine):
    machine.type("install -d -o argosy /tmp/a /var/tmp/a /home /etc/a; ln -s /tmp/a /srv/link")
    for data, effect in BLOCKED.items():
        start(machine, "", data)
        said = f"cannot keep files in {data}: the service's sandbox {effect}"
        wait_for(lambda said=said: machine.answers("journalctl --unit argosy", said), said, 30)
        machine.type("systemctl stop argosy; systemctl reset-failed")

    serve(machine)
    for store, effect in BLOCKED.items():
        refused = machine.type(f"clusterctl backup schedule set --to {store} --every 24h", check=False)
        assert refused.returncode == 1
        assert f"sandbox {effect}" in refused.stdout + refused.stderr


def test_trivy_downloads_its_database_and_scans(machine, monkeypatch):
    monkeypatch.chdir(machine.home)
    shutil.copy(shutil.which("trivy"), "bin")
    arguments = ["--insecure", "--db-repository=registry.test:80/security/trivy-db:2"]
    registry = serve(machine, f'[scan]\ntrivy = "/usr/local/bin/trivy"\narguments = {json.dumps(arguments)}\n')
    push_database(registry, "trivy", "libold")
    # Trivy downloads only a layer that has a file name.
    database = registry.manifest("security/trivy-db", "2").json()
    database["layers"][0]["annotations"] = {"org.opencontainers.image.title": "db.tar.gz"}
    registry.push_manifest("security/trivy-db", "2", encode(database))
    push_debian(registry, "app", "v1", debian_with("libold"))
    assert CVE in machine.type("clusterctl --output json scan run app:v1")


def test_a_credential_helper_runs_inside_the_sandbox(machine):
    helper = machine.home / "bin/helper"
    helper.write_text(HELPER)
    helper.chmod(0o755)
    registry = serve(machine, '[mirror]\ncredential_helpers = ["own=/usr/local/bin/helper"]\n')
    (machine.home / "origin.yml").write_text("{version: 0.1, storage: {inmemory: {}}, http: {addr: ':5001'}}")
    machine.type("systemd-run docker-registry serve /mnt/origin.yml")
    origin = client_of(machine, 5001)
    wait_for(lambda: origin.request("GET", "/v2/").status == 200, "the upstream runs", 30)
    image = origin.image("app", "v1")
    machine.type("clusterctl upstream add far http://registry.test:5001 --credential-helper own")
    assert expect(registry.manifest("far/app", "v1"), 200).body == image.body
    # Only CAP_NET_BIND_SERVICE, and a system call filter.
    assert machine.type("cat /var/lib/argosy/helper").split() == ["CapBnd:", "0000000000000400", "Seccomp:", "2"]


def test_acme_orders_a_certificate_on_port_443(machine):
    ca = pki.issue(machine.home, "ca")
    server = pki.issue(machine.home, "pebble", ca, ("ca.test",))
    pebble = {"listenAddress": ":14000", "managementListenAddress": ":15000", "tlsPort": 443}
    pebble |= {"certificate": f"/mnt/{server.file.name}", "privateKey": f"/mnt/{server.key_file.name}"}
    (machine.home / "pebble.json").write_text(json.dumps({"pebble": pebble}))
    machine.type(
        f"install -m 644 /mnt/{ca.file.name} /etc/ca.crt\n"
        "systemd-run -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config /mnt/pebble.json"
    )
    root = "curl -fs --cacert /etc/ca.crt https://ca.test:15000/roots/0 | tee /etc/root.crt"
    wait_for(lambda: machine.answers(root, "CERTIFICATE"), "the CA runs", 30)
    start(
        machine,
        '[http]\nlisten = ":443"\n[acme]\ndomains = ["registry.test"]\naccept_terms = true\n'
        'directory_url = "https://ca.test:14000/dir"\nca_file = "/etc/ca.crt"\n',
    )
    probe = "curl -fs --cacert /etc/root.crt https://registry.test/readyz"
    wait_for(lambda: machine.answers(probe, "ready"), "the node has the certificate", 60)
