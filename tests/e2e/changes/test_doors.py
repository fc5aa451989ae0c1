"""Each operation has one plan and one result, whichever door it comes through."""

import html
import ipaddress
import json
import re
import secrets
from pathlib import Path
from string import Template
from urllib.parse import urlencode

import pytest

from e2e.changes.operations import OPERATIONS, RELEASE, RETENTION, SETTINGS, SHORTHANDS, URL, WITHOUT_PLANS
from harness import artifacts, interface, pki
from harness.cluster import binary
from harness.governance import now
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin, attempt
from harness.registry import OCI_CONFIG, OCI_INDEX, OCI_LAYER, encode, expect, in_parallel, sha256
from harness.rest import Api
from harness.shell import run
from harness.signatures import public_key

KINDS = "immutable quota retention scan signature grant membership robot user disabled token webhook allowed-host"
KINDS += " upstream sync trusted-key imageset route block"


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return public_key(pki.issue(tmp_path_factory.mktemp("key"), "key")).read_text()


class Stage:
    """A fresh namespace with the same images as every other, ready for the operation."""

    def __init__(self, node, root, key, operation):
        self.node, self.root, self.operation = node, root, operation
        self.name, self.registry = (f"t{secrets.token_hex(4)}", caller(basic("root", root), node))
        self.app, self.words = (f"{self.name}/app", {"n": self.name, "key": key})
        if any(operation.cli.startswith(word) for word in ("tag", "manifest", "repo", "re", "im", "sig", "apply")):
            self.push()
        # A block covers its digest in every namespace, so each namespace needs its own digest.
        self.words["own"] = sha256(self.name.encode())
        self.words["network"] = f"{ipaddress.ip_address(int(self.name[1:], 16))}/32"
        self.words.update(start=now(), file=json.dumps(self.fill(RELEASE)))
        for name, text in {
            "key.pub": key,
            "images.txt": f"{self.app}:live",
            "release.json": self.words["file"],
            "rules.json": json.dumps(self.fill(RETENTION)),
        }.items():
            Path(name).write_text(text)
        if "trust" in operation.cli:
            run(binary("clusterctl"), "snapshot", "keygen", "--out", self.name)
        for command in operation.before:
            add_user(node, self.name) if command == "user" else admin(node, *self.fill(command.split()))
        if "$token" in operation.cli:
            self.words["token"] = admin(node, "token", "create", f"robot:{self.name}")["id"]

    def push(self):
        def image(tag, text):
            return artifacts.push(self.registry, self.app, tag, (OCI_CONFIG, {}), [(OCI_LAYER, text.encode())])

        self.words["live"] = image("live", "old")["digest"]
        self.words["revision"] = str(self.get(f"repositories/{self.app}/-/tags/live/history")["changes"][0]["revision"])
        body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [image(None, "platform")]})
        self.registry.push_manifest(self.app, "multi", body, OCI_INDEX)
        self.words["index"] = sha256(body)
        image("new", "new")

    def fill(self, value):
        if isinstance(value, dict):
            return {key: self.fill(one) for key, one in value.items()}
        if isinstance(value, list | tuple):
            return [self.fill(one) for one in value]
        return Template(value).substitute(self.words) if isinstance(value, str) else value

    def get(self, path):
        return expect(self.registry.request("GET", f"/api/v1/{path}"), 200).json()

    def state(self):
        """Resources, tags and images, each as {(kind, name): value}."""
        found, kinds = {}, KINDS.split()
        # A follower asks its leader once for all the reads that are waiting, so these cost less together.
        lists = in_parallel(lambda kind: self.get(f"resources/{kind}")["resources"], kinds, len(kinds))
        for kind, listed in zip(kinds, lists, strict=True):
            found |= {(kind, one["name"]): one["entry"] for one in listed if self.name in json.dumps(one)}
        listed = attempt(self.node, "-o", "json", "manifest", "list", self.app) if "live" in self.words else None
        for one in json.loads(listed.stdout) if listed and listed.returncode == 0 else []:
            found[("image", f"{self.app}@{one['digest']}")] = True
            found |= {("tag", f"{self.app}:{tag}"): one["digest"] for tag in one["tags"]}
        return found

    def general(self, state):
        """Without what differs between namespaces."""
        text = json.dumps(
            sorted([*key, value] for key, value in state.items() if key[0] not in ("token", "trusted-key")),
            sort_keys=True,
        )
        return text.replace(self.name, "$n").replace(self.words["network"], "$network").replace(self.words["own"], "")

    # Each door returns the plan of a dry run, or else makes the change under that plan's ID.

    def command(self, words, plan, is_login=False):
        words = ["-o", "json", *self.fill(words), *(["--plan", plan] if plan else ["--dry-run"])]
        done = remote(self.node.url, self.root, *words) if is_login else attempt(self.node, *words)
        assert done.returncode == 0, done.stderr
        return plan or json.loads(done.stdout)["plan"]

    def operator(self, plan=None):
        return self.command(self.operation.cli.split(), plan)

    def login(self, plan=None):
        return self.command(self.operation.cli.split(), plan, is_login=True)

    def apply(self, plan=None):
        Path("document.json").write_text(json.dumps(self.fill(self.operation.document)))
        return self.command(["apply", "-f", "document.json"], plan)

    def rest(self, plan=None):
        method, path, body = [*self.fill(self.operation.rest), None][:3]
        if body and "revision" in body:
            body = {"revision": int(body["revision"])}
        if not plan:
            return Api(self.node, f"Bearer {self.root}").call(method, path, {**(body or {}), "dry_run": True})["plan"]
        target = f"/api/v1/{path}{'&' if '?' in path else '?'}plan={plan}"
        headers = {"Content-Type": "application/json"}
        return expect(self.registry.request(method, target, headers, body and encode(body)), 200, 204)

    def ui(self, plan=None):
        """A form that only adds resources does not ask, so its dry run is a wrong plan."""
        path, fields = self.fill(self.operation.ui)
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Origin": self.node.url}
        body = urlencode({**fields, "plan": plan or "0"}).encode()
        page = html.unescape(
            expect(self.registry.request("POST", f"/ui/{path}", headers, body), 200, 303).body.decode()
        )
        asked = re.search(r'name="plan" value="(\w+)"><input type="hidden" name="back"', page)
        assert bool(asked) != bool(plan), page
        return plan or {"id": asked[1]}


