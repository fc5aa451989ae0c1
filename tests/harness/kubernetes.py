"""A Kubernetes control plane on loopback. It has no kubelet and no scheduler, so pods stay pending."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from .cluster import wait_for
from .daemons import daemon
from .ports import free_ports
from .shell import run

ISSUER = "https://kubernetes.test"


@dataclass(frozen=True)
class Kubernetes:
    directory: Path
    namespace: str = "default"

    @property
    def kubeconfig(self) -> Path:
        return self.directory / "kubeconfig"

    def kubectl(self, *words: object, **options: Any) -> Any:
        target = ["--kubeconfig", self.kubeconfig, "--cache-dir", self.directory / "cache", "-n", self.namespace]
        return run("kubectl", *target, *words, **options)

    def helm(self, *words: object, **options: Any) -> Any:
        homes = {f"HELM_{kind}_HOME": str(self.directory / "helm") for kind in ("CACHE", "CONFIG", "DATA")}
        target = ["--kubeconfig", self.kubeconfig, "-n", self.namespace]
        return run("helm", *target, *words, KUBECACHEDIR=str(self.directory / "cache"), **homes, **options)

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", *words, "-o", "json"))

    def create(self, *objects: Any) -> None:
        self.kubectl("create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def restricted_namespace(self, name: str) -> "Kubernetes":
        """A new namespace that enforces the `restricted` Pod Security level."""
        self.kubectl("create", "namespace", name)
        self.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        return replace(self, namespace=name)


def credentials(directory: Path, address: str) -> Kubernetes:
    """Writes the files `key`, `tokens` and `kubeconfig` for an API server at this address."""
    kubernetes, key = Kubernetes(directory), directory / "key"
    run("openssl", "genrsa", "-out", key)
    (directory / "tokens").write_text("secret,admin,1,system:masters\n")
    server = {"server": f"https://{address}", "certificate-authority": str(directory / "apiserver.crt")}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": "secret"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    kubernetes.kubeconfig.touch(0o600)
    kubernetes.kubeconfig.write_text(json.dumps(kubeconfig))
    return kubernetes


@contextlib.contextmanager
def api_server(directory: Path) -> Iterator[Kubernetes]:
    """Runs etcd and kube-apiserver."""
    etcd, peer, port = free_ports(3)
    kubernetes, key = credentials(directory, f"127.0.0.1:{port}"), directory / "key"
    store = ["etcd", f"--data-dir={directory}/etcd", f"--listen-peer-urls=http://127.0.0.1:{peer}"]
    store += [f"--{name}-client-urls=http://127.0.0.1:{etcd}" for name in ("listen", "advertise")]
    api = ["kube-apiserver", f"--etcd-servers=http://127.0.0.1:{etcd}", f"--secure-port={port}"]
    api += ["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"]
    api += [f"--cert-dir={directory}", f"--token-auth-file={directory}/tokens", f"--service-account-issuer={ISSUER}"]
    api += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
    api += ["--service-cluster-ip-range=10.96.0.0/24"]
    with (
        daemon(directory / "etcd.log", ("127.0.0.1", etcd), *store),
        daemon(directory / "api.log", ("127.0.0.1", port), *api),
    ):
        wait_for(lambda: kubernetes.kubectl("get", "--raw", "/readyz"), "the API server is ready", 60)
        wait_for(lambda: kubernetes.get("namespace", "default"), "the default namespace exists", 60)
        yield kubernetes


def controller_manager(kubernetes: Kubernetes) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """Runs the controllers that a StatefulSet needs."""
    (port,) = free_ports(1)
    command = ["kube-controller-manager", f"--kubeconfig={kubernetes.kubeconfig}", "--leader-elect=false"]
    command += ["--bind-address=127.0.0.1", f"--secure-port={port}"]
    command += ["--controllers=statefulset,serviceaccount,disruption,garbagecollector,pvc-protection"]
    return daemon(kubernetes.directory / "controllers.log", ("127.0.0.1", port), *command)
