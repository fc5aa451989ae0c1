"""Promoting an image, deleting tags by a pattern, auditors, quota warnings and chat webhooks."""

import json
import re

from e2e.changes.test_empty import on_terminal
from harness import artifacts, pki
from harness.cluster import wait_for
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin, attempt
from harness.receiver import receiver
from harness.registry import expect
from harness.rest import Api
from harness.signatures import cosign, public_key


def token_of(node, name, role, pattern):
    add_user(node, name, role, pattern)
    return admin(node, "token", "create", name)["token"]


def test_a_copy_has_the_checks_of_a_release_and_leaves_no_record(node, root, name, tmp_path):
    registry, key = caller(basic("root", root), node), pki.issue(tmp_path, "key")
    signed = artifacts.index(registry, f"{name}/rc", "v1")
    cosign(registry, f"{name}/rc", signed, key)
    artifacts.image(registry, f"{name}/rc", "unsigned")
    admin(node, "signature", "set", f"{name}/*", "--key", public_key(key), "--require")
    admin(node, "immutable", "add", f"{name}/prod:v*")
    releases = admin(node, "release", "list")
    for target, repository, tag in [(f"{name}/prod", "prod", "v1"), ("Stable", "rc", "Stable"), (":b", "rc", "b")]:
        assert admin(node, "tag", "copy", f"{name}/rc:v1", target)["after"] == signed["digest"]
        expect(registry.manifest(f"{name}/{repository}", tag), 200)
    cosign(registry, f"{name}/rc", artifacts.image(registry, f"{name}/rc", "v2"), key)
    assert "signature rule" in attempt(node, "tag", "copy", f"{name}/rc:unsigned", f"{name}/prod").stderr
    assert "immutable" in attempt(node, "tag", "copy", f"{name}/rc:v2", f"{name}/prod:v1").stderr
    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    path = f"/ui/repositories/{name}/rc/-/images/unsigned"
    refused = expect(registry.request("POST", f"{path}/copy", form, f"target={name}/prod".encode()), 303)
    assert refused.header("location") == path
    pusher = token_of(node, name, "push", f"{name}/prod")
    assert "role pull" in remote(node.url, pusher, "tag", "copy", f"{name}/rc:v2", f"{name}/prod").stderr
    assert registry.tag_names(f"{name}/prod")[-1:] == ["v1"]
    assert admin(node, "release", "list") == releases


def test_a_pattern_deletes_all_matches_or_none(node, root, name, tmp_path):
    registry = caller(basic("root", root), node)
    for tag in ("pr-1-a", "pr-1-b", "pr-10"):
        image = artifacts.image(registry, name, tag)
    cosign(registry, name, image, pki.issue(tmp_path, "key"))
    tags = registry.tag_names(name)
    admin(node, "immutable", "add", name, "pr-1-b")
    assert attempt(node, "tag", "delete", f"{name}:pr-1-*").returncode == 1
    admin(node, "immutable", "remove", f"{name}:pr-1-b")
    assert attempt(node, "tag", "delete", f"{name}:none-*").returncode == 1
    declined = on_terminal(node, b"n\n", "tag", "delete", name, "pr-1-*")
    assert (declined.returncode, f"{name}:pr-1-b" in declined.stderr.partition("[y/N]")[0]) == (1, True)
    assert registry.tag_names(name) == tags
    assert on_terminal(node, b"y\n", "tag", "delete", name, "pr-1-*").returncode == 0
    assert admin(node, "tag", "delete", f"{name}:*")["tags"] == ["pr-10"]
    assert registry.tag_names(name) == tags[-1:]


def test_the_ui_deletes_all_matches_of_a_pattern_or_none(node, root, name):
    registry, tags = caller(basic("root", root), node), ["pr-1", "pr-2", "v1"]
    for tag in tags:
        artifacts.image(registry, name, tag)
    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}

    def submit(fields):
        return registry.request("POST", f"/ui/repositories/{name}/-/tags", form, fields.encode())

    admin(node, "immutable", "add", name, "pr-2")
    assert 'name="plan"' not in submit("pattern=pr-*").body.decode()
    admin(node, "immutable", "remove", name, "pr-2")
    (plan,) = re.findall(r'name="plan" value="([^"]+)"', submit("pattern=pr-*").body.decode())
    assert registry.tag_names(name) == tags
    expect(submit(f"pattern=pr-*&plan={plan}"), 303)
    assert registry.tag_names(name) == ["v1"]


