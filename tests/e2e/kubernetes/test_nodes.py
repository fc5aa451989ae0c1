"""The chart under a real kubelet, scheduler and DNS."""

import json
import time

import pytest

from e2e.kubernetes.machines import three_machines
from e2e.kubernetes.manual import ROOT, blocks
from e2e.kubernetes.release import CHART
from e2e.kubernetes.running import SMALL, running
from harness import pki, releases, secret
from harness.cluster import wait_for
from harness.logins import AuthorizedClient
from harness.registry import Registry
from harness.shell import run

pytestmark = [pytest.mark.full, pytest.mark.kubernetes, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def site():
    with three_machines(releases.binaries()) as site:
        yield site


@pytest.fixture
def release(site, tmp_path):
    with running(site, tmp_path) as release:
        yield release


def test_scaling_needs_no_other_command_and_fails_no_push(release):
    crowded = {"podAntiAffinity": "preferred"}
    release.apply(crowded)
    release.wait_voters(1, 2, 3)
    with release.no_failures("scaling"):
        release.apply(crowded, replicas=5)
        release.wait_voters(1, 2, 3, 4, 5)
        release.clusterctl("leader", "transfer", "5")
        # The leader and a majority stop at once.
        release.apply(crowded, replicas=1)
        release.wait_voters(1)
    assert release.pull_all()
    # These pods find the volumes of removed nodes.
    release.apply(crowded, replicas=3)
    release.wait_voters(1, 1001, 1002)
    assert release.pull_all()


def test_rendered_manifests_survive_a_lost_volume_and_a_restart_of_all_pods(release):
    def sync():
        rendered = release.api.helm("template", "argosy", CHART, "--values=-", stdin=json.dumps(SMALL))
        release.api.kubectl("apply", "--filename=-", stdin=rendered)

    sync()
    release.wait_voters(1, 2, 3)
    zones = {node["zone"] for node in release.clusterctl("autopilot", "status")["nodes"]}
    assert zones == {"west-11", "west-12", "west-13"}
    assert Registry(AuthorizedClient([release.url()], None)).request("GET", "/v2/").status == 401
    release.images["v1"] = release.registry().image("app", "v1")
    before = release.uids("secrets")
    release.api.kubectl("delete", "jobs", "--all")
    sync()
    release.api.kubectl("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=5m")
    assert release.uids("secrets") == before

    release.api.kubectl("delete", "pvc/data-argosy-0", "pod/argosy-0", "--wait=false")
    release.wait_voters(2, 3, 1001)

    release.api.kubectl("delete", "pods", "--selector=app.kubernetes.io/name")
    started = time.monotonic()
    wait_for(release.pull_all, "pulls work again", 30)
    print(f"pulls returned after {time.monotonic() - started:.1f} s")
    release.wait_voters(2, 3, 1001)

    release.api.kubectl("delete", "secret", "argosy-cluster")
    release.api.kubectl("delete", "jobs", "--all")
    sync()
    wait_for(lambda: "restore it" in release.api.kubectl("logs", "--selector=job-name"), "the Job refuses", 30)


def test_an_install_of_the_last_release_upgrades(release, tmp_path):
    run("git", "archive", "--output", tmp_path / "chart.tgz", f"{releases.COMMIT}:deploy/helm", cwd=ROOT)
    old = ["argosy", tmp_path / "chart.tgz", "--values=-", "--set=image.tag=old", "--wait", "--timeout=10m"]
    release.api.helm("install", *old, stdin=json.dumps(SMALL))
    before = release.secret("argosy-cluster")
    release.wait_voters(1, 2, 3)
    with release.no_failures("upgrade"):
        upgrade, finalize = blocks("Upgrade")
        release.type(upgrade.replace("--reset-then-reuse-values", "--reset-then-reuse-values --set image.tag="))
        assert release.clusterctl("status")["feature_level"] == releases.FEATURE_LEVEL
        release.type(finalize)
        assert release.clusterctl("status")["feature_level"] > releases.FEATURE_LEVEL
        release.wait_voters(1, 2, 3)
        release.apply(replicas=1)
        release.wait_voters(1)
    assert release.pull_all()
    assert release.secret("argosy-cluster") == before


def test_an_upgrade_of_a_cluster_key_and_its_rollback_take_effect(release):
    def wait_grace(value):
        release.wait_rollout()
        wait_for(lambda: release.clusterctl("config", "list", "gc.grace_ms")[0]["value"] == value, value, 30)

    release.apply()
    release.wait_voters(1, 2, 3)
    release.apply(config={"gc": {"grace_ms": "2d"}})
    wait_grace("2d")
    release.api.helm("rollback", "argosy")
    wait_grace("1d")


def test_one_pod_serves_pulls_alone_and_a_reinstall_finds_everything(release):
    release.apply()
    release.wait_voters(1, 2, 3)
    release.images["v1"] = release.registry().image("app", "v1")
    release.wait_copies()
    release.api.helm("uninstall", "argosy")
    release.wait_pods(0)
    release.apply(replicas=1)
    wait_for(release.pull_all, "one pod of three serves pulls", 30)
    release.apply()
    release.wait_voters(1, 2, 3)


def test_existing_secrets_and_tls(release, tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server = pki.issue(tmp_path, "server", ca, ("registry.test",))
    create = ["create", "secret"]
    release.api.kubectl(*create, "tls", "tls", "--cert", server.file, "--key", server.key_file)
    release.api.kubectl(*create, "generic", "cluster", "--from-file", secret.write(tmp_path / "secret"))
    release.api.kubectl(*create, "generic", "auth", "--from-literal=password=first password\n")
    release.apply(replicas=1, **{name: {"existingSecret": name} for name in ("tls", "cluster", "auth")})
    release.wait_voters(1)
    address = release.api.get("pod", "argosy-0")["status"]["podIP"]
    assert "argosy_consensus_leader 1" in run("curl", "-fsS", f"http://{address}:9090/metrics")
    login = ["--cacert", ca.file, "--user", "admin:first password", "--connect-to", f"::{address}:5000"]
    run("curl", "-fsS", *login, "https://registry.test/v2/")
