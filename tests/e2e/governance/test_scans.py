"""Vulnerability scans: by real Trivy in --full, and in the gate by a script that writes Trivy's report."""

import gzip
import json
import sys
from pathlib import Path

import pytest

from harness import artifacts, repeatable
from harness.cluster import Cluster, wait_for
from harness.governance import denied, digest_of, docker_pull, docker_push, refused
from harness.images import tar_of
from harness.logins import AuthorizedClient, add_user, basic, remote
from harness.probes import admin, attempt, leader_of, wait_for_level
from harness.registry import OCI_CONFIG, OCI_EMPTY, OCI_LAYER, Registry, descriptor, encode, sha256
from harness.rest import Api
from harness.shell import run
from nginx import nginx

CVE, REPORT = "CVE-2026-0001", "application/vnd.aquasec.trivy.report+json"
FOREIGN = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"
SCANNERS = ["stand-in", pytest.param("trivy", marks=pytest.mark.full)]
STAND_IN = f"""\
#!{sys.executable}
import gzip, json, os, pathlib, sys
if "convert" in sys.argv:
    sys.exit(pathlib.Path("sbom.json").write_text('{{"bomFormat": "CycloneDX"}}') == 0)
package = b"Package: " + pathlib.Path(os.environ["TRIVY_CACHE_DIR"], "db/trivy.db").read_bytes()
blobs = [path.read_bytes() for path in pathlib.Path("image/blobs/sha256").iterdir()]
if any(b"nondistributable" in blob for blob in blobs):
    sys.exit("unable to open a layer")
is_hit = any(package in gzip.decompress(blob) for blob in blobs if blob[0] == 0x1F)
found = [{{"VulnerabilityID": "{CVE}", "PkgName": package[9:].decode(), "Severity": "CRITICAL"}}] * is_hit
pathlib.Path("report.json").write_text(json.dumps({{"SchemaVersion": 2, "Results": [{{"Vulnerabilities": found}}]}}))
"""


def debian_with(package, version="12.0"):
    status = f"Package: {package}\nStatus: install ok installed\nArchitecture: amd64\nVersion: 1.0\n\n"
    return {"etc/debian_version": f"{version}\n", "var/lib/dpkg/status": status}


def push_database(registry, scanner, package, built="2099-01-01"):
    """With one advisory, for this package."""
    data = package.encode()
    if scanner == "trivy":
        source = Path(__file__).with_name("trivy_db.go")
        offline = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOPROXY": "off", "GOTOOLCHAIN": "local"}
        run("go", "run", source, f"{package}.db", package, **offline)
        data = Path(f"{package}.db").read_bytes()
    times = {"NextUpdate": "2099-01-01T00:00:00Z", "UpdatedAt": f"{built}T00:00:00Z"}
    layer = gzip.compress(tar_of({"trivy.db": data, "metadata.json": json.dumps({"Version": 2, **times}).encode()}))
    layers = [("application/vnd.aquasec.trivy.db.layer.v1.tar+gzip", layer)]
    artifacts.push(registry, "security/trivy-db", "2", (OCI_EMPTY, {}), layers)


def settings(scanner):
    if scanner == "stand-in":
        scanner = Path(scanner).absolute()
        scanner.write_text(STAND_IN)
        scanner.chmod(0o755)
    return f'[scan]\ntrivy = "{scanner}"\ndatabase = "security/trivy-db:2"\n'


def push_debian(registry, name, tag, files):
    tar = tar_of({path: text.encode() for path, text in files.items()})
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [sha256(tar)]}}
    return artifacts.push(registry, name, tag, (OCI_CONFIG, config), [(OCI_LAYER, gzip.compress(tar))])


@pytest.mark.parametrize("scanner", SCANNERS)
def test_a_pipeline_pushes_waits_and_releases_through_nginx_with_a_robots_token(scanner):
    with Cluster(settings=settings(scanner)) as cluster, nginx(cluster) as front:
        node = cluster.nodes[0]
        push_database(node.registry(), scanner, "libold")
        add_user(node, "root", "admin")
        token = admin(node, "robot", "add", "ci")["token"]
        admin(node, "grant", "add", "robot:ci", "push", "shop/*")
        admin(node, "scan", "set", "shop/*", "--block", "high")
        admin(node, "auth", "enable")
        robot = Registry(AuthorizedClient([front.url], basic("ci", token)))

        def pipeline(package):
            """The exit codes of its commands."""
            push_debian(robot, "shop/app", package, debian_with(package))
            tags = [{"source": f"shop/app:{package}", "target": "shop/app:live"}]
            Path("release.json").write_text(json.dumps({"name": package, "tag": tags}))
            scanned = remote(front.url, token, "scan", "wait", f"shop/app:{package}")
            release = ["-o", "json", "release", "apply", "release.json", "--strict"]
            preview = remote(front.url, token, *release, "--dry-run")
            assert preview.stdout, preview.stderr
            applied = remote(front.url, token, *release, "--plan", json.loads(preview.stdout)["plan"]["id"])
            return [one.returncode for one in (scanned, preview, applied)]

        assert pipeline("libnew") == [0, 0, 0]
        assert pipeline("libold") == [1, 1, 1]
        assert digest_of(robot, "shop/app", "live") == digest_of(robot, "shop/app", "libnew") is not None


