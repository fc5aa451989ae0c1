"""Owners, in Chromium and by REST."""

import json
import re
import secrets

import pytest
from playwright.sync_api import expect

from harness import artifacts, pki
from harness.browser import confirm, log_in, submit
from harness.cluster import Cluster, wait_for
from harness.governance import digest_of, now, refused
from harness.logins import add_user, basic, bearer, caller, ping
from harness.probes import admin
from harness.receiver import receiver
from harness.rest import Api
from harness.signatures import cosign, public_key


class Team:
    """A namespace with one image, and an owner of the same name."""

    def __init__(self, node):
        self.name = f"t{secrets.token_hex(3)}"
        self.all, self.app = f"{self.name}/*", f"{self.name}/app"
        login = add_user(node, self.name, "owner", self.all)
        self.api, self.registry = Api(node, login), caller(login, node)
        self.image = artifacts.image(self.registry, self.app, "live")

    def release(self, name, status=200):
        tags = [{"source": f"{self.app}:live", "target": f"{self.app}:{name}"}]
        return self.api.call("POST", "releases", {"name": name, "tag": tags}, status)

    def states(self):
        return {tag["name"]: tag["state"] for tag in self.api.get(f"repositories/{self.app}/-/tags")["tags"]}


@pytest.fixture
def node(secured):
    return secured.nodes[1]


@pytest.fixture
def shop(node):
    return Team(node)


@pytest.mark.full
def test_an_owner_runs_their_team_in_a_browser(page, node, shop, tmp_path):
    key, member = pki.issue(tmp_path, "key"), add_user(node, f"{shop.name}-dev")
    cosign(shop.registry, shop.app, shop.image, key)
    admin(node, "quota", "set", shop.all, "1GiB")
    page.goto(f"{node.url}/ui/teams")
    log_in(page, shop.name)
    page.get_by_role("link", name=shop.all).click()
    expect(page.get_by_text("KiB of 1.0 GiB")).to_be_visible()
    submit(page, "Add member", Member=f"{shop.name}-dev", Only_on="private/*")
    expect(page.get_by_role("status")).to_contain_text("matches repositories outside")
    submit(page, "Add member", Only_on="")
    expect(page.get_by_role("status")).to_contain_text("Added")
    assert caller(member, node).manifest(shop.app, "live").status == 200
    page.locator("[name=robot_role]").select_option("maintain")
    submit(page, "Add robot", Robot="ci")
    robot = caller(basic("ci", page.locator("#secret code").inner_text()), node)

    before = now()
    artifacts.image(robot, shop.app, "live")
    assert robot.request("DELETE", f"/v2/{shop.app}/manifests/{shop.image['digest']}").status == 202
    page.get_by_role("link", name="Done").click()
    page.get_by_role("link", name="Signatures").click()
    page.get_by_label("Refuse unsigned").select_option("true")
    submit(page, "Preview", Keys_or_certificates=public_key(key).read_text())
    expect(page.get_by_role("heading", name="refuses pulls of 1 tag")).to_be_visible()
    assert robot.manifest(shop.app, "live").status == 200
    submit(page, "Save rule")
    page.get_by_role("link", name="Edit").click()
    submit(page, "Save rule", Exempt=f"robot:{shop.name}.ci")
    submit(page, "Confirm")
    expect(page.get_by_role("row", name=shop.all)).to_contain_text(re.compile(r"yes\s*robot:"))
    page.goto(f"{node.url}/ui/repositories/{shop.app}")
    expect(page.locator(".tags tbody tr")).to_have_text([re.compile(r"Refused\s+the image is not signed")])

    page.get_by_role("link", name=shop.all).click()
    page.get_by_role("link", name="Rewind").click()
    page.get_by_label("Back to").fill(before)
    submit(page, "Preview")
    submit(page, "Rewind")
    expect(page.get_by_role("status")).to_contain_text("Rewound 1 tag and restored 1 manifest.")
    assert digest_of(caller(member, node), shop.app, "live") == shop.image["digest"]
    page.goto(f"{node.url}/ui/repositories/{shop.app}")
    expect(page.locator(".tags tbody tr")).to_have_text([re.compile(r"Signature\s+Signed\s")])
    page.get_by_text("Edit the description").click()
    submit(page, "Save", Description="<b>The till</b>")
    expect(page.get_by_text("<b>The till</b>")).to_be_visible()
    page.get_by_role("link", name="Untagged images 1").click()
    confirm(page.get_by_role("table"), "Delete")
    expect(page.get_by_role("heading", name="None")).to_be_visible()


