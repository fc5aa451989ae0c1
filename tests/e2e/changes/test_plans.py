"""What plans warn of, what stops a change, and files in Git."""

import json
from pathlib import Path

import pytest

from harness import artifacts, pki
from harness.governance import digest_of
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin, attempt
from harness.registry import expect
from harness.rest import Api
from harness.signatures import cosign, public_key


@pytest.fixture
def registry(node, root):
    return caller(basic("root", root), node)


@pytest.fixture
def api(node, root):
    return Api(node, f"Bearer {root}")


def test_a_mistyped_dry_run_or_selection_deletes_nothing(node, registry, api, name):
    path = f"repositories/{name}/app/-/tags/v1"
    artifacts.image(registry, f"{name}/app", "v1")
    admin(node, "retention", "add", f"{name}/*", "--keep-last", "0")
    for query in (
        "dryRun=true",
        "dry-run",
        "dry_run=yes",
        "dry_run=true&dry_rnu=1",
        "plan=",
        "yes=",
        "mode=dry-run",
        "mode=preview",
        "apply=false",
    ):
        api.call("DELETE", f"{path}?{query}", status=400)
    for body in (
        {"dryrun": True},
        {"options": {"dry_run": True}},
        {"repository": "a"},
        {"repositories": ["a"]},
        {"repositories": ""},
    ):
        api.call("POST", "retention/run", body, 400)
    form = b'--a\r\nContent-Disposition: form-data; name="dry_run"\r\n\r\ntrue\r\n--a--\r\n'
    assert registry.request("DELETE", f"/api/v1/{path}", {}, form).status == 400
    for query in ("q=a", "a/b", "where=a*"):
        api.call("POST", f"retention/run?{query}", status=400)
    multipart = {"Content-Type": "multipart/form-data; boundary=a"}
    assert registry.request("POST", "/api/v1/retention/run", multipart, b"--a--").status == 400
    assert attempt(node, "retention", "run", "").returncode == 2
    api.call("POST", "tokens", {"lifetime_ms": 0, "dry_run": True}, 400)
    reply = api.call("POST", "retention/run?dry_run=false", {"dry_run": True, "repositories": f"{name}/*", "why": 1})
    assert (reply["plan"]["counts"]["delete-tag"], '"why"' in reply["warnings"][0]) == (1, True)
    api.call("DELETE", f"{path}?why=old&strict=true", status=409)
    assert registry.tag_names(f"{name}/app") == ["v1"]
    done = registry.request("DELETE", f"/api/v1/{path}?why=old")
    assert (done.status, "why" in done.header("argosy-warning")) == (204, True)


def test_a_plan_that_is_out_of_date_is_shown_anew(node, registry, api, name):
    app = f"{name}/app"
    artifacts.image(registry, app, "v1")
    plan = admin(node, "repo", "delete", app, "--dry-run")["plan"]["id"]
    artifacts.image(registry, app, "v2")
    done = attempt(node, "repo", "delete", app, "--yes", "--plan", plan)
    assert (done.returncode, f"delete-tag {app}:v2" in done.stdout) == (1, True)
    refusal = api.call("DELETE", f"repositories/{app}?plan={plan}", status=409)
    assert refusal["errors"][0]["detail"]["plan"]["counts"]["delete-tag"] == 2
    assert registry.tag_names(app) == ["v1", "v2"]


def test_a_release_into_refusal_and_a_dropped_protection_warn(node, registry, name, tmp_path):
    app, key = f"{name}/app", pki.issue(tmp_path, "key")
    live = artifacts.image(registry, app, "live")
    cosign(registry, app, live, key)
    artifacts.image(registry, app, "next")
    rule = ["signature", "set", f"{name}/*", "--key", public_key(key)]
    effects = admin(node, *rule, "--require", "--dry-run")["plan"]["effects"]
    assert [(one["action"], one["target"]) for one in effects] == [("refuse", f"{app}:next")]
    admin(node, *rule, "--require")
    assert attempt(node, *rule, "--no-require", "--strict").returncode == 1
    assert registry.manifest(app, "next").status == 403

    Path("r.json").write_text(json.dumps({"name": name, "tag": [{"source": f"{app}:next", "target": f"{app}:live"}]}))
    assert attempt(node, "release", "apply", "r.json").returncode == 1
    assert digest_of(registry, app, "live") == live["digest"]
    done = attempt(node, "release", "apply", "r.json", "--yes")
    assert (done.returncode, f"{app}:live" in done.stderr, registry.manifest(app, "live").status) == (0, True, 403)


@pytest.mark.parametrize(
    "command",
    [
        "retention add {0}/* --keep-last 0 --keep-tags v.*",
        "immutable add {0}",
        "webhook add {0} http://127.0.0.1:9 --action push",
    ],
)
def test_a_pattern_that_matches_nothing_stops_a_strict_change(node, registry, name, command):
    artifacts.image(registry, f"{name}/app", "v1")
    done = attempt(node, *command.format(name).split(), "--strict")
    assert (done.returncode, "warning" in done.stderr) == (1, True)
    assert name not in attempt(node, "get").stdout


