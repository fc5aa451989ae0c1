"""What commands and pages say when they find nothing, cut a list or refuse a login, and what a search reveals."""

import base64
import json
import os
import subprocess
from pathlib import Path
from urllib.parse import quote, urlencode

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.logins import add_user, basic, caller, remote
from harness.probes import admin, attempt
from harness.registry import OCI_CONFIG, OCI_INDEX, OCI_LAYER, encode, expect
from harness.rest import Api
from harness.secret import NO_SECRET
from harness.shell import run


def page(registry, path):
    return expect(registry.request("GET", path), 200).body.decode()


def member(node, name, role, pattern):
    """Returns the token of a new user, and a client that sends it."""
    add_user(node, name, role, pattern)
    token = admin(node, "token", "create", name)["token"]
    return token, caller(basic(name, token), node)


def test_an_empty_or_cut_answer_is_explained_on_standard_error(node, root, name):
    registry = caller(basic("root", root), node)
    for _ in range(3):
        artifacts.image(registry, f"{name}/api", "v1.2")
    for line, said in [
        (f"tag list {name}/api 1.3", [f"found nothing for {name}/api, 1.3"]),
        (f"repo list {name}/apo", ["found nothing", f"you may mean {name}/api"]),
        (f"find {name}/api:1.2", ["found nothing", f"you may mean {name}/api:v1.2"]),
        ("audit list --principal rooot", ["--principal rooot", "you may mean user:root"]),
        (f"tag history {name}/api v1.3", [f"you may mean {name}/api:v1.2"]),
    ]:
        done = attempt(node, "-o", "json", *line.split())
        assert (done.returncode, json.loads(done.stdout)) == (0, []), line
        assert all(words in done.stderr for words in said), (line, done.stderr)
    assert f"you may mean {name}/api" in attempt(node, "repo", "show", f"{name}/apii").stderr
    for line in (f"audit list --target {name}/api:v1.2", f"tag history {name}/api:v1.2"):
        for limit, is_cut in ((2, True), (3, False)):
            done = attempt(node, "-o", "json", *line.split(), "--limit", limit)
            assert (len(json.loads(done.stdout)), "is cut after 2" in done.stderr) == (limit, is_cut), line
    assert f"found nothing for '{name}/apo/*'" in attempt(node, "usage", f"{name}/apo/*").stderr
    assert "No tag matches 1.3" in page(registry, f"/ui/repositories/{name}/api?q=1.3")
    assert f"that match {name}/apo" in page(registry, f"/ui/vulnerabilities?repository={name}/apo")
    assert "sync add NAME --from old.test" in attempt(node, "import", "old.test").stderr


def test_the_ui_says_that_a_capital_m_means_minutes(node, root, name):
    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    fields = {"name": name, "direction": "from", "url": "http://127.0.0.1:9", "repositories": name, "every": "6M"}
    browser = caller(basic("root", root), node)
    added = expect(browser.request("POST", "/ui/sync", form, urlencode(fields).encode()), 303)
    notice = {"Cookie": added.header("set-cookie").partition(";")[0]}
    assert "6M is read as 6 minutes" in browser.request("GET", "/ui/sync", notice).body.decode()
    admin(node, "sync", "remove", name)


def test_a_search_and_its_suggestions_show_only_what_the_caller_may_pull(node, root, name):
    registry, layer = caller(basic("root", root), node), (OCI_LAYER, name.encode())
    for team in ("a", "b"):
        image = artifacts.push(registry, f"{name}{team}/app", f"tag-{name}", (OCI_CONFIG, {"team": team}), [layer])
    digest = registry.manifest(f"{name}b/app", image["digest"]).json()["layers"][0]["digest"]
    token, reader = member(node, name, "pull", f"{name}a/*")
    for text in (name, f"tag-{name}", digest, digest[7:19]):
        assert [one["repository"] for one in admin(node, "find", text)] == [f"{name}a/app", f"{name}b/app"]
        shown = [remote(node.url, token, "find", text).stdout, page(reader, f"/ui/?q={quote(text)}")]
        shown.append(json.dumps(Api(node, f"Bearer {token}").get(f"images?q={quote(text)}")))
        assert [(f"{name}a/app" in one, f"{name}b/app" in one) for one in shown] == [(True, False)] * 3, text
    for line in (f"find {name}b/apq", f"tag list {name}b/apq", f"find {image['digest']}", "scan find openssl"):
        done = remote(node.url, token, *line.split())
        assert f"{name}b/app" not in done.stdout + done.stderr, line
    assert "1 image has no scan result" in done.stderr