def test_an_owner_sees_and_changes_nothing_of_another_team(node, shop):
    bank = Team(node)
    robot, hook = f"{bank.name}.ci", f"{bank.name}.hook"
    admin(node, "webhook", "allow", "127.0.0.1:9")
    admin(node, "quota", "set", bank.all, "1GB")
    bank.api.call("POST", "resources", {"robot": [{"name": robot}], "immutable": [{"repositories": bank.all}]})
    token = bank.api.call("POST", "tokens", {"owner": f"robot:{robot}", "lifetime_ms": 0})["id"]
    bank.release("theirs")
    bank.api.call("POST", "webhooks", {"name": hook, "url": "http://127.0.0.1:9"})
    layer = bank.registry.manifest(bank.app, "live").json()["layers"][0]["digest"]
    mount = f"/v2/{shop.app}/blobs/uploads/?mount={layer}&from={bank.app}"
    assert caller(basic("root"), node).request("POST", mount).status == 201

    lists = ["grants", "robots", "tokens", "webhooks", "releases", "audit", "events?limit=1000", "repositories"]
    lists += [f"resources/{kind}" for kind in ("grant", "robot", "webhook", "immutable", "quota")]
    pages = ["", "teams", "audit", "webhooks", "releases", "policies/immutable", "policies/quota"]
    for path in [*(f"/api/v1/{one}" for one in lists), *(f"/ui/{one}" for one in pages)]:
        theirs, ours = (team.registry.request("GET", path) for team in (bank, shop))
        assert (ours.status, bank.name.encode() in ours.body, bank.name.encode() in theirs.body) == (
            200,
            False,
            True,
        ), path
    closed = [f"teams?pattern={bank.all}", "teams?pattern=*", "access/users", "sync", "backups", "upstreams"]
    for path in [*closed, f"repositories/{bank.app}/-/files/{layer}/a", f"repositories/{bank.app}/-/untagged"]:
        assert shop.registry.request("GET", f"/ui/{path}").status == 403, path
    for method, path, body, status in [
        ("POST", "grants", {"subject": "user:dev", "role": "pull", "repositories": f"{shop.name}*"}, 403),
        ("DELETE", f"grants?subject=user:{bank.name}&role=owner&repositories={bank.all}", None, 403),
        ("POST", "robots", {"name": f"{bank.name}.new"}, 400),
        ("DELETE", f"robots/{robot}", None, 404),
        ("DELETE", "users/guest", None, 403),
        ("POST", "tokens", {"owner": f"robot:{robot}", "lifetime_ms": 0}, 403),
        ("POST", "tokens", {"owner": "root", "lifetime_ms": 0}, 403),
        ("DELETE", f"tokens/{token}", None, 404),
        ("DELETE", f"webhooks/{hook}", None, 404),
        ("POST", "webhooks", {"name": f"{shop.name}.a", "url": "http://127.0.0.1:9", "repositories": ["*"]}, 403),
        ("DELETE", f"resources/immutable?name={bank.all}%20*", None, 404),
        ("POST", f"retention/run?repositories={bank.all}", None, 403),
        ("POST", "releases/theirs/rollback", None, 404),
        ("POST", "releases/rewind", {"repositories": "*", "to": "1s"}, 403),
        ("PUT", f"repositories/{bank.app}/-/description", {"description": "a"}, 403),
    ]:
        shop.api.call(method, path, body, status)
    bank.api.call("DELETE", f"webhooks/{hook}")
    bank.api.call("DELETE", f"robots/{robot}")
    actions = {event["action"] for event in bank.api.get("audit")["events"]}
    assert actions >= {"robot.delete", "token.delete", "webhook.delete", "release.put", "quota.put", "grant.put"}

    Api(node, add_user(node, f"{shop.name}-admin", "admin", shop.all)).get("grants", 403)
    Api(node, bearer(basic(shop.name), node, f"repository:{shop.app}:*")).get("grants", 403)


def test_each_team_has_its_own_release_names(node, shop):
    bank = Team(node)
    assert [team.release("q1")["release"]["team"] for team in (shop, bank)] == [shop.all, bank.all]
    shop.release("q1", 409)
    assert "several teams" in refused(node, "release", "rollback", "q1")
    shop.api.call("POST", "releases/q1/rollback")
    assert ["q1" in team.states() for team in (shop, bank)] == [False, True]
    admin(node, "release", "rollback", "q1", "--team", bank.all)
    assert "q1" not in bank.states()


