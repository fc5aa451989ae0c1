"""A Helm release of the chart, and a stand-in for the kubelet that runs its pods as processes."""

import base64
import json
import re
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

from harness import repeatable
from harness.cluster import Node, binary, wait_for
from harness.http_raw import Client
from harness.kubernetes import Kubernetes
from harness.ports import free_ports
from harness.secret import NO_SECRET
from harness.shell import environment, run

CHART = Path(__file__).resolve().parents[2] / "deploy/helm/argosy"
IMAGE = "--set=image.repository=registry.example.com/argosy"


class Release:
    def __init__(self, api: Kubernetes) -> None:
        self.api = api

    def apply(self, **values: Any) -> str:
        """Installs or upgrades with these values; returns the notes."""
        command = ["upgrade", "--install", "argosy", CHART, IMAGE, "--values=-"]
        return str(self.api.helm(*command, stdin=json.dumps(values)))

    def uids(self, kind: str) -> dict[str, str]:
        return {one["metadata"]["name"]: one["metadata"]["uid"] for one in self.api.get(kind)["items"]}

    def wait_pods(self, count: int) -> None:
        names = {f"argosy-{ordinal}" for ordinal in range(count)}
        wait_for(lambda: set(self.uids("pods")) == names, f"{count} pods exist", 30)

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(data).decode() for key, data in self.api.get("secret", name)["data"].items()}


class Pod(Node):
    """Runs the pod that the StatefulSet controller created. Only DNS names, ports and mount paths are substituted."""

    def __init__(self, release: Release, ordinal: int, directory: Path, ports: dict[str, dict[str, int]]) -> None:
        self.release, self.name, self.ports = release, f"argosy-{ordinal}", ports
        super().__init__(ordinal + 1, directory / self.name, ports[self.name]["registry"], ports[self.name]["peer"])
        self.container: Any = None

    def substituted(self, text: str) -> str:
        names = {str(port["containerPort"]): port["name"] for port in self.container["ports"]}
        service = self.release.api.get("statefulset", "argosy")["spec"]["serviceName"]
        domain = re.escape(f".{service}.{self.release.api.namespace}.svc.cluster.local")
        pattern = rf"(?:(argosy-\d){domain}|0\.0\.0\.0):(\d+)"
        return re.sub(pattern, lambda found: f"127.0.0.1:{self.ports[found[1] or self.name][names[found[2]]]}", text)

    def mount(self, volume: Any, path: Path) -> None:
        if "persistentVolumeClaim" not in volume:
            shutil.rmtree(path, ignore_errors=True)
        path.mkdir(parents=True, exist_ok=True)
        if source := volume.get("secret"):
            files = self.release.secret(source["secretName"])
        elif source := volume.get("configMap"):
            data = self.release.api.get("configmap", source["name"])["data"]
            files = {name: self.substituted(text) for name, text in data.items()}
        else:
            return
        for name, text in files.items():
            (path / name).write_text(text)
            (path / name).chmod(source["defaultMode"])

    def start(self) -> None:
        pod = self.release.api.get("pod", self.name)
        (self.container,) = pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        mounts = self.container["volumeMounts"]
        for mount in mounts:
            self.mount(volumes[mount["name"]], Path(f"{self.directory}{mount['mountPath']}"))
        variables: dict[str, str] = {}
        for variable in self.container["env"]:
            if "valueFrom" in variable:
                section, field = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
                value = pod[section][field]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], variable["value"])
            if value.startswith("/"):
                assert any(Path(value).is_relative_to(one["mountPath"]) for one in mounts), f"{value} is on no volume"
                value = f"{self.directory}{value}"
            variables[variable["name"]] = self.substituted(value) if ":" in value else value
        self.environment = {**NO_SECRET, **repeatable.STABLE_LEADER, **variables}
        with self.log.open("ab") as log:
            command = [binary(), *self.container["args"]]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment(**self.environment))

    def get(self, port: str, path: str) -> int:
        return int(Client([f"http://127.0.0.1:{self.ports[self.name][port]}"]).request("GET", path).status)

    def passes(self, probe: str) -> bool:
        request = self.container[probe]["httpGet"]
        return self.get(request["port"], request["path"]) == 200

    def clusterctl(self, *words: str) -> Any:
        """As `kubectl exec POD -- /clusterctl`, which finds the socket at its default path."""
        socket = f"--socket={self.directory}/run/argosy/admin.sock"
        words = tuple(self.substituted(word) if ":" in word else word for word in words)
        return json.loads(run(binary("clusterctl"), socket, "--output=json", *words, **self.environment) or "null")


class Kubelet:
    def __init__(self, release: Release, directory: Path) -> None:
        ports: dict[str, dict[str, int]] = defaultdict(
            lambda: dict(zip(("registry", "peer", "metrics"), free_ports(3), strict=True))
        )
        self.release = release
        self.pods = [Pod(release, ordinal, directory, ports) for ordinal in range(3)]

    def start(self, count: int) -> list[Pod]:
        """Waits for that many pods and starts those that do not run."""
        self.release.wait_pods(count)
        for pod in self.pods[:count]:
            if pod.process is None:
                pod.start()
                pod.wait_answers()
        return self.pods[:count]
