"""Empty values, what `diff --prune` counts, and the warnings before a prompt."""

import json
import os
import pty
import subprocess
from pathlib import Path

from harness import artifacts
from harness.cluster import Node, binary
from harness.logins import basic, caller
from harness.probes import admin, attempt
from harness.registry import expect
from harness.rest import Api
from harness.shell import environment


def test_every_door_notices_an_empty_value(node: Node, root: str, name: str) -> None:
    registry, api = caller(basic("root", root), node), Api(node, f"Bearer {root}")
    artifacts.image(registry, f"{name}/app", "v1")
    assert attempt(node, "retention", "add", f"{name}/*", "", "--keep-last", "1").returncode == 2
    listed = attempt(node, "tag", "list", f"{name}/app", "")
    assert (listed.returncode, "SEARCH has an empty value" in listed.stderr) == (0, True)

    Path("rules.toml").write_text(f'[[immutable]]\nrepositories = "{name}/*"\ntags = ""\n')
    stopped = attempt(node, "apply", "-f", "rules.toml", "--strict")
    assert (stopped.returncode, "empty value in tags" in stopped.stderr) == (1, True)

    api.call("POST", "robots?strict=true", {"name": name, "team": ""}, 409)
    response = expect(api.registry.request("GET", "/api/v1/audit?target="), 200)
    assert "target" in (response.header("Argosy-Warning") or "")


def test_diff_counts_the_robots_that_pruning_leaves(node: Node, name: str) -> None:
    admin(node, "robot", "add", f"{name}.known")
    Path("robots.toml").write_text(attempt(node, "get", "robot", "--mine").stdout)
    Path("robots.json").write_text(attempt(node, "get", "robot", "--mine", "-o", "json").stdout)
    assert attempt(node, "diff", "-f", "robots.toml", "--prune").returncode == 0
    admin(node, "robot", "add", name)
    assert attempt(node, "diff", "-f", "robots.toml").returncode == 0
    for file in ("robots.toml", "robots.json"):
        drift = attempt(node, "diff", "-f", file, "--prune", "-o", "json")
        assert (drift.returncode, json.loads(drift.stdout)["extra"]) == (1, [{"kind": "robot", "name": name}])


def on_terminal(node: Node, answer: bytes, *arguments: str) -> subprocess.CompletedProcess[str]:
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, answer)
        command = [binary("clusterctl"), "--endpoints", node.grpc, *arguments]
        return subprocess.run(command, stdin=terminal, capture_output=True, text=True, check=False, env=environment())
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_a_question_reaches_the_terminal_when_standard_error_is_redirected(node: Node, root: str, name: str) -> None:
    artifacts.image(caller(basic("root", root), node), name, "v1")
    keyboard, terminal = pty.openpty()
    with (
        open(keyboard, "r+b", buffering=0) as screen,
        open(terminal, "wb"),
        open(os.open(os.ttyname(terminal), os.O_RDONLY | os.O_NOCTTY), "rb") as stdin,
    ):
        screen.write(b"n\n")
        command = [binary("clusterctl"), "--endpoints", node.grpc, "repo", "delete", name]
        assert subprocess.run(command, stdin=stdin, capture_output=True, check=False, env=environment()).returncode == 1
        os.write(terminal, b"the end")
        shown = b""
        while not shown.endswith(b"the end"):
            shown += screen.read(4096)
    assert b"[y/N]" in shown


def test_a_prompt_shows_the_warnings_before_it_asks(node: Node, root: str, name: str) -> None:
    artifacts.image(caller(basic("root", root), node), f"{name}/app", "v1")
    Path("images.txt").write_text(f"{name}/app:v1\n")
    admin(node, "imageset", "apply", f"{name}.live", "-f", "images.txt", "--wait")
    strict = on_terminal(node, b"y\nn\n", "repo", "delete", f"{name}/app", "--strict")
    assert (strict.returncode, "[y/N]" in strict.stderr) == (1, False)
    confirmed = on_terminal(node, b"y\n", "repo", "delete", f"{name}/app")
    before, question, _ = confirmed.stderr.partition("[y/N]")
    assert (confirmed.returncode, f"{name}.live" in before, question) == (0, True, "[y/N]")