def test_a_webhook_of_a_team_gets_its_events_at_an_allowed_host(node, shop):
    with receiver() as endpoint:
        wanted, host = {"name": f"{shop.name}.cd", "url": endpoint.url}, endpoint.url.removeprefix("http://")
        shop.api.call("POST", "webhooks", wanted, 403)
        admin(node, "webhook", "allow", host)
        shop.api.call("POST", "webhooks", wanted)
        admin(node, "webhook", "add", wanted["name"], endpoint.url, "--replace")
        artifacts.image(caller(basic("root"), node), "private/hooked", "v1")
        artifacts.image(shop.registry, shop.app, "v2")
        wait_for(lambda: endpoint.posts, "an event", 30)
        admin(node, "webhook", "disallow", host)
        artifacts.image(shop.registry, shop.app, "v3")
        wait_for(lambda: "no longer allowed" in shop.api.get("webhooks")["webhooks"][0]["last_error"], "a stop", 30)
        assert [json.loads(post.body)["events"][0]["target"]["tag"] for post in endpoint.posts] == ["v2"]
        shop.api.call("DELETE", f"webhooks/{wanted['name']}")


def test_a_replaced_webhook_stays_with_its_narrower_team(node, shop):
    admin(node, "webhook", "allow", "127.0.0.1:9")
    team, hook = f"{shop.name}/eu/*", {"name": f"{shop.name}.eu.cd", "url": "http://127.0.0.1:9"}
    europe = Api(node, add_user(node, f"{shop.name}-eu", "owner", team))
    europe.call("POST", "webhooks", hook)
    shop.api.call("POST", "webhooks", {**hook, "replace": True})
    assert [one["repositories"] for one in europe.get("webhooks")["webhooks"]] == [[team]]
    europe.call("DELETE", f"webhooks/{hook['name']}")


def test_an_owner_saves_no_retention_rule_while_deletes_are_off():
    with Cluster(1, settings="[registry]\ndeletes_enabled = false\n") as cluster:
        node, rule = cluster.nodes[0], {"retention": [{"repositories": "shop/*", "keep_last": 0}]}
        root, ann = add_user(node, "root", "admin", "*"), add_user(node, "ann", "owner", "shop/*")
        admin(node, "auth", "enable")
        Api(node, ann).call("POST", "resources", rule, 409)
        Api(node, root).call("POST", "resources", rule)


def test_findings_and_pulls_show_where_they_matter(page, secured, node, shop):
    artifacts.image(shop.registry, shop.app, "bad", text="CRITICAL=1 LOW=44")
    artifacts.image(shop.registry, shop.app, "fair", text="MEDIUM=50")
    shop.api.call("POST", "resources", {"scan": [{"repositories": shop.all, "block": "high"}]})
    wait_for(lambda: all(state["findings"] for state in shop.states().values()), "the scans", 60)
    assert [tag for tag, state in shop.states().items() if state["refusal"]] == ["bad"]
    for one in secured.nodes * 2:
        for method in ("HEAD", "GET"):
            assert caller(basic(shop.name), one).request(method, f"/v2/{shop.app}/manifests/fair").status == 200
    wait_for(lambda: shop.states()["fair"]["pulls"] == 6, "the pulls of all nodes", 30)

    page.goto(f"{node.url}/ui/vulnerabilities")
    log_in(page, shop.name)
    expect(page.locator("tbody .badge").first).to_have_text("critical")
    page.get_by_role("link", name="By image").click()
    expect(page.locator("tbody .badge")).to_have_text(["1 critical", "44 low", "50 medium"])
    page.get_by_role("link", name=shop.app).first.click()
    page.get_by_label("With a fix").check()
    submit(page, "Filter")
    expect(page.get_by_text("1 to 20 of 22")).to_be_visible()
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_text("21 to 22 of 22")).to_be_visible()
    with page.expect_download() as download:
        page.get_by_role("row", name="SBOM").get_by_role("link", name="Download").click()
    assert json.loads(download.value.path().read_text()) == {"bomFormat": "CycloneDX"}
    page.goto(f"{node.url}/ui/audit")
    assert page.get_by_role("cell", name="scanner").count() == 0
    page.get_by_label("Include scanner events").check()
    submit(page, "Filter")
    expect(page.get_by_role("cell", name="scanner").first).to_be_visible()