@pytest.mark.parametrize("command", ["manifest delete {0}@{1}", "retention run {0}"])
def test_a_platform_that_loses_the_signature_of_its_index_is_named(node, registry, name, tmp_path, command):
    app, key = f"{name}/app", pki.issue(tmp_path, "key")
    index = artifacts.index(registry, app, "multi")
    cosign(registry, app, index, key)
    platform = registry.manifest(app, "multi").json()["manifests"][0]["digest"]
    registry.push_manifest(app, "amd64", registry.manifest(app, platform).body)
    admin(node, "signature", "set", app, "--key", public_key(key), "--require")
    admin(node, "retention", "add", app, "multi", "--keep-last", "0", "--pulled-within", "0", "--yes")
    cosign(registry, app, {"digest": platform}, key)
    for _ in range(3):
        assert registry.manifest(app, "multi").status == 200
        admin(node, *command.format(app, index["digest"]).split(), "--strict", "--dry-run")
    admin(node, "tag", "delete", f"{app}:{platform.replace(':', '-')}.sig")
    for flags, code, status in (([], 1, 200), (["--yes"], 0, 403)):
        done = attempt(node, *command.format(app, index["digest"]).split(), *flags)
        assert (done.returncode, platform in done.stderr) == (code, True)
        assert registry.manifest(app, "amd64").status == status


def test_a_change_that_another_entry_overrules_warns(node, registry, name):
    def warning(command):
        done = attempt(node, *command.split(), "--strict")
        assert done.returncode == 1
        return done.stderr

    app = f"{name}/app"
    for tag in ("v1", "v2"):
        artifacts.image(registry, app, tag)
    add_user(node, name, "owner", f"{name}/*")
    assert "also has the role owner" in warning(f"grant add user:{name} pull {name}/*")
    admin(node, "grant", "add", f"user:{name}", "pull", f"{name}/*")
    assert "also has the role owner" in warning(f"grant remove user:{name} pull {name}/*")
    assert remote(node.url, admin(node, "token", "create", name)["token"], "immutable", "add", app).returncode == 0
    admin(node, "retention", "add", app, "--keep-last", "1")
    assert admin(node, "retention", "run", app, "--strict")["deleted_tags"] == 0
    admin(node, "retention", "add", app, "v*", "--keep-last", "9")
    assert "another rule may delete" in warning(f"retention remove {app} v*")
    for pattern in (app, f"{name}/*"):
        admin(node, "retention", "add", pattern, "--untagged", "30d")
    assert "another rule may delete" in warning(f"retention remove {app} --untagged")


def test_the_id_of_a_plan_covers_the_path_of_a_webhook(node, name):
    plan = admin(node, "webhook", "add", name, "http://127.0.0.1:9/staging", "--dry-run")["plan"]["id"]
    assert attempt(node, "webhook", "add", name, "http://127.0.0.1:9/prod", "--plan", plan).returncode == 1


def test_diff_and_apply_read_a_directory(node, name):
    Path("rules/more").mkdir(parents=True)
    Path("rules/notes.txt").write_text("Not a document.")
    Path("rules/a.TOML").write_bytes(f'\ufeff[[quota]]\r\nrepositories = "{name}/*"\r\nlimit = "1GiB"\r\n'.encode())
    Path("rules/more/b.json").write_text(json.dumps({"immutable": [{"repositories": f"{name}/*", "tags": "1.10"}]}))
    assert attempt(node, "diff", "-f", "rules").returncode == 1
    admin(node, "apply", "-f", "rules")
    assert attempt(node, "diff", "-f", "rules").returncode == 0
    admin(node, "quota", "set", f"{name}/*", "2GiB")
    drift = attempt(node, "diff", "-f", "rules")
    assert (drift.returncode, drift.stdout.count("limit = ")) == (1, 2)
    Path("rules/c.json").write_text(json.dumps({"quota": [{"repositories": f"{name}/*", "limit": "3GiB"}]}))
    twice = attempt(node, "diff", "-f", "rules")
    assert (twice.returncode, "c.json" in twice.stderr) == (2, True)


def test_an_administrators_export_does_not_undo_what_owners_did_since(node, name):
    add_user(node, name, "owner", f"{name}/*")
    token, grant = (admin(node, "token", "create", name)["token"], ["user:root", "pull", f"{name}/app"])
    assert remote(node.url, token, "grant", "add", *grant).returncode == 0
    assert f"user:{name}" not in remote(node.url, token, "get", "--mine").stdout
    Path("all.toml").write_text(attempt(node, "get").stdout)
    Path("mine.toml").write_text(attempt(node, "get", "--mine").stdout)
    assert remote(node.url, token, "grant", "remove", *grant).returncode == 0
    assert attempt(node, "diff", "-f", "mine.toml").returncode == 0
    revived = attempt(node, "apply", "-f", "all.toml", "--strict")
    assert (revived.returncode, "by_owner" in revived.stderr) == (1, True)


def test_a_mistyped_grant_stops_a_strict_command(node, registry):
    artifacts.image(registry, "orchard/api", "v1")
    admin(node, "group", "add", "growers", "root")
    for subject, pattern, advice in (
        ("group:growrs", "orchard/*", "group:growrs has no members"),
        ("group:growers", "orhcard/*", "you may mean orchard/*"),
        ("group:growers", "registry.example.com/orchard/*", "leave out the host: orchard/*"),
    ):
        refused = attempt(node, "grant", "add", subject, "push", pattern, "--strict")
        assert refused.returncode == 1
        assert advice in refused.stdout + refused.stderr
    assert admin(node, "grant", "add", "group:growers", "push", "vineyard/*", "--strict")["warnings"] == []


def test_the_api_reads_a_file_in_utf_16(registry, name):
    for path, text in (
        ("resources", f'[[immutable]]\r\nrepositories = "{name}/*"\r\n'),
        ("releases", f'name = "{name}"\r\n[[tag]]\r\nsource = "{name}/app:v1"\r\ntarget = "{name}/app:stable"\r\n'),
    ):
        artifacts.image(registry, f"{name}/app", "v1")
        clean, saved = (
            expect(registry.request("POST", f"/api/v1/{path}?dry_run=true", {}, text.encode(encoding)), 200).json()
            for encoding in ("utf-8", "utf-16")
        )
        assert saved["plan"]["id"] == clean["plan"]["id"]
