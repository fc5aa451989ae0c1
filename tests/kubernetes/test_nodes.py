"""Real nodes, started from the pods, ConfigMap and Secrets of an installed release."""

import re
import shutil
import tempfile
from pathlib import Path

import pytest

from harness import pki, secret
from harness.cluster import wait_for
from harness.logins import basic, caller, ping
from harness.probes import readyz
from harness.registry import expect, sha256
from harness.shell import run
from kubernetes.release import Kubelet

pytestmark = pytest.mark.full


@pytest.fixture
def kubelet(release):
    # Not tmp_path, which can be too long for a Unix socket.
    with tempfile.TemporaryDirectory(prefix="argosy-pods-") as directory:
        kubelet = Kubelet(release, Path(directory))
        yield kubelet
        for pod in kubelet.pods:
            pod.kill()
            if pod.log.exists():
                print(f"{pod.name}:\n{pod.tail()}")
        assert not [line for pod in kubelet.pods for line in pod.forbidden_lines()]


def wait_ready(pods):
    for pod in pods:
        pod.wait_ready()
        wait_for(lambda pod=pod: pod.passes("readinessProbe"), f"{pod.name} passes its readiness probe", 30)


def admin_login(release):
    return basic("admin", release.secret("argosy-admin")["password"])


def voters(pod):
    return sorted(member["id"] for member in pod.clusterctl("member", "list") if member["voter"])


def missing_copies(pod):
    return max(node["missing_copies"] for node in pod.clusterctl("repair", "status")["nodes"])


def pull(registry, image):
    assert expect(registry.manifest("app", "v1"), 200).body == image.body
    for data in [image.config, *image.layers]:
        registry.holds("app", sha256(data), data)


def test_three_pods_form_a_cluster_and_one_serves_pulls_alone(release, kubelet):
    untagged = [{"pattern": "ci/*", "min_age_ms": 604800000}]
    release.apply(config={"gc": {"untagged": untagged, "referrers": False}, "limits": {"blob_max_bytes": 10**10}})
    *others, survivor = pods = kubelet.start(3)
    wait_ready(pods)
    assert voters(survivor) == [1, 2, 3]
    assert survivor.get("metrics", "/metrics") == 200
    login = admin_login(release)
    assert [(ping(None, pod), ping(login, pod)) for pod in pods] == [(401, 200)] * 3
    # Each request goes to the next pod, as behind a Service.
    image = caller(login, *pods).image("app", "v1")
    pull(caller(login, survivor), image)
    wait_for(lambda: missing_copies(survivor) == 0, "every pod has the blobs", 30)

    for pod in others:
        pod.kill()
    wait_for(lambda: readyz(survivor) == 503, "the quorum is lost", 30)
    wait_for(lambda: survivor.passes("readinessProbe"), "the survivor is ready", 30)
    pull(caller(login, survivor), image)

    assert survivor.stop() == 0
    survivor.start()
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        wait_for(lambda probe=probe: survivor.passes(probe), f"{probe} passes after a restart", 30)
    pull(caller(login, survivor), image)


def test_existing_secrets_and_tls(release, kubelet, tmp_path):
    ca = pki.issue(tmp_path, "ca")
    server = pki.issue(tmp_path, "server", ca, ("127.0.0.1",))
    create = ["create", "secret"]
    release.api.kubectl(*create, "tls", "tls", "--cert", server.file, "--key", server.key_file)
    release.api.kubectl(*create, "generic", "cluster", "--from-file", secret.write(tmp_path / "secret"))
    release.api.kubectl(*create, "generic", "auth", "--from-literal=password=first password\n")
    release.apply(replicas=1, **{name: {"existingSecret": name} for name in ("tls", "cluster", "auth")})
    (pod,) = kubelet.start(1)
    wait_ready([pod])
    assert pod.passes("livenessProbe")
    assert pod.get("metrics", "/metrics") == 200
    run("curl", "-fsS", "--cacert", ca.file, "--user", "admin:first password", f"https://{pod.host}/v2/")


def test_added_pods_wait_for_the_commands_in_the_notes(release, kubelet):
    release.apply(replicas=1)
    (first,) = kubelet.start(1)
    wait_ready([first])
    login = admin_login(release)
    image = caller(login, first).image("app", "v1")

    notes = release.apply(replicas=3)
    _, *added = pods = kubelet.start(3)
    assert not any(pod.passes("readinessProbe") for pod in added)
    # A restart at this point reads a member list with nodes that are not members yet.
    first.restart()
    wait_ready([first])
    assert voters(first) == [1]
    for command in re.findall(r"/clusterctl (member add .*)", notes):
        first.clusterctl(*command.split())
    wait_ready(pods)
    assert voters(first) == [1, 2, 3]
    pull(caller(login, *added), image)

    for node in ("3", "2"):
        first.clusterctl("member", "drain", node)
        first.clusterctl("member", "remove", node, "--allow-few")
    release.apply(replicas=1, scaleDownTo=1)
    for pod in added:
        pod.kill()
    first.restart()
    wait_ready([first])
    pull(caller(login, first), image)


def test_the_first_pod_loses_its_volume_and_is_replaced(release, kubelet):
    release.apply()
    lost, healthy, _ = pods = kubelet.start(3)
    wait_ready(pods)
    login = admin_login(release)
    image = caller(login, *pods).image("app", "v1")

    lost.kill()
    shutil.rmtree(lost.directory / "data")
    lost.start()
    wait_for(lambda: lost.process.poll() == 1, "the empty node refuses to bootstrap or vote", 30)
    lost.kill()

    release.apply(nodeIds={"argosy-0": 101})
    shutil.rmtree(lost.directory / "data")
    kubelet.start(3)
    address = f"argosy-0.argosy-peers.{release.api.namespace}.svc.cluster.local:5100"
    healthy.clusterctl("member", "replace", "1", f"101={address}")
    wait_ready(pods)
    assert voters(healthy) == [2, 3, 101]
    pull(caller(login, lost), image)
