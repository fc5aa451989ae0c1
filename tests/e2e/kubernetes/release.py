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