def test_tags_sort_as_versions_only_on_request(node, root, name):
    registry, tags = caller(basic("root", root), node), ["1.10.0", "1.9.0", "latest"]
    for tag in tags:
        artifacts.image(registry, name, tag)
    artifacts.image(registry, name, "2.0.0")
    assert [one["name"] for one in admin(node, "tag", "list", name, "--sort", "version")] == ["2.0.0", *tags]
    assert [one["name"] for one in admin(node, "tag", "list", name)] == sorted(["2.0.0", *tags])
    listed = Api(node, f"Bearer {root}").get(f"repositories/{name}/-/tags?sort=version&limit=2&after=2.0.0")
    assert ([one["name"] for one in listed["tags"]], listed["next"]) == (tags[:2], "1.9.0")


def test_an_index_shows_its_commit_first_and_folds_its_protection(node, root, name):
    registry = caller(basic("root", root), node)
    config = {"config": {"Labels": {"org.opencontainers.image.revision": "<c0ffee>"}}}
    platform = artifacts.push(registry, name, None, (OCI_CONFIG, config), [(OCI_LAYER, b"layer")])
    child = {**platform, "platform": {"os": "linux", "architecture": "arm64"}}
    body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [child]})
    registry.push_manifest(name, "multi", body, OCI_INDEX)
    top, _, rest = page(registry, f"/ui/repositories/{name}/-/images/multi").partition('id="explanation"')
    assert all(words in top for words in ("docker pull", "&#60;c0ffee&#62;", "(of linux/arm64)"))
    assert not rest.lstrip().startswith("open")
    assert f"{name}/-/images/multi" in page(registry, f"/ui/repositories/{name}/-/images/{platform['digest']}")
    admin(node, "manifest", "block", f"{name}:multi", "--reason", "broken")
    assert 'id="explanation" open' in page(registry, f"/ui/repositories/{name}/-/images/multi")


def test_only_owners_see_who_has_access(node, root, name):
    artifacts.image(caller(basic("root", root), node), f"{name}/api", "v1")
    token, owner = member(node, f"{name}-own", "owner", f"{name}/*")
    other, maintainer = member(node, f"{name}-dev", "maintain", f"{name}/api")
    admin(node, "group", "add", name, f"{name}-dev")
    admin(node, "grant", "add", f"group:{name}", "push", f"{name[:-1]}*")
    admin(node, "grant", "add", f"group:{name}", "push", f"{name}/web")
    listed = json.loads(remote(node.url, token, "-o", "json", "grant", "list", f"{name}/api").stdout)
    assert {(one["subject"], one["role"], one["through"]) for one in listed if name in one["subject"]} == {
        (f"user:{name}-own", "owner", ""),
        (f"user:{name}-dev", "maintain", ""),
        (f"user:{name}-dev", "push", f"group:{name}"),
        (f"group:{name}", "push", ""),
    }
    pages = [page(one, f"/ui/repositories/{name}/api") for one in (owner, maintainer)]
    assert [f"group:{name}" in one for one in pages] == [True, False]
    assert remote(node.url, other, "grant", "list", f"{name}/api").returncode == 1
    assert remote(node.url, token, "grant", "list", "elsewhere/api").returncode == 1


