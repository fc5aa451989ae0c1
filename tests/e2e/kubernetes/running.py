"""A release of the chart on three machines, and its clients."""

import collections
import contextlib
import itertools
import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from e2e.kubernetes.machines import Site
from e2e.kubernetes.release import CHART, Release
from harness.cluster import FORBIDDEN, wait_for
from harness.http_raw import Broken
from harness.kubernetes import Kubernetes
from harness.logins import AuthorizedClient, basic
from harness.registry import Image, Registry, expect, sha256
from harness.shell import run

NUMBERS = itertools.count()
SMALL = {
    "image": {"repository": "docker.io/library/argosy", "pullPolicy": "Never"},
    "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
    "config": {
        "gc": {"untagged": [{"pattern": "ci/*", "min_age_ms": 604800000}]},
        "limits": {"blob_max_bytes": 10**10},
    },
}


def merged(*layers: dict[str, Any]) -> dict[str, Any]:
    """Merges Helm values. Later layers override earlier ones."""
    result: dict[str, Any] = {}
    for key, value in itertools.chain.from_iterable(layer.items() for layer in layers):
        result[key] = merged(result.get(key, {}), value) if isinstance(value, dict) else value
    return result


class Running(Release):
    image_flags = ()

    def __init__(self, api: Kubernetes, directory: Path) -> None:
        super().__init__(api)
        self.directory = directory
        self.images: dict[str, Image] = {}

    def apply(self, *layers: dict[str, Any], **values: Any) -> str:
        values = merged(SMALL, *layers, values)
        (self.directory / "values.yaml").write_text(json.dumps(values))
        return super().apply(**values)

    def type(self, commands: str) -> Any:
        """Runs commands of the manual in a directory that has the chart's archive and the last values."""
        if not list(self.directory.glob("argosy-*.tgz")):
            self.api.helm("package", CHART, "--destination", self.directory)
        kubeconfig = json.loads(self.api.kubeconfig.read_text())
        kubeconfig["contexts"][0]["context"]["namespace"] = self.api.namespace
        (self.directory / "kubeconfig").touch(0o600)
        (self.directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        script = f'clusterctl() {{ kubectl exec -i --namespace {self.api.namespace} argosy-0 -- clusterctl "$@"; }}\n'
        own = {"HOME": str(self.directory), "KUBECONFIG": str(self.directory / "kubeconfig")}
        return run("bash", "-eo", "pipefail", "-c", script + commands, cwd=self.directory, stdin="", **own)

    def attempt(self, *words: str, pod: str = "argosy-0") -> Any:
        return self.api.kubectl("exec", pod, "--", "clusterctl", *words, check=False)

    def clusterctl(self, *words: str) -> Any:
        return json.loads(self.api.kubectl("exec", "argosy-0", "--", "clusterctl", "--output=json", *words))

    def machine_of(self, pod: str) -> Any:
        return self.api.get("pod", pod)["spec"].get("nodeName")

    def wait_voters(self, *ids: int) -> None:
        def is_settled() -> Any:
            members = {member["id"]: member["voter"] for member in self.clusterctl("member", "list")}
            assert members == dict.fromkeys(ids, True), members
            status = self.api.get("statefulset", "argosy")["status"]
            return status.get("readyReplicas") == status["replicas"] == len(ids) and self.clusterctl("health")

        wait_for(is_settled, f"the voters are {ids}", 60, 2)

    def wait_copies(self) -> None:
        wait_for(lambda: self.clusterctl("status")["missing_copies"] == 0, "every pod has the blobs", 60, 1)

    def wait_rollout(self) -> None:
        self.api.kubectl("rollout", "status", "statefulset/argosy", "--timeout=10m")

    def url(self) -> str:
        return f"http://{self.api.get('service', 'argosy')['spec']['clusterIP']}:5000"

    def registry(self) -> Registry:
        client = AuthorizedClient([self.url()], basic("admin", self.secret("argosy-admin")["password"]))
        client.timeout = 30
        wait_for(lambda: client.request("GET", "/v2/").status == 200, "the Service routes", 20, 1)
        return Registry(client)

    def pull(self, registry: Registry, tag: str) -> None:
        image = self.images[tag]
        assert expect(registry.manifest("app", tag), 200).body == image.body
        for data in [image.config, *image.layers]:
            registry.holds("app", sha256(data), data)

    def pull_all(self) -> bool:
        registry = self.registry()
        for tag in self.images:
            self.pull(registry, tag)
        return bool(self.images)

    @contextlib.contextmanager
    def traffic(self, event: str) -> Iterator[list[tuple[int, str, str]]]:
        """Starts two pulls and one push a second, without waiting for earlier ones. Yields the list of failures."""
        registry, done, started = self.registry(), threading.Event(), time.monotonic()
        counts = collections.Counter[str]()
        failures: list[tuple[int, str, str]] = []

        def push() -> None:
            tag = f"v{next(NUMBERS)}"
            self.images[tag] = registry.image("app", tag)

        def pull() -> None:
            self.pull(registry, random.choice(list(self.images)))

        def attempt(request: Callable[[], None]) -> None:
            seconds = round(time.monotonic() - started)
            try:
                request()
            except (AssertionError, Broken, OSError) as error:
                failures.append((seconds, request.__name__, str(error)[:200]))

        def schedule() -> None:
            for request in itertools.cycle([pull, push, pull]):
                if done.wait(1 / 3):
                    return
                counts[request.__name__] += 1
                pool.submit(attempt, request)

        push()
        with ThreadPoolExecutor(64) as pool:
            scheduled = pool.submit(schedule)
            try:
                yield failures
            finally:
                done.set()
                scheduled.result()
        failed = collections.Counter(kind for _, kind, _ in failures)
        period = f", from second {min(failures)[0]} to {max(failures)[0]}" if failures else ""
        print(f"{event}: {dict(failed)} of {dict(counts)} failed{period}")

    @contextlib.contextmanager
    def no_failures(self, event: str) -> Iterator[None]:
        with self.traffic(event) as failures:
            yield
        assert not failures, failures


@contextlib.contextmanager
def running(site: Site, directory: Path) -> Iterator[Running]:
    """Yields a release that is not installed yet, in a namespace of its own."""
    api = site.api.restricted_namespace(f"test-{next(NUMBERS)}")
    try:
        yield Running(api, directory)
    finally:
        logs = api.kubectl("logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=-1", check=False).stdout
        print(api.kubectl("get", "pods,events"), logs[-30_000:])
        api.kubectl("delete", "namespace", api.namespace, "--wait=false")
    assert not [word for word in FORBIDDEN if word in logs]