@pytest.mark.parametrize("scanner", SCANNERS)
def test_a_result_says_how_far_it_can_be_trusted(scanner):
    with Cluster(1, settings(scanner)) as cluster:
        node = cluster.nodes[0]
        registry = node.registry()
        digest = push_debian(registry, "shop/app", "v1", debian_with("libold"))["digest"]
        assert admin(node, "scan", "wait", "shop/app:v1")["scans"][0]["state"] == "failed"
        push_database(registry, scanner, "libold", built="2020-02-03")
        assert admin(node, "scan", "wait", "shop/app:v1")["scans"][0]["findings"]
        admin(node, "scan", "set", "shop/*")
        for _ in range(2):
            assert (
                "the vulnerability database was built 2020-02-03" in attempt(node, "scan", "run", "shop/app:v1").stdout
            )
        assert "database" in attempt(node, "health").stdout
        assert [one["tags"] for one in admin(node, "scan", "find", "libold")] == [["v1"]]
        assert "sha256:" not in attempt(node, "manifest", "list-deleted", "shop/app").stdout

        base = descriptor(FOREIGN, b"base", urls=[f"{node.url}/base"])
        body = registry.manifest("shop/app", "v1").json()
        registry.push_blob("shop/foreign", registry.blob("shop/app", body["config"]["digest"]).body)
        registry.push_manifest("shop/foreign", "v1", encode({**body, "layers": [base]}))
        assert attempt(node, "scan", "run", "shop/foreign:v1").returncode == 1
        assert Api(node).get("repositories/shop/foreign/-/images/v1/verdict")["scans"][0]["state"] == "failed"
        assert "foreign" not in attempt(node, "health").stdout
        push_database(registry, scanner, "libold")
        admin(node, "scan", "run", "shop/app:v1")
        wait_for(lambda: "vulnerability database" not in str(admin(node, "health")), "the warning ends", 10)
        if scanner == "trivy":
            reports = {one["artifactType"]: one["digest"] for one in registry.referrer_list("shop/app", digest)}
            sbom = registry.manifest("shop/app", reports["application/vnd.cyclonedx+json"]).json()["layers"][0]
            assert "shop/app" in registry.blob("shop/app", sbom["digest"]).json()["metadata"]["component"]["name"]
            push_debian(registry, "shop/app", "old", debian_with("libnew", "7.11"))
            assert "support" in admin(node, "scan", "run", "shop/app:old")["scans"][0]["summary"]


@pytest.mark.parametrize("scanner", SCANNERS)
def test_a_finding_blocks_pulls_on_every_node(scanner):
    with Cluster(settings=settings(scanner)) as cluster:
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


@pytest.mark.parametrize("scanner", SCANNERS)
def test_an_unchanged_rescan_records_its_database_and_attaches_only_a_missing_report(scanner):
    with Cluster(1, settings(scanner)) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for_level(node, 7)
        digest = push_debian(registry, "app", "v1", debian_with("openssl"))["digest"]

        def scan(package, built):
            """Returns the events that the scan caused, and its result."""
            push_database(registry, scanner, package, built)
            before = admin(node, "audit", "list", "--target", "app")
            admin(node, "scan", "run", "app:v1")
            (result,) = admin(node, "scan", "show", "app:v1")["scans"]
            return admin(node, "audit", "list", "--target", "app")[: -len(before)], result

        def reports():
            return registry.request("GET", f"/v2/app/referrers/{digest}").json()["manifests"]

        _, first = scan("openssl", "2098-01-01")
        events, second = scan("openssl", "2099-01-01")
        assert (events, second["findings"]) == ([], first["findings"])
        assert [second[key] > first[key] for key in ("scanned_unix_ms", "database_unix_ms")] == [True, True]
        admin(node, "manifest", "delete", f"app@{reports()[0]['digest']}")
        scan("openssl", "2099-01-01")
        assert len(reports()) == 2
        events, third = scan("curl", "2099-02-01")
        assert (bool(events), third["findings"], third["scanned_unix_ms"] > second["scanned_unix_ms"]) == (
            True,
            [],
            True,
        )


