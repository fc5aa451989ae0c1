"""Drains, rollouts and failures of machines lose no image, and the manual's procedures work in pods."""

import contextlib
import random
import re

import pytest

from e2e.kubernetes.machines import CONTROL_PLANE, three_machines
from e2e.kubernetes.manual import blocks
from e2e.kubernetes.running import running
from harness.cluster import wait_for
from harness.remotes import BUCKET, KEY, SECRET, object_store
from harness.shell import run

pytestmark = [pytest.mark.full, pytest.mark.kubernetes, pytest.mark.timeout(2400)]

CHANGED = {"config": {"backup": {"keep": 14}}}


@pytest.fixture
def site():
    with three_machines() as site:
        yield site


@pytest.fixture
def release(site, tmp_path):
    with running(site, tmp_path) as release:
        yield release


def install(release, *values):
    release.apply(*values)
    release.wait_voters(1, 2, 3)
    registry = release.registry()
    for tag in "abc":
        release.images[tag] = registry.image("app", tag, [random.randbytes(2 << 20)])
    release.wait_copies()


def drain(release, machine, *flags):
    (command,) = blocks("Drains")
    return release.type(" ".join([command.strip().replace("worker-2", machine), *flags]))


def replace_volume(release, pod):
    (command,) = blocks("Replace a volume")
    release.type(command.replace("argosy-1", pod))


def wait_until_health_says(release, text, pod):
    wait_for(lambda: text in release.attempt("health", pod=pod).stdout, f"health says {text!r}", 30, 1)


def test_a_rollout_waits_for_a_drained_pod_and_a_wrong_setting_is_rolled_back(release):
    install(release)
    machine, before = release.machine_of("argosy-0"), release.uids("pods")["argosy-2"]
    with release.no_failures("a drain, and a rollout during it"):
        drain(release, machine)
        release.apply(CHANGED)
        wait_until_health_says(release, "keeps running because the quorum needs its vote", "argosy-1")
        assert "deploy/docs/kubernetes.md" in release.attempt("health", pod="argosy-1").stdout
        pushed = len(release.images)
        wait_for(lambda: len(release.images) > pushed + 30, "pushes go on", 60, 1)
        assert release.uids("pods")["argosy-2"] == before
        release.api.kubectl("uncordon", machine)
        release.wait_rollout()
        release.wait_voters(1, 2, 3)

    with release.no_failures("a wrong setting and its rollback"):
        release.apply(config={"backup": {"unknown": 1}})
        wait_for(lambda: "unknown" in release.api.kubectl("logs", "argosy-2", "--previous"), "the pod fails", 60, 1)
        rollback, unblock = blocks("Roll back")
        # The rollout is stuck, so the first block's wait would not end.
        release.type(rollback.splitlines()[0])
        release.type(unblock.replace("argosy-1", "argosy-2"))
        release.wait_voters(1, 2, 3)
    assert release.pull_all()

    drain(release, machine)
    release.api.kubectl("delete", "pod", "argosy-2", "--wait=false")
    wait_until_health_says(release, "keeps running", "argosy-1")
    release.type(blocks("Rollouts")[0])
    release.api.kubectl("uncordon", machine)
    release.wait_voters(1, 2, 3)


def replace_machine(site, release, pod, new):
    """Does what a cloud does to upgrade a node pool."""
    old = release.machine_of(pod)
    site.switch_on(new)
    drain(release, old, "--timeout=10m")
    site.destroy(old)
    release.api.kubectl("delete", "node", old)
    replace_volume(release, pod)
    wait_for(lambda: release.machine_of(pod) == new, "the pod moves to the new machine", 30, 1)


def test_machines_are_replaced_as_fast_as_the_budget_allows(site, release):
    install(release)
    with release.no_failures("replacing all machines"):
        for ordinal in range(3):
            replace_machine(site, release, f"argosy-{ordinal}", f"worker-{ordinal + 4}")
        release.wait_voters(1001, 1002, 1003)
    assert release.pull_all()


