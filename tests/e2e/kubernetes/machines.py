"""A Kubernetes cluster whose machines can be added, switched off and destroyed. The scripts in `parts` run them.

It needs root, a writable /sys/fs/cgroup, and about 2 GiB of memory. It has only been run with cgroup v1. Switching a
machine off keeps the page cache, so it does not test what was synced.
"""

import contextlib
import ctypes
import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from e2e.kubernetes.manual import ROOT, blocks
from harness import pki
from harness.cluster import binary, build_directory, wait_for
from harness.kubernetes import credentials
from harness.shell import environment, run

CONTROL_PLANE, HOST = "10.200.0.1", "registry.example.com"
# The machines resolve HOST to this address of a Service.
SERVICE_ADDRESS = "10.96.0.50"
VOLUMES_PER_MACHINE = 15
# An image that is preloaded but not pinned.
UNPINNED = "argosy-unpinned:test"
OWN_NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]


def require_cgroups() -> None:
    cgroups = Path("/sys/fs/cgroup")
    memory = cgroups if (cgroups / "cgroup.controllers").exists() else cgroups / "memory"
    assert os.geteuid() == 0, "the Kubernetes tests cannot run here: they need root"
    assert os.access(memory, os.W_OK), f"the Kubernetes tests cannot run here: {memory} is missing or read-only"


def remove_cgroups(name: str) -> bool:
    for top in [*Path("/sys/fs/cgroup").glob(name), *Path("/sys/fs/cgroup").glob(f"*/{name}")]:
        for path, _, _ in os.walk(top, topdown=False):
            Path(path).rmdir()
    return True


@contextlib.contextmanager
def network_of(pid: int) -> Iterator[None]:
    """Moves this thread, and the threads and processes that it starts, into the network of a process."""
    setns = ctypes.CDLL(None).setns
    with Path("/proc/thread-self/ns/net").open() as own, Path(f"/proc/{pid}/ns/net").open() as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), 0) == 0


def write_images(directory: Path, older: Path | None) -> None:
    """Writes the archives of the images, and the script `preload`, which begins with the manual's commands."""
    recipe = blocks("Preload the image")[0]
    archive, name = recipe.split()[2], recipe.split()[-2]
    run(ROOT / "tests/gate/image", Path(binary()).parent, name)
    run("sh", "-c", 'docker save "$0" | gzip -1 >"$1"', name, directory / archive)

    pinned = ["docker.io/library/argosy-pause:test"]
    shutil.copy("/bin/busybox", directory / "sleep")
    run("tar", "-cf", "pause.tar", "sleep", cwd=directory)
    run("docker", "import", '--change=ENTRYPOINT ["/sleep", "inf"]', directory / "pause.tar", pinned[0])
    run("docker", "import", directory / "pause.tar", UNPINNED)
    if older:
        pinned.append("docker.io/library/argosy:old")
        run(ROOT / "tests/gate/image", older, pinned[-1])
    run("docker", "save", "--output", directory / "others.tar", UNPINNED, *pinned)
    others = ["import others.tar", *(f"label {image} io.cri-containerd.pinned=pinned" for image in pinned)]
    (directory / "preload").write_text(recipe + "".join(f"ctr --namespace k8s.io images {one}\n" for one in others))


def write_credential_provider(directory: Path) -> None:
    script, configuration, *_ = blocks("Pull with service account tokens", "pipelines.md")
    (directory / "providers").mkdir()
    (directory / "providers/argosy").write_text(script)
    (directory / "providers/argosy").chmod(0o755)
    (directory / "providers.yaml").write_text(configuration)


