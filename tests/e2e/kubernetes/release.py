"""A Helm release of the chart."""

import base64
import json
from pathlib import Path
from typing import Any

from harness.cluster import wait_for
from harness.kubernetes import Kubernetes

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/argosy"
IMAGE = "--set=image.repository=registry.example.com/argosy"


class Release:
    image_flags: tuple[str, ...] = (IMAGE,)

    def __init__(self, api: Kubernetes) -> None:
        self.api = api

    def apply(self, **values: Any) -> str:
        """Installs or upgrades with these values; returns the notes."""
        command = ["upgrade", "--install", "argosy", CHART, *self.image_flags, "--values=-"]
        return str(self.api.helm(*command, stdin=json.dumps(values)))

    def uids(self, kind: str) -> dict[str, str]:
        return {one["metadata"]["name"]: one["metadata"]["uid"] for one in self.api.get(kind)["items"]}

    def wait_pods(self, count: int) -> None:
        names = {f"argosy-{ordinal}" for ordinal in range(count)}
        wait_for(lambda: set(self.uids("pods")) == names, f"{count} pods exist", 30)

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(data).decode() for key, data in self.api.get("secret", name)["data"].items()}


def stand_in_definition(group: str, kind: str) -> dict[str, Any]:
    """Returns a resource definition that accepts any fields, for a kind whose real definition is in no package."""
    plural = f"{kind.lower()}s".replace("classs", "classes").replace("policys", "policies")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions: list[dict[str, Any]] = [
        {"name": name, "served": True, "storage": name == "v1", "schema": schema, "subresources": {"status": {}}}
        for name in ("v1", "v1beta1")
    ]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group,
            "scope": "Cluster" if kind.endswith("Class") else "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": versions,
        },
    }