def test_neither_a_drain_nor_a_rollout_takes_the_last_copies(site, release):
    install(release)
    # This rate stands for a registry so large that a refill takes days.
    release.apply(config={"repair": {"bytes_per_second": 1000}})
    release.wait_rollout()
    for ordinal in range(2):
        replace_machine(site, release, f"argosy-{ordinal}", f"worker-{ordinal + 4}")
    wait_until_health_says(release, "is refilling", "argosy-2")
    last = release.machine_of("argosy-2")
    with pytest.raises(AssertionError, match="disruption budget"):
        drain(release, last, "--timeout=20s")
    release.api.kubectl("uncordon", last)

    before = release.uids("pods")["argosy-2"]
    release.apply()
    wait_until_health_says(release, "keeps running because it has the only available copy", "argosy-0")
    assert release.pull_all()
    assert release.uids("pods")["argosy-2"] == before
    # The new pod has the usual rate, so it refills, and the rollout goes on.
    release.api.kubectl("delete", "pod", "argosy-1", "--wait=false")
    release.wait_rollout()
    release.wait_voters(3, 1001, 1002)
    assert release.pull_all()


def wait_ready_pods(release, count):
    def ready():
        return release.api.get("statefulset", "argosy")["status"].get("readyReplicas")

    wait_for(lambda: ready() == count, f"{count} pods are ready", 60, 1)


def test_pods_return_after_a_power_cut_and_a_dead_machine_is_replaced(site, release):
    install(release)
    machines = [release.machine_of(f"argosy-{ordinal}") for ordinal in range(3)]
    for machine in machines:
        site.switch_off(machine)
    site.switch_on(*machines)
    release.wait_voters(1, 2, 3)
    wait_for(release.pull_all, "pulls work again", 30, 1)

    dead_pod = release.api.get("pod", "argosy-1")["status"]["podIP"]
    with release.traffic("a machine dies"):
        site.destroy(machines[1])
        wait_ready_pods(release, 2)
    wait_for(lambda: all(release.pull_all() for _ in range(3)), "the Service leaves the dead pod out", 30, 1)
    # For two minutes, the kernel would send each connection that reuses a failed one's source port to the dead pod.
    run("conntrack", "--delete", "--reply-src", dead_pod)
    with release.no_failures("replacing the dead machine"):
        site.switch_on("worker-4")
        (command,) = blocks("Replace a dead machine")
        release.type(command.replace("worker-2", machines[1]))
        replace_volume(release, "argosy-1")
        release.wait_voters(1, 3, 1001)
    assert release.pull_all()


def test_the_manual_recovers_from_the_loss_of_two_volumes(release):
    install(release)
    release.api.kubectl("delete", "pvc/data-argosy-1", "pvc/data-argosy-2", "--wait=false")
    release.api.kubectl("delete", "pods", "argosy-1", "argosy-2", "--grace-period=1")
    wait_until_health_says(release, "the cluster has no quorum", "argosy-0")
    wait_for(release.pull_all, "the last pod serves pulls", 30, 1)

    plan, recover, *rest = blocks("Recover from quorum loss")
    values = re.search(r"--set offline.*", release.type(plan))[0]
    assert values in recover
    assert "recovered as cluster" in release.type(recover)
    for step in rest:
        release.type(step)
    release.api.kubectl("exec", "argosy-0", "--", "clusterctl", "health", "--wait=5m")
    release.wait_voters(1, 1001, 1002)
    release.images["new"] = release.registry().image("app", "new")
    assert release.pull_all()


@contextlib.contextmanager
def backup_store(directory):
    """Yields the Helm values with which the pods reach the store."""
    with object_store(directory, "minio", CONTROL_PLANE) as store:
        given = {"ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET, "REGION": "us-east-1", "ENDPOINT_URL": store.url}
        yield {"extraEnv": [{"name": f"AWS_{name}", "value": value} for name, value in given.items()]}


def test_the_manual_restores_a_backup(release, tmp_path):
    url = f"s3://{BUCKET}/argosy"
    with backup_store(tmp_path) as values:
        install(release, values)
        # Only the old secret can decrypt this header.
        release.clusterctl("webhook", "add", "hook", "https://ci.example.com/", "--header=Token: 1", "--repos=none")
        release.clusterctl("backup", "create", "--to", url)
        release.api.helm("uninstall", "argosy")
        release.api.kubectl("delete", "pvc", "--all")

        for step in blocks("Restore a backup"):
            release.type(step.replace("s3://backups/argosy", url))
        release.wait_voters(1, 2, 3)
        assert release.secret("argosy-cluster")["secret"] != (tmp_path / "old.secret").read_text()
        assert release.pull_all()