def test_a_refused_login_names_the_account_that_it_claimed(node, name):
    add_user(node, name)
    keys = json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "7Bcrk61eVjv0kyxw4SRQNMNUZ-8u_U1k6_gZaDRn4r8"}]})
    Path("keys.json").write_text(keys)
    trust = ("--oidc-issuer", "https://issuer.test", "--oidc-audience", "a", "--claim", "sub=a")
    admin(node, "robot", "add", f"{name}.pod", *trust, "--jwks-file", "keys.json")
    token = ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (b'{"alg":"EdDSA"}', b"{}", b"s"))
    expect(caller(basic(f"{name}.pod", token), node).request("GET", "/v2/"), 401)
    form = {"Content-Type": "application/x-www-form-urlencoded", "Origin": node.url}
    for user in (name, f"secret-{name}"):
        body = urlencode({"user": user, "password": "wrong"}).encode()
        expect(node.registry().request("POST", "/ui/login", form, body), 401)

    def refused(principal):
        return admin(node, "requests", "--principal", principal)["requests"]

    for principal in (name, f"robot:{name}.pod"):
        wait_for(lambda principal=principal: refused(principal), f"the request of {principal}", 10)
        assert [(one["principal"], one["status"]) for one in refused(principal)] == [("unknown", 401)]
    assert f"secret-{name}" not in json.dumps(refused("*"))


def test_a_throttled_request_names_its_account():
    with Cluster(1, "[auth]\nrequests_per_second = 1\n") as cluster:
        (node,) = cluster.nodes
        client = caller(add_user(node, "ann", "admin"), node)
        admin(node, "auth", "enable")
        for path in ("/v2/_catalog", "/api/v1/repositories"):
            assert any(client.request("GET", path).status == 429 for _ in range(50))

        def throttled():
            listed = admin(node, "requests")["requests"]
            return {(one["principal"], one["path"]) for one in listed if one["status"] == 429}

        wait_for(lambda: len(throttled()) == 2, "both requests are listed", 10)
        assert throttled() == {("user:ann", "/v2/_catalog"), ("user:ann", "/api/v1/repositories")}


def test_a_refusal_or_a_change_without_effect_says_what_to_do(node, root, name):
    image = artifacts.image(caller(basic("root", root), node), f"{name}/api", "v1")
    token, client = member(node, name, "owner", f"{name}/*")
    admin(node, "group", "add", name, name)
    for subject in (f"user:{name}", f"group:{name}"):
        admin(node, "grant", "add", subject, "push", f"{name}-web")
    removed = attempt(node, "grant", "remove", f"user:{name}", "push", f"{name}-web")
    assert f"because group:{name} has the role push on {name}-web" in removed.stderr
    assert "/ui/account" in remote(node.url, token, "user", "passwd", name).stderr
    Path("quota.toml").write_text(f"[[quota]]\nrepositories = '{name}/*'\nlimit = '1GiB'\n")
    assert "kind quota; `clusterctl get --mine`" in remote(node.url, token, "apply", "-f", "quota.toml").stderr
    assert "add --prune" in attempt(node, "diff", "-f", "quota.toml").stderr
    assert expect(client.request("GET", f"/ui/repositories/{name}"), 303).header("location") == f"/ui/?q={name}/*"
    hook = remote(node.url, token, "webhook", "add", f"{name}.ci", "http://127.0.0.1:9/path")
    assert ("`clusterctl webhook allow 127.0.0.1:9`" in hook.stderr, "/path" in hook.stderr) == (True, False)
    assert "HTTPS port has its own certificate" in attempt(node, "certs", "status").stderr
    without_login = run(binary("clusterctl"), "--endpoints", node.url, "whoami", check=False, **NO_SECRET)
    assert "with --server" in without_login.stderr
    assert "has no copy" not in attempt(node, "gc", "explain", image["digest"]).stdout


