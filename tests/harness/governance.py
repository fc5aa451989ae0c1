"""Shorthands for the tests of policies."""

import datetime
import tempfile
import time
from pathlib import Path
from typing import Any

from .cluster import Node
from .images import root_file_system
from .probes import attempt
from .registry import Registry, expect, sha256
from .shell import run


def now() -> str:
    """A time between the last change and the next. Changes are dated in milliseconds, so this one must pass."""
    moment = datetime.datetime.now(datetime.UTC)
    time.sleep(0.001)
    return moment.isoformat()


def denied(response: Any) -> str:
    """The message of a 403 DENIED."""
    return str(expect(response, 403, code="DENIED").json()["errors"][0]["message"])


def refused(node: Node, *arguments: object) -> str:
    """The error of a clusterctl command that has to fail."""
    done = attempt(node, *arguments)
    assert done.returncode != 0, done.stdout
    return str(done.stderr)


def digest_of(registry: Registry, name: str, tag: str) -> str | None:
    response = registry.manifest(name, tag)
    return sha256(response.body) if response.status == 200 else None


def docker_push(reference: str, files: dict[str, str]) -> Any:
    """Pushes a new image of about 3 MiB with these files. Returns the process, which may have failed."""
    with tempfile.TemporaryDirectory() as home:
        root = root_file_system(Path(home, "root"), reference)
        for path, text in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        run("tar", "-C", root, "-cf", f"{home}/root.tar", ".")
        run("docker", "import", f"{home}/root.tar", reference)
    done = run("docker", "push", reference, check=False)
    run("docker", "rmi", reference)
    return done


def docker_pull(reference: str) -> str:
    """What docker reports as the error, or nothing."""
    done = run("docker", "pull", reference, check=False)
    if done.returncode == 0:
        run("docker", "rmi", reference)
        return ""
    return str(done.stderr)
