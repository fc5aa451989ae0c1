"""Vulnerability scans: by real Trivy in --full, and in the gate by a script that writes Trivy's report."""

import gzip
import json
import sys
from pathlib import Path

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.governance import denied, digest_of, docker_pull, docker_push, refused
from harness.images import tar_of
from harness.probes import admin, leader_of
from harness.registry import OCI_EMPTY
from harness.shell import run

CVE, REPORT = "CVE-2026-0001", "application/vnd.aquasec.trivy.report+json"
STAND_IN = f"""\
#!{sys.executable}
import gzip, json, os, pathlib, sys
if "convert" in sys.argv:
    sys.exit(pathlib.Path("sbom.json").write_text('{{"bomFormat": "CycloneDX"}}') == 0)
package = b"Package: " + pathlib.Path(os.environ["TRIVY_CACHE_DIR"], "db/trivy.db").read_bytes()
blobs = [path.read_bytes() for path in pathlib.Path("image/blobs/sha256").iterdir()]
is_hit = any(package in gzip.decompress(blob) for blob in blobs if blob[0] == 0x1F)
found = [{{"VulnerabilityID": "{CVE}", "PkgName": package[9:].decode(), "Severity": "CRITICAL"}}] * is_hit
pathlib.Path("report.json").write_text(json.dumps({{"SchemaVersion": 2, "Results": [{{"Vulnerabilities": found}}]}}))
"""


def debian_with(package):
    status = f"Package: {package}\nStatus: install ok installed\nArchitecture: amd64\nVersion: 1.0\n\n"
    return {"etc/debian_version": "12.0\n", "var/lib/dpkg/status": status}


def push_database(registry, scanner, package):
    """With one advisory, for this package."""
    data = package.encode()
    if scanner == "trivy":
        source = Path(__file__).with_name("trivy_db.go")
        offline = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOPROXY": "off", "GOTOOLCHAIN": "local"}
        run("go", "run", source, f"{package}.db", package, **offline)
        data = Path(f"{package}.db").read_bytes()
    times = {key: "2099-01-01T00:00:00Z" for key in ("NextUpdate", "UpdatedAt")}
    layer = gzip.compress(tar_of({"trivy.db": data, "metadata.json": json.dumps({"Version": 2, **times}).encode()}))
    layers = [("application/vnd.aquasec.trivy.db.layer.v1.tar+gzip", layer)]
    artifacts.push(registry, "security/trivy-db", "2", (OCI_EMPTY, {}), layers)


@pytest.mark.parametrize("scanner", ["stand-in", pytest.param("trivy", marks=pytest.mark.full)])
def test_a_finding_blocks_pulls_on_every_node(scanner, tmp_path):
    program = scanner
    if scanner == "stand-in":
        program = tmp_path / scanner
        program.write_text(STAND_IN)
        program.chmod(0o755)
    with Cluster(settings=f'[scan]\ntrivy = "{program}"\ndatabase = "security/trivy-db:2"\n') as cluster:
        leader = leader_of(cluster.nodes)
        node, other = (one for one in cluster.nodes if one is not leader)
        registry = node.registry()

        def scan(tag):
            return admin(node, "scan", "show", f"prod/app:{tag}")["scans"][0]

        admin(node, "scan", "set", "prod/*", "--block", "high")
        assert docker_push(f"{node.host}/prod/app:bad", debian_with("libold")).returncode == 0
        wait_for(lambda: scan("bad")["state"] == "failed", "a scan without a database", 30)
        assert "scan.database" in scan("bad")["error"]
        assert "its scan failed" in denied(registry.manifest("prod/app", "bad"))

        push_database(registry, scanner, "libold")
        digest = admin(node, "scan", "run", "prod/app:bad")["digest"]
        assert [(one["id"], one["package"]) for one in scan("bad")["findings"]] == [(CVE, "libold")]
        reports = {one["artifactType"]: one["digest"] for one in registry.referrer_list("prod/app", digest)}
        sbom = registry.manifest("prod/app", reports["application/vnd.cyclonedx+json"]).json()["layers"][0]
        assert registry.blob("prod/app", sbom["digest"]).json()["bomFormat"] == "CycloneDX"
        subject = registry.manifest("prod/app", reports[REPORT]).json()["subject"]
        clean = [(REPORT, b'{"SchemaVersion": 2}')]
        artifacts.push(registry, "prod/app", None, (OCI_EMPTY, {}), clean, artifactType=REPORT, subject=subject)
        assert all(CVE in denied(one.registry().manifest("prod/app", "bad")) for one in cluster.nodes)

        leader.kill()
        node.wait_ready()
        assert docker_push(f"{other.host}/prod/app:good", debian_with("libnew")).returncode == 0
        wait_for(lambda: scan("good")["summary"] == "no findings", "the next leader scans", 60)
        assert docker_pull(f"{node.host}/prod/app:good") == ""
        assert CVE in docker_pull(f"{other.host}/prod/app:bad")
        assert [one["tags"] for one in admin(other, "scan", "find", CVE.lower())] == [["bad"]]

        for until, status in (("2020-01-01", 403), ("2099-01-01", 200)):
            admin(node, "scan", "set", "prod/*", "--block", "high", "--allow", f"{CVE}={until}")
            assert registry.manifest("prod/app", "bad").status == status

        push_database(registry, scanner, "libnew")
        admin(node, "scan", "set", "prod/*", "--block", "high", "--every", "2s")
        wait_for(
            lambda: [one["tags"] for one in admin(node, "scan", "find", CVE)] == [["good"]], "scans on schedule", 60
        )
        admin(node, "scan", "remove", "prod/*")
        assert digest_of(registry, "prod/app", "bad") == digest


def test_a_scan_that_hangs_is_stopped_and_is_not_clean(tmp_path):
    program = tmp_path / "hang"
    program.write_text("#!/bin/sh\nexec sleep 600\n")
    program.chmod(0o755)
    with Cluster(1, f'[scan]\ntrivy = "{program}"\ntimeout_ms = 300\n') as cluster:
        node = cluster.nodes[0]
        artifacts.image(node.registry(), "app", "v1")
        admin(node, "scan", "set", "app", "--block", "critical")
        assert "the scan failed" in refused(node, "scan", "run", "app:v1")
        assert "scan.timeout_ms" in admin(node, "scan", "show", "app:v1")["scans"][0]["error"]
        denied(node.registry().manifest("app", "v1"))