def test_a_developers_guess_leads_to_the_answer(node, root, name):
    registry = caller(basic("root", root), node)
    artifacts.image(registry, f"{name}/web", "a-old")
    artifacts.index(registry, f"{name}/web", "new")
    token, client = member(node, name, "push", f"{name}/*")
    admin(node, "group", "add", name, name)
    for line, said in [
        ("whoami", f"has the role push on {name}/*"),
        (f"explain {name}/web:new", "platform: linux/"),
        (f"signature verify {name}/web:new", "`manifest list`"),
        (f"tag copy {name}/web:new b", f"{name}/web:b"),
        ("token create ci", "run `clusterctl login`"),
        ("quota list", "LIMIT"),
        ("find abc1234", "source commits"),
        ("manifest list --blocked", "list-blocked"),
        (f"tag delete {name}/web:* --older-than 30d", "retention add"),
        (f"diff {name}/web:a-old {name}/web:new", "to compare images"),
        (f"tag copy {name}/web:* {name}/new", "not a pattern"),
        (f"explain {name}/web:new --as root", "can check its own access"),
        ("signature require x", "--require"),
        ("gc run --dry-run", "`clusterctl gc dry-run`"),
    ]:
        done = remote(node.url, token, *line.split())
        assert said in done.stdout + done.stderr, (line, done.stdout, done.stderr)
    person = Api(node, add_user(node, f"{name}-ann"))
    assert f"give user:{name}-ann" in json.dumps(person.call("POST", "tokens", {"owner": "ci", "lifetime_ms": 1}, 403))
    listed = admin(node, "tag", "list", f"{name}/web", "--sort", "time")
    assert [one["name"] for one in listed] == ["b", "new", "a-old"]
    guessed = expect(client.request("GET", f"/api/v1/repositories/{name}/web/tags"), 404)
    assert f"{name}/web/-/tags" in guessed.body.decode()
    assert "12 digits" in Api(node, f"Bearer {token}").get("images?q=abc1234")["notes"][0]
    assert f"grants of group:{name}" in attempt(node, "grant", "list", name).stderr
    assert "access log" in attempt(node, "audit", "list", "--action", "pull").stderr
    assert "not this registry" in attempt(node, "tag", "copy", f"{name}/web:new", f"{name}.test/web:1").stderr


def test_a_note_that_nobody_reads_does_not_end_the_command(node):
    reader, writer = os.pipe()
    os.close(reader)
    command = [binary("clusterctl"), "--endpoints", node.grpc, "-o", "json", "find", "no-such-image"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=writer, timeout=60, check=False)
    os.close(writer)
    assert (done.returncode, json.loads(done.stdout)) == (0, [])


def test_an_auditor_sees_access_and_tokens_in_the_ui_without_forms(node, root, name):
    artifacts.image(caller(basic("root", root), node), name, "secret-tag")
    token, auditor = member(node, name, "auditor", "*")
    repository = page(auditor, f"/ui/repositories/{name}")
    assert ("user:root" in repository, "secret-tag" in repository) == (True, False)
    for path in ("/ui/access/users", "/ui/access/tokens", "/ui/webhooks"):
        assert 'class="read-only"' in page(auditor, path)
        assert 'class="read-only"' not in page(caller(basic("root", root), node), path)
    assert all(f'href="{path}"' in repository for path in ("/ui/access/users", "/ui/webhooks"))
    listed = remote(node.url, token, "-o", "json", "token", "list").stdout
    assert [one["id"] for one in json.loads(listed)] == [one["id"] for one in admin(node, "token", "list")]
    assert root not in listed


def test_a_list_that_the_callers_rights_have_narrowed_says_so(node, root, name):
    token, owner = member(node, name, "owner", f"{name}/*")
    for command, path, note in (
        ("audit", "audit", "only the events of the repositories that you own"),
        ("repo", "repositories", "only the repositories that you may pull"),
    ):
        assert note in remote(node.url, token, command, "list").stderr
        assert note in owner.request("GET", f"/api/v1/{path}").json()["notes"][0]
        assert note not in remote(node.url, root, command, "list").stderr
    assert "only the events" in page(owner, "/ui/audit")


def test_the_audit_page_matches_a_whole_tag_and_finds_a_digest(node, root, name):
    registry = caller(basic("root", root), node)
    short, long = (registry.image(f"{name}/app", tag).digest[7:19] for tag in ("v3", "v30"))
    for target in (f"{name}/app:v3", f"sha256:{short}", short):
        shown = page(registry, f"/ui/audit?target={target}")
        assert ("manifest.push</" in shown, long in shown) == (True, False), target