class Site:
    def __init__(self, directory: Path, older: Path | None) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.api = credentials(directory, f"{CONTROL_PLANE}:6443")
        with (directory / "tokens").open("a") as tokens:
            tokens.writelines(f"token-{n},system:node:worker-{n},worker-{n},system:nodes\n" for n in range(1, 10))
        self.ca = pki.issue(directory, "ca")
        self.certificate = pki.issue(directory, "server", self.ca, (HOST,))
        (directory / "certs.d" / HOST).mkdir(parents=True)
        shutil.copy(self.ca.file, directory / "certs.d" / HOST)
        write_images(directory, older)
        write_credential_provider(directory)

    def launch(self, name: str, directory: Path, script: str, *arguments: str) -> subprocess.Popen[bytes]:
        # Debian 12's containerd cannot pin images.
        path = f"{build_directory()}/tools/docker-trixie/usr/bin:{os.environ['PATH']}"
        command = ["setpriv", "--pdeathsig=KILL", *OWN_NAMESPACES, f"{Path(__file__).parent}/parts/{script}"]
        process = subprocess.Popen([*command, *arguments], cwd=directory, env=environment(PATH=path))
        self.processes[name] = process
        wait_for(lambda: process.poll() is not None or (directory / "log").exists(), f"{name} starts", 30)
        assert process.poll() is None
        return process

    def switch_on(self, *names: str) -> None:
        """Starts machines named worker-1 to worker-9, and waits until they are ready. A new one has empty disks."""
        for name in names:
            number, home = name.removeprefix("worker-"), self.directory / name
            if not home.exists():
                home.mkdir()
                (home / "kubeconfig").write_text(self.api.kubeconfig.read_text().replace("secret", f"token-{number}"))
                self.add_volumes(name)
            shutil.rmtree(home / "log", ignore_errors=True)
            process = self.launch(name, home, "machine", number, f"{self.directory.name}/{name}")
            peer = ["peer", "eth0", "address", f"02:00:00:00:00:0{number}", "netns", process.pid]
            run("ip", "link", "add", name, "up", "master", "lan", "type", "veth", *peer)
        nodes = [f"node/{name}" for name in names]
        wait_for(lambda: self.api.kubectl("wait", *nodes, "--for=condition=Ready"), "the machines are ready", 60, 1)

    def add_volumes(self, machine: str) -> None:
        own = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}]}
        volumes = []
        for number in range(VOLUMES_PER_MACHINE):
            path = self.directory / machine / f"{machine}-volume-{number}"
            path.mkdir()
            spec = {
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [own]}},
            }
            volumes.append({"kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
        self.api.create(*({"apiVersion": "v1", **volume} for volume in volumes))

    def switch_off(self, name: str) -> None:
        """Cuts the power. The network link is deleted first, so that peers see no connection close."""
        run("ip", "link", "delete", name)
        self.kill(name)
        wait_for(lambda: remove_cgroups(f"{self.directory.name}/{name}"), "the machine's pods have ended", 30)

    def destroy(self, name: str) -> None:
        self.switch_off(name)
        shutil.rmtree(self.directory / name)

    def kill(self, name: str) -> None:
        # The kernel ends the rest of the PID namespace.
        process = self.processes.pop(name)
        process.kill()
        process.wait()


STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


@contextlib.contextmanager
def three_machines(older: Path | None = None) -> Iterator[Site]:
    """Starts a site, and moves this thread into its network. `older` has the binaries of the image `argosy:old`."""
    require_cgroups()
    with tempfile.TemporaryDirectory(prefix="argosy-kube-") as name:
        # Sites that start at the same time would tag the same images.
        with (build_directory() / "kubernetes-images.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            site = Site(Path(name), older)
        try:
            process = site.launch("control-plane", site.directory, "control-plane", site.directory.name)
            wait_for((site.directory / "log/coredns").exists, "the control plane starts", 60)
            with network_of(process.pid):
                site.api.create(STORAGE_CLASS)
                site.switch_on("worker-1", "worker-2", "worker-3")
                yield site
        finally:
            for part in list(site.processes):
                site.kill(part)
            wait_for(lambda: remove_cgroups(site.directory.name), "the pods have ended", 30)
