"""Clusters that share nothing but files."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import secret
from .cluster import Cluster, binary
from .registry import Registry
from .shell import run


class Site:
    """A cluster with a secret of its own."""

    def __init__(self, cluster: Cluster, secret_file: Path) -> None:
        self.cluster, self.secret_file = cluster, secret_file

    @property
    def registry(self) -> Registry:
        registry: Registry = self.cluster.registry()
        return registry

    def command(self, *words: object) -> list[str]:
        target = ["--endpoints", self.cluster.running()[0].grpc, "--secret-file", self.secret_file]
        return [str(word) for word in (binary("clusterctl"), *target, *words)]

    def admin(self, *words: object) -> Any:
        """The JSON of a command that has to succeed."""
        return json.loads(run(*self.command("--output", "json", *words)))

    def refusal(self, *words: object) -> str:
        """The standard error of a command that has to exit with 1."""
        done = run(*self.command(*words), check=False)
        assert done.returncode == 1, done
        return str(done.stderr)

    def tags(self, prefix: str) -> dict[str, str]:
        """The digest of each `repository:tag` under a prefix, which every running node must agree on."""
        views = []
        for node in self.cluster.running():
            registry = node.registry()
            names = registry.request("GET", "/v2/_catalog").json()["repositories"]
            views.append(
                {
                    f"{name}:{tag}": registry.manifest(name, tag, "HEAD").header("Docker-Content-Digest")
                    for name in names
                    if name.startswith(prefix)
                    for tag in registry.tag_names(name) or []
                }
            )
        assert all(view == views[0] for view in views), views
        return views[0]


@contextlib.contextmanager
def site(nodes: int, settings: str = "", **variables: str) -> Iterator[Site]:
    cluster = Cluster(nodes, settings)
    secret_file = secret.write(cluster.directory / "secret")
    for node in cluster.nodes:
        node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": str(secret_file), **variables}
    with cluster:
        yield Site(cluster, secret_file)