def planned(plan):
    """As `observed`."""
    found = {(one["kind"], one["name"]): one["action"] for one in plan["changes"]}
    for one in plan["effects"]:
        verb, _, kind = one["action"].partition("-")
        if kind:
            found[(kind, one["target"])] = {"move": "update", "restore": "create"}.get(verb, verb)
    return found


def observed(before, after):
    changed = {key for key in before | after if before.get(key) != after.get(key)}
    return {key: "delete" if key not in after else "update" if key in before else "create" for key in changed}


def tiered(operations):
    """The gate takes the first operation of each top-level command, and `--full` all."""
    first = {one.cli.split()[0]: one for one in reversed(operations)}
    return [pytest.param(one, marks=() if one in first.values() else pytest.mark.full) for one in operations]


@pytest.mark.parametrize("operation", tiered(OPERATIONS), ids=lambda one: one.command.replace(" ", "-"))
def test_the_doors_agree_and_the_plan_is_what_happens(node, root, key, operation):
    wanted = {"login": operation.is_open, "rest": operation.rest, "ui": operation.ui, "apply": operation.document}
    doors, results = (["operator", *(door for door, has_it in wanted.items() if has_it)], {})
    for door in doors:
        stage = Stage(node, root, key, operation)
        before, plan = stage.state(), stage.operator()
        assert getattr(stage, door)()["id"] == plan["id"], door
        assert stage.state() == before, door
        getattr(stage, door)(plan["id"])
        after = stage.state()
        # `robot add` also prints a first token.
        after = {key: value for key, value in after.items() if key in before or key[0] != "token"}
        assert observed(before, after) == planned(plan) != {}, door
        results[door] = stage.general(after)
    assert results == dict.fromkeys(doors, results["operator"])


def test_a_form_without_a_plan_makes_its_change_and_refuses_a_preview(node, root, name):
    registry = caller(basic("root", root), node)
    artifacts.image(registry, f"{name}/app", "live", text="LOW=1")
    admin(node, "sync", "add", name, "--from", URL, "--repos", f"{name}-far")
    headers = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    for path, fields, status in [
        ("gc/pause", {}, 303),
        ("gc/resume", {}, 303),
        (f"repositories/{name}/app/-/images/live/scan", {}, 303),
        ("sync", {"name": name, "action": "run"}, 303),
        (f"teams?pattern={name}/*", {"object": "robot", "name": "ci", "robot_role": "pull"}, 200),
    ]:
        preview = urlencode({**fields, "preview": "true"}).encode()
        expect(registry.request("POST", f"/ui/{path}", headers, preview), 400)
        expect(registry.request("POST", f"/ui/{path}", headers, urlencode(fields).encode()), status)
    admin(node, "sync", "remove", name)


def test_the_table_has_every_command_and_route_with_a_plan(node):
    pages = interface.help_pages()
    with_plans = {command.removeprefix("clusterctl ") for command, page in pages.items() if "--plan <ID>" in page}
    assert with_plans == {one.command for one in OPERATIONS} | SHORTHANDS | SETTINGS
    api = Api(node)
    tried = {api.operation(one.rest[0], one.rest[1])["operationId"] for one in OPERATIONS if one.rest}
    assert tried | {"change_settings"} == {
        one["operationId"]
        for methods in api.document["paths"].values()
        for one in methods.values()
        if "strict" in (parameter["name"] for parameter in one.get("parameters", []))
    }
    verbs = r" (add|remove|delete|set|restore|revoke|rollback|rewind|disable|enable)$"
    changing = {command.removeprefix("clusterctl ") for command in pages if re.search(verbs, command)}
    assert changing - with_plans == WITHOUT_PLANS