def test_an_auditor_reads_settings_and_events_and_nothing_else(node, root, name):
    artifacts.image(caller(basic("root", root), node), f"{name}/app", "v1")
    admin(node, "webhook", "add", name, "http://127.0.0.1:9/hunter2", "--repos", f"{name}/none")
    owner = token_of(node, f"{name}-owner", "owner", "*")
    assert "only an administrator" in remote(node.url, owner, "grant", "add", name, "auditor", "*").stderr
    admin(node, "user", "remove", f"{name}-owner")
    for subject, pattern in (("anonymous", "*"), (f"user:{name}", f"{name}/*")):
        assert attempt(node, "grant", "add", subject, "auditor", pattern).returncode == 1
    token = token_of(node, name, "auditor", "*")
    for line in (f"audit list --target {name}/app", "get", "user list", "webhook list", f"grant list {name}/app"):
        done = remote(node.url, token, *line.split())
        assert (done.returncode, done.stdout) == (0, remote(node.url, root, *line.split()).stdout), done.stderr
        assert "hunter2" not in done.stdout
    assert json.loads(remote(node.url, token, "-o", "json", "health").stdout)["jobs"]
    client = caller(basic(name, token), node)
    expect(client.manifest(f"{name}/app", "v1"), 403)
    for path in ("audit", "policies/quota", "policies/block", "cluster"):
        page = expect(client.request("GET", f"/ui/{path}"), 200).body.decode()
        assert re.findall(r'method="post" action="([^"]+)"', page) == ["/ui/logout"], path
    limited = admin(node, "token", "create", name, "--role", "pull")["token"]
    assert remote(node.url, limited, "audit", "list").returncode == 1
    admin(node, "robot", "add", f"{name}.ci", "--team", f"{name}/*")
    assert attempt(node, "grant", "add", f"robot:{name}.ci", "auditor", "*", "--strict").returncode == 1
    admin(node, "webhook", "remove", name)
    admin(node, "grant", "remove", name, "auditor", "*")
    assert remote(node.url, token, "audit", "list").returncode == 1


def test_a_quota_warns_its_owners_once(node, root, name):
    registry, owner = caller(basic("root", root), node), token_of(node, name, "owner", f"{name}/*")
    admin(node, "quota", "set", f"{name}/*", "100kB")
    browser, series = caller(basic(name, owner), node), f'argosy_quota_used_bytes{{repositories="{name}/*"}}'

    def warnings():
        return json.loads(remote(node.url, owner, "-o", "json", "audit", "list", "--action", "quota.warning").stdout)

    artifacts.image(registry, f"{name}/app", "a", size=85_000)
    assert (warnings(), "nearly full" in browser.request("GET", "/ui/").body.decode()) == ([], False)
    for tag in ("b", "c"):
        artifacts.image(registry, f"{name}/app", tag, size=6000)
    assert [one["target"] for one in warnings()] == [f"{name}/*"]
    for path in ("/ui/", f"/ui/repositories/{name}/app", f"/ui/teams?pattern={name}/*"):
        assert "nearly full" in browser.request("GET", path).body.decode(), path
    owners_page = browser.request("GET", "/metrics").body.decode()
    assert ("argosy_quotas_nearly_full 1" in owners_page, series in owners_page) == (True, False)
    assert series in registry.request("GET", "/metrics").body.decode()
    assert "quota" not in attempt(node, "health").stdout.replace("quotas", "")
    admin(node, "quota", "remove", f"{name}/*")


def test_a_chat_gets_one_message_for_each_new_image_of_a_tag(node, root, name, tmp_path):
    registry, owner = caller(basic("root", root), node), token_of(node, name, "owner", f"{name}/*")
    with receiver() as chat:
        host, hook = chat.url.removeprefix("http://"), f"{name}.chat"
        admin(node, "webhook", "allow", host)
        admin(node, "quota", "set", f"{name}/*", "100kB")
        assert remote(node.url, owner, "webhook", "add", hook, chat.url, "--format", "slack").returncode == 0
        assert remote(node.url, owner, "webhook", "test", hook).returncode == 0
        image = artifacts.image(registry, f"{name}/rc", "v1", text="LOW=1")
        registry.push_manifest(f"{name}/rc", "v1", registry.manifest(f"{name}/rc", "v1").body)
        cosign(registry, f"{name}/rc", image, pki.issue(tmp_path, "key"))
        admin(node, "scan", "run", f"{name}/rc:v1")
        admin(node, "tag", "copy", f"{name}/rc:v1", f"{name}/prod")
        admin(node, "tag", "delete", f"{name}/prod:v1")
        admin(node, "tag", "restore", f"{name}/prod:v1")
        artifacts.image(registry, f"{name}/rc", None, size=90_000)
        wait_for(lambda: len(chat.posts) >= 5, "the messages", 20)
        texts = [json.loads(post.body)["text"] for post in chat.posts]
        expected = ["test", f"pushed `{name}/rc:v1`", f"to `{name}/prod:v1`", "restored", "nearly full"]
        assert all(words in text for words, text in zip(expected, texts, strict=True)), texts
        assert len(admin(node, "audit", "list", "--action", "tag.update", "--target", f"{name}/*")) == 3

        chat.status = 500
        Api(node, f"Bearer {owner}").call("POST", f"webhooks/{hook}/test", status=409)
        admin(node, "webhook", "disallow", host)
        assert "no longer allowed" in attempt(node, "webhook", "test", hook).stderr
        assert len(chat.posts) == 6
        admin(node, "webhook", "remove", hook)
        admin(node, "quota", "remove", f"{name}/*")
