"""Starts `machine`, and moves this thread into its network."""

import contextlib
import ctypes
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness.cluster import wait_for
from harness.kubernetes import Kubernetes, credentials
from harness.shell import environment, run

ROOT = Path(__file__).resolve().parents[3]
VOLUMES = 30


def save_images(directory: Path, images: list[str]) -> None:
    shutil.copy("/bin/busybox", directory / "sleep")
    run("tar", "-cf", "pause.tar", "sleep", cwd=directory)
    run("docker", "import", '--change=ENTRYPOINT ["/sleep", "inf"]', directory / "pause.tar", "argosy-pause:test")
    run("docker", "save", "--output", directory / "images.tar", "argosy-pause:test", *images)


def add_volumes(api: Kubernetes) -> None:
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    volumes = []
    for number in range(VOLUMES):
        path = api.directory / f"volume-{number}"
        path.mkdir()
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
        }
        volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
    api.kubectl("create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))


@contextlib.contextmanager
def network_of(pid: int) -> Iterator[None]:
    setns = ctypes.CDLL(None).setns
    with Path("/proc/thread-self/ns/net").open() as own, Path(f"/proc/{pid}/ns/net").open() as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), 0) == 0


def remove_cgroups(name: str) -> bool:
    for top in [*Path("/sys/fs/cgroup").glob(name), *Path("/sys/fs/cgroup").glob(f"*/{name}")]:
        for path, _, _ in os.walk(top, topdown=False):
            Path(path).rmdir()
    return True


@contextlib.contextmanager
def machine(images: list[str]) -> Iterator[Kubernetes]:
    run(ROOT / "deploy/build/packages", "containernetworking-plugins", "iptables")
    with tempfile.TemporaryDirectory(prefix="argosy-kube-") as name:
        directory = Path(name)
        api = credentials(directory, "10.200.0.1:6443")
        save_images(directory, images)
        command = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
        process = subprocess.Popen(
            [*command, str(Path(__file__).with_name("machine")), name, directory.name], env=environment()
        )
        try:
            wait_for(lambda: process.poll() is not None or (directory / "log/coredns").exists(), "it starts", 60)
            assert process.poll() is None
            with network_of(process.pid):
                wait_for(lambda: " Ready" in api.kubectl("get", "nodes"), "the machine is ready", 60)
                add_volumes(api)
                yield api
        finally:
            # The kernel ends the rest of the PID namespace.
            process.kill()
            process.wait()
            wait_for(lambda: remove_cgroups(directory.name), "the pods have ended", 30)