def test_limited_tokens_and_disabled_accounts(secured, node, shop):
    created = admin(node, "token", "create", "root", "--role", "pull", "--repos", shop.all)
    token = basic("root", created["token"])
    assert Api(node, basic("root")).get("whoami")["is_admin"]
    for login in (token, bearer(token, node, f"repository:{shop.app}:*", "repository:private/app:pull")):
        registry = caller(login, node)
        assert registry.manifest(shop.app, "live").status == 200
        assert registry.manifest("private/app", "v1").status == 403
        assert registry.request("POST", f"/v2/{shop.app}/blobs/uploads/").status == 403
    assert caller(token, node).request("GET", "/v2/_catalog").json()["repositories"] == [shop.app]
    Api(node, token).call("POST", "tokens", {"lifetime_ms": 0}, 403)
    shop.api.call("POST", "tokens", {"lifetime_ms": 0, "repositories": []}, 400)
    assert b"this token" in caller(token, node).manifest("private/app", "v1").body

    Api(node, basic("root", admin(node, "token", "create", "root", "--repos", shop.all)["token"])).get("grants", 403)
    logins = [basic(shop.name), bearer(basic(shop.name), node)]
    logins.append(basic(shop.name, shop.api.call("POST", "tokens", {"lifetime_ms": 0})["token"]))
    for verb, status in [("disable", 401), ("enable", 200)]:
        admin(node, "user", verb, shop.name)
        assert {ping(login, one) for login in logins for one in secured.nodes} == {status}
    shop.api.call("POST", "robots", {"name": f"{shop.name}.ci"})
    admin(node, "robot", "disable", f"{shop.name}.ci")
    assert [one["is_disabled"] for one in shop.api.get("robots")["items"]] == [True]
    assert "does not exist" in refused(node, "user", "disable", "misspelt")
    root = Api(node, basic("root"))
    root.call("POST", "resources", {"disabled": [{"account": "root"}]}, 409)
    admin(node, "auth", "password-policy", "--min-length", "6")
    shop.api.call("PUT", f"users/{shop.name}/password", {"password": "äääää"}, 400)
    root.call("DELETE", "resources/password-policy?name=cluster")

    def last_use():
        return next(one for one in admin(secured.nodes[0], "token", "ls") if one["id"] == created["id"])[
            "last_used_unix_ms"
        ]

    wait_for(last_use, "the use of the token", 30)


def test_an_administrator_applies_a_release_and_adds_remotes(page, node, shop):
    page.goto(f"{node.url}/ui/releases/apply")
    log_in(page, "root")
    file = f'name = "ui"\n[[tag]]\nsource = "{shop.app}:live"\ntarget = "{shop.app}:next"\n'
    submit(page, "Preview", Release_file=file)
    expect(page.get_by_role("cell", name=f"{shop.app}:next")).to_be_visible()
    assert "next" not in shop.states()
    submit(page, "Apply release")
    expect(page.get_by_role("status")).to_have_text("Released ui.")
    assert "next" in shop.states()
    for path, command, button, more in [
        ("upstreams", "upstream", "Add upstream", {}),
        ("sync", "sync", "Add rule", {"Repositories": "a"}),
    ]:
        page.goto(f"{node.url}/ui/{path}")
        submit(page, button, Name="far", URL="ftp://127.0.0.1", User_name="me", Password="hunter2", **more)
        expect(page.get_by_role("status")).to_have_class("notice bad")
        assert "hunter2" not in page.content()
        submit(page, button, URL="http://127.0.0.1:9", Password="hunter2")
        expect(page.get_by_role("status")).to_contain_text("Added far")
        assert [one["name"] for one in admin(node, command, "list")] == ["far"]
        confirm(page.get_by_role("table"), "Remove")
        expect(page.get_by_role("status")).to_contain_text("Removed far")


def test_an_owner_deletes_several_tags_and_changes_a_role(page, node, shop):
    for tag in ("a", "b"):
        artifacts.image(shop.registry, shop.app, tag)
    member = add_user(node, f"{shop.name}-dev", "push", shop.all)
    page.goto(f"{node.url}/ui/repositories/{shop.app}")
    log_in(page, shop.name)
    for tag in ("a", "b"):
        page.get_by_label(f"Choose {tag}", exact=True).check()
    submit(page, "Delete chosen tags")
    artifacts.image(shop.registry, shop.app, "a")
    submit(page, "Confirm")
    expect(page.get_by_role("status")).to_contain_text("no longer the plan")
    assert set(shop.states()) == {"a", "b", "live"}
    submit(page, "Confirm")
    expect(page.get_by_role("status")).to_contain_text("Deleted 2 tags")
    assert set(shop.states()) == {"live"}
    artifacts.image(shop.registry, shop.app, "0123456789" * 6)
    page.reload()
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")

    page.get_by_role("link", name=shop.all).click()
    page.get_by_label(f"Role of user:{shop.name}-dev").select_option("maintain")
    page.get_by_role("row", name=f"user:{shop.name}-dev").get_by_role("button", name="Change").click()
    expect(page.get_by_role("heading", name="This changes 2 resources")).to_be_visible()
    expect(page.locator(".notice")).to_have_count(0)
    page.get_by_role("link", name="Cancel").click()
    page.get_by_label(f"Role of user:{shop.name}-dev").select_option("pull")
    confirm(page.get_by_role("row", name=f"user:{shop.name}-dev"), "Change")
    expect(page.get_by_role("status")).to_contain_text("now has pull")
    assert caller(member, node).request("POST", f"/v2/{shop.app}/blobs/uploads/").status == 403
    assert caller(member, node).manifest(shop.app, "live").status == 200