@pytest.mark.parametrize("scanner", SCANNERS)
def test_a_release_is_judged_by_the_current_database_and_a_refusal_makes_an_event(scanner):
    with Cluster(1, settings(scanner)) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        wait_for_level(node, 7)
        push_database(registry, scanner, "libother")
        for package in ("libold", "libnew"):
            push_debian(registry, "staging/app", package, debian_with(package))
            admin(node, "scan", "run", f"staging/app:{package}")
        admin(node, "scan", "set", "prod/*", "--block", "high")
        push_database(registry, scanner, "libold")

        def promote(package, *options):
            return attempt(node, "tag", "copy", f"staging/app:{package}", "prod/app:live", *options)

        assert "older database" in promote("libold", "--dry-run").stderr
        stopped = promote("libold", "--strict")
        assert (stopped.returncode, CVE in stopped.stderr) == (1, True), stopped.stderr
        assert promote("libnew", "--strict").returncode == 0
        admin(node, "scan", "wait", "prod/app:live")
        push_database(registry, scanner, "libnew")
        attempt(node, "scan", "run", "prod/app:live")
        (event,) = admin(node, "audit", "list", "--action", "scan.refuse")
        assert (event["target"], event["tags"], CVE in event["detail"]) == ("prod/app", ["live"], True)
        feed = Api(node).get("events?since=0&action=scan.refuse")["events"]
        assert [one["sequence"] for one in feed] == [event["sequence"]]


@pytest.mark.full
def test_a_release_outwaits_a_scan_that_is_longer_than_one_request():
    configuration = settings("stand-in")
    Path("stand-in").write_text(STAND_IN.replace("package = b", "__import__('time').sleep(35)\npackage = b"))
    with Cluster(1, configuration) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        push_database(registry, "stand-in", "libold")
        push_debian(registry, "staging/app", "v1", debian_with("libnew"))
        admin(node, "scan", "set", "prod/*", "--block", "high")
        token = admin(node, "robot", "add", "ci")["token"]
        admin(node, "grant", "add", "robot:ci", "push", "*")
        add_user(node, "root", "admin")
        admin(node, "auth", "enable")
        promoted = remote(node.url, token, "tag", "copy", "staging/app:v1", "prod/app:live", "--strict")
        assert (promoted.returncode, "waiting for the scan" in promoted.stderr) == (0, True), promoted.stderr


def test_only_an_administrators_rule_without_a_scanner_fails_the_scan_job():
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        add_user(node, "root", "admin")
        add_user(node, "ann", "owner", "shop/*")
        admin(node, "auth", "enable")
        token = admin(node, "token", "create", "ann")["token"]
        assert "no scanner is configured" in remote(node.url, token, "scan", "set", "shop/*").stderr

        def job():
            return next((one for one in admin(node, "job", "list") if one["name"] == "scans"), {})

        wait_for(job, "the job has noticed that the node leads", 20)
        before = job()["last_success_unix_ms"]
        wait_for(lambda: job()["last_success_unix_ms"] != before, "a round with the owner's rule", 20)
        admin(node, "scan", "set", "prod/*")
        wait_for(lambda: "no scanner" in job()["last_error"], "a round with the administrator's rule", 20)
        assert "job scans is" in attempt(node, "health").stdout
        admin(node, "scan", "remove", "prod/*", "--yes")
        wait_for(lambda: "job scans is" not in str(admin(node, "health")), "the finding ends", 20)


def test_a_confined_image_is_scanned_in_its_region(monkeypatch):
    for key, value in repeatable.STABLE_LEADER.items():
        monkeypatch.setenv(key, value)
    configuration, places = settings("stand-in"), Path("places").absolute()
    note_place = f"print(os.getcwd(), file=open('{places}', 'a'), flush=True)\n"
    Path("stand-in").write_text(STAND_IN.replace("package = b", note_place + "package = b"))
    with Cluster(3, configuration, start=False) as cluster:
        far, near, _ = cluster.nodes
        for node, region in zip(cluster.nodes, ("us", "eu", "eu"), strict=True):
            node.environment["ARGOSY__NODE__REGION"] = region
        cluster.start()
        wait_for_level(far, 8)
        if leader_of(cluster.nodes) is not far:
            admin(far, "leader", "transfer", far.id)
        Path("rules.toml").write_text('[[rule]]\nrepositories = "eu/*"\nregions = ["eu"]\n')
        admin(far, "placement", "set", "rules.toml")
        push_database(far.registry(), "stand-in", "libold")
        admin(far, "scan", "set", "*", "--block", "high")
        for name, scanner in (("eu/app", near), ("app", far)):
            places.write_text("")
            push_debian(far.registry(), name, "v1", {**debian_with("libold"), "name": name})
            assert CVE in refused(far, "scan", "wait", f"{name}:v1")
            assert {Path(place).is_relative_to(scanner.directory) for place in places.read_text().split()} == {True}
