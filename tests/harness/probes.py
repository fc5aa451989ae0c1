"""Small questions to a running node."""

import json
import re
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from .cluster import Node, binary, wait_for
from .registry import expect
from .shell import run


def admin(node: Node, *arguments: object) -> Any:
    """The JSON of a clusterctl command that has to succeed."""
    return json.loads(run(binary("clusterctl"), "--endpoints", node.grpc, "--output", "json", *arguments))


def wait_for_level(node: Node, level: int, seconds: float = 30) -> None:
    """A new or upgraded cluster is ready before its feature level rises. Events are recorded from level 3."""
    wait_for(lambda: admin(node, "status")["feature_level"] >= level, f"feature level {level}", seconds)


def leader_of(nodes: list[Node]) -> Node:
    return next(node for node in nodes if samples(node)["argosy_consensus_leader"])


def attempt(node: Node, *arguments: object, stdin: str = "") -> Any:
    """The completed process of a clusterctl command that may fail."""
    return run(binary("clusterctl"), "--endpoints", node.grpc, *arguments, check=False, stdin=stdin)


def readyz(node: Node, query: str = "") -> int:
    return int(node.registry().request("GET", f"/readyz{query}").status)


def metrics_page(node: Node) -> str:
    """The text of /metrics. Where that needs a login, a debug bundle supplies it, so that no account is added."""
    response = node.registry().request("GET", "/metrics")
    if response.status != 401:
        return str(expect(response, 200).body.decode())
    with tempfile.TemporaryDirectory() as home:
        admin(node, "debug", "bundle", "--out", f"{home}/bundle.tar.gz")
        with tarfile.open(f"{home}/bundle.tar.gz") as bundle:
            (name,) = (name for name in bundle.getnames() if name.endswith(f"node-{node.id}/metrics.txt"))
            bundle.extract(name, home)
        return Path(home, name).read_text()


def samples(node: Node) -> dict[str, float]:
    """Every series of /metrics."""
    page = metrics_page(node)
    return {series: float(value) for series, value in re.findall(r"^(\w\S*) (\S+)$", page, re.M)}


def peak_memory_mib(node: Node) -> int:
    assert node.process, "the node is not running"
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) >> 10
