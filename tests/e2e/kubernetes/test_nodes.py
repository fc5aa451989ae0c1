"""The chart under a real kubelet, scheduler and DNS."""

import contextlib
import itertools
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.kubernetes.kubelet import ROOT, machine
from e2e.kubernetes.release import CHART, IMAGE, Release
from harness import pki, releases, secret
from harness.cluster import FORBIDDEN, binary, wait_for
from harness.logins import AuthorizedClient, basic
from harness.registry import Registry, Unexpected, expect, sha256
from harness.shell import run

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

NUMBERS = itertools.count()
SMALL = {
    "image": {"tag": "new", "pullPolicy": "Never"},
    "podAntiAffinity": "preferred",
    "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
    "config": {
        "gc": {"untagged": [{"pattern": "ci/*", "min_age_ms": 604800000}]},
        "limits": {"blob_max_bytes": 10**10},
    },
}


class Running(Release):
    def __init__(self, api):
        super().__init__(api)
        self.images = {}

    def apply(self, **values):
        return super().apply(**SMALL, **values)

    def clusterctl(self, *words):
        return json.loads(self.api.kubectl("exec", "argosy-0", "--", "clusterctl", "--output=json", *words))

    def wait_voters(self, *ids):
        def is_settled():
            members = {member["id"]: member["voter"] for member in self.clusterctl("member", "list")}
            assert members == dict.fromkeys(ids, True)
            status = self.api.get("statefulset", "argosy")["status"]
            return status.get("readyReplicas") == status["replicas"] == len(ids) and self.clusterctl("health")

        wait_for(lambda: time.sleep(1) or is_settled(), f"the voters are {ids}", 50)

    def url(self):
        return f"http://{self.api.get('service', 'argosy')['spec']['clusterIP']}:5000"

    def registry(self):
        return Registry(AuthorizedClient([self.url()], basic("admin", self.secret("argosy-admin")["password"])))

    def pull_all(self):
        registry = self.registry()
        for tag, image in self.images.items():
            assert expect(registry.manifest("app", tag), 200).body == image.body
            for data in [image.config, *image.layers]:
                registry.holds("app", sha256(data), data)
        return self.images

    @contextlib.contextmanager
    def pushing(self):
        """Every push through the Service must succeed, without a retry."""
        registry, done = self.registry(), threading.Event()

        def push():
            while not done.is_set():
                tag = f"v{len(self.images)}"
                self.images[tag] = registry.image("app", tag)
                done.wait(0.5)

        wait_for(lambda: registry.request("GET", "/v2/").status == 200, "the Service routes", 10)
        with ThreadPoolExecutor() as pool:
            pushes = pool.submit(push)
            try:
                yield
            finally:
                done.set()
            pushes.result()


@pytest.fixture(scope="module")
def kubernetes():
    previous = releases.binaries("0.2.0")
    images = {"registry.example.com/argosy:new": Path(binary()).parent, "registry.example.com/argosy:old": previous}
    for name, binaries in images.items():
        run(ROOT / "tests/gate/image", binaries, name)
    with machine(list(images)) as api:
        yield api


@pytest.fixture
def release(kubernetes):
    api = kubernetes.restricted_namespace(f"test-{next(NUMBERS)}")
    yield Running(api)
    logs = api.kubectl("logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=-1", check=False).stdout
    print(api.kubectl("get", "pods,events"), logs)
    api.kubectl("delete", "namespace", api.namespace, "--wait=false")
    assert not [word for word in FORBIDDEN if word in logs]


def test_scaling_needs_no_other_command_and_fails_no_push(release):
    release.apply()
    release.wait_voters(1, 2, 3)
    with release.pushing():
        release.apply(replicas=5)
        release.wait_voters(1, 2, 3, 4, 5)
        release.clusterctl("leader", "transfer", "5")
        # The leader and a majority stop at once.
        release.apply(replicas=1)
        release.wait_voters(1)
    assert release.pull_all()
    # These pods find the volumes of removed nodes.
    release.apply(replicas=3)
    release.wait_voters(1, 1001, 1002)
    assert release.pull_all()


def test_rendered_manifests_survive_a_lost_volume_and_a_restart_of_all_pods(release):
    def sync():
        rendered = release.api.helm("template", "argosy", CHART, IMAGE, "--values=-", stdin=json.dumps(SMALL))
        release.api.kubectl("apply", "--filename=-", stdin=rendered)

    sync()
    release.wait_voters(1, 2, 3)
    assert {node["zone"] for node in release.clusterctl("autopilot", "status")["nodes"]} == {"west-1a"}
    assert Registry(AuthorizedClient([release.url()], None)).request("GET", "/v2/").status == 401
    release.images["v1"] = release.registry().image("app", "v1")
    before = release.uids("secrets")
    release.api.kubectl("delete", "jobs", "--all")
    sync()
    release.api.kubectl("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=5m")
    assert release.uids("secrets") == before

    release.api.kubectl("delete", "pvc/data-argosy-0", "pod/argosy-0")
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
    run("git", "archive", "--output", tmp_path / "chart.tgz", "f5bf4e7:deploy/helm", cwd=ROOT)
    old = ["argosy", tmp_path / "chart.tgz", IMAGE, "--values=-", "--set=image.tag=old", "--wait", "--timeout=10m"]
    release.api.helm("install", *old, stdin=json.dumps(SMALL))
    before = release.secret("argosy-cluster")
    for replicas in (1, 5):
        with pytest.raises(Unexpected, match="upgrade first"):
            release.apply(replicas=replicas)
    with release.pushing():
        release.apply()
        release.api.kubectl("rollout", "status", "statefulset/argosy", "--timeout=10m")
        release.wait_voters(1, 2, 3)
        assert not release.clusterctl("autopilot", "status")["settings"]["enabled"]
        release.apply(replicas=1)
        release.wait_voters(1)
    assert release.pull_all()
    assert release.secret("argosy-cluster") == before


def test_one_pod_serves_pulls_alone_and_a_reinstall_finds_everything(release):
    release.apply()
    release.wait_voters(1, 2, 3)
    release.images["v1"] = release.registry().image("app", "v1")
    wait_for(lambda: not release.clusterctl("health")["warnings"], "every pod has the blobs", 30)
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
