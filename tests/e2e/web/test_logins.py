"""The web UI with logins, in Chromium."""

import json
import re

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from harness import artifacts
from harness.browser import confirm, log_in, submit
from harness.cluster import Cluster
from harness.daemons import daemon, round_robin
from harness.logins import PASSWORD, add_user, basic, caller, ping
from harness.ports import free_ports
from harness.probes import admin, leader_of
from harness.rest import Api
from harness.shell import run

CANAILLE = """\
SECRET_KEY = "for this test"
SERVER_NAME = "localhost:{port}"
PREFERRED_URL_SCHEME = "http"
[CANAILLE]
DATABASE = "memory"
[CANAILLE_OIDC]
TRUSTED_DOMAINS = ["127.0.0.1"]
"""

# One process, because each start of Canaille takes seconds.
PROVIDER = """\
import sys
from canaille import create_app
from canaille.app import models
port, callback, password = sys.argv[1:]
app = create_app()
with app.app_context():
    save = app.backend.save
    users = [models.User(user_name=name, family_name=name, emails=[f"{name}@example.com"]) for name in ("sam", "root")]
    for user in users:
        save(user)
        app.backend.set_user_password(user, password)
    save(models.Group(display_name="Developers", members=users))
    client = models.Client(
        client_id="argosy", client_secret="s3cret", client_name="Argosy", client_uri=callback,
        redirect_uris=[callback], grant_types=["authorization_code"], response_types=["code"],
        scope=["openid", "profile", "email", "groups"], token_endpoint_auth_method="client_secret_basic",
    )
    save(client)
    client.audience = [client]
    save(client)
app.run("127.0.0.1", int(port))
"""


def test_a_session_holds_on_every_node_until_logout(page, secured):
    first, second, third = secured.nodes
    page.goto(f"{first.url}/ui/repositories/team/app")
    log_in(page, "guest", "wrong")
    expect(page.get_by_role("alert")).to_contain_text("wrong")
    log_in(page, "guest")
    expect(page.get_by_role("heading", name="team/app")).to_be_visible()
    assert page.get_by_role("button", name="Delete").count() == 0
    page.goto(f"{second.url}/ui/")
    expect(page.locator("tbody a")).to_have_text(["team/app"])
    for path in ("repositories/private/app", "repositories/private/none", "cluster", "audit", "access/tokens"):
        assert page.goto(f"{third.url}/ui/{path}").status == 403, path

    (cookie,) = [cookie for cookie in page.context.cookies() if cookie["name"] == "argosy_session"]
    assert cookie["httpOnly"]
    assert ping(f"Bearer {cookie['value']}", first) == 401
    copy = {"Cookie": f"argosy_session={cookie['value']}"}
    assert first.registry().request("GET", "/ui/", copy).status == 200
    assert first.registry().request("GET", "/api/v1/repositories", copy).status == 401
    assert first.registry().request("POST", "/ui/logout", copy).status == 403
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("status")).to_have_text("You are logged out.")
    assert [node.registry().request("GET", "/ui/", copy).status for node in secured.nodes] == [303] * 3

    page.goto(f"{first.url}/ui/login?next=//elsewhere.test/ui/")
    log_in(page, "guest")
    expect(page).to_have_url(f"{first.url}/ui/")


def test_a_user_manages_their_tokens_and_password(page, secured):
    node = secured.nodes[1]
    add_user(node, "own", "pull", "team/*")
    page.goto(f"{node.url}/ui/account")
    log_in(page, "own")
    submit(page, "Create token", Description="laptop")
    token = basic("own", page.locator("#secret code").inner_text())
    assert caller(token, node).manifest("team/app", "v1").status == 200
    page.get_by_role("link", name="Done").click()
    page.get_by_role("button", name="Revoke").click()
    submit(page, "Confirm")
    expect(page.get_by_role("heading", name="No tokens")).to_be_visible()
    assert ping(token, secured.nodes[2]) == 401
    submit(page, "Change password", Current_password="wrong", New_password="a new one")
    expect(page.get_by_role("status")).to_contain_text("current password is wrong")
    submit(page, "Change password", Current_password=PASSWORD, New_password="a new one")
    log_in(page, "own", "a new one")
    expect(page.get_by_role("link", name="team/app")).to_be_visible()


def test_an_administrator_runs_the_registry(page, secured):
    node = next(node for node in secured.nodes if node is not leader_of(secured.nodes))
    root = caller(basic("root"), node)
    index = artifacts.index(root, "undo/app", "v1")
    page.goto(f"{node.url}/ui/access/users")
    log_in(page, "root")
    submit(page, "Add user", Name="eve", Password=PASSWORD)
    page.get_by_role("link", name="Groups").click()
    submit(page, "Add member", Group="qa", Member="eve")
    page.get_by_role("link", name="Grants").click()
    submit(page, "Add grant", Subject="nobody", Repositories="undo/*")
    expect(page.get_by_role("status")).to_contain_text("invalid subject")
    submit(page, "Add grant", Subject="group:qa", Repositories="undo/*")
    expect(page.get_by_role("status")).to_contain_text("now has pull")
    assert caller(basic("eve"), node).manifest("undo/app", "v1").status == 200
    page.get_by_role("link", name="Robots").click()
    submit(page, "Add robot", Name="builder")
    page.get_by_role("row", name="builder").get_by_role("button", name="token").click()
    assert ping(basic("builder", page.locator("#secret code").inner_text()), node) == 200

    admin(node, "repo", "delete", "undo/app")
    page.get_by_role("link", name="Garbage collection").click()
    page.get_by_role("link", name="Dry run").click()
    page.get_by_role("link", name=index["digest"][7:19]).click()
    expect(page.locator("#explanation")).to_contain_text("undo/app")
    page.get_by_role("button", name="Run now").click()
    expect(page.get_by_role("status")).to_contain_text("Finished a round")
    page.goto(f"{node.url}/ui/repositories/undo/app/-/deleted")
    confirm(page.get_by_role("row", name="v1"), "Restore")
    expect(page.get_by_role("link", name="linux/arm64")).to_be_visible()
    for child in root.manifest("undo/app", "v1").json()["manifests"]:
        assert root.manifest("undo/app", child["digest"]).status == 200

    page.get_by_role("link", name="Audit log").click()
    submit(page, "Filter", Action="gc.run")
    expect(page.locator("tbody tr")).to_have_text([re.compile(r"user:root\s+gc.run")])
    page.set_viewport_size({"width": 360, "height": 700})
    expect(page.locator("tbody time:visible")).to_have_count(1)


def test_an_administrator_sets_rules_and_rolls_a_release_back(page, secured):
    node = secured.nodes[0]
    root = caller(basic("root"), node)
    old = artifacts.image(root, "ruled/app", "old")["digest"]
    artifacts.image(root, "ruled/app", "live", text="HIGH=1")
    Api(node, basic("root")).call(
        "POST", "releases", {"name": "r1", "tag": [{"source": "ruled/app:old", "target": "ruled/app:live"}]}
    )
    page.goto(f"{node.url}/ui/releases")
    log_in(page, "root")
    confirm(page.get_by_role("row", name="ruled/app"), "Roll back")
    expect(page.get_by_role("status")).to_contain_text("Rolled back r1")
    assert root.manifest("ruled/app", "live", "HEAD").header("Docker-Content-Digest") != old
    # A tag that was rolled back makes no other tag older.
    artifacts.image(root, "ruled/app", "new")

    page.get_by_role("link", name="Policies").click()
    page.get_by_role("link", name="Retention").click()
    submit(page, "Save rule", Repositories="ruled/*", Pushed_within="soon")
    expect(page.get_by_role("status")).to_contain_text("expected a duration")
    expect(page.get_by_label("Pushed within")).to_have_value("soon")
    submit(page, "Save rule", Pushed_within="", Keep_the_last="1")
    expect(page.get_by_role("heading", name="lets retention delete 2 tags")).to_be_visible()
    submit(page, "Confirm")
    expect(page.get_by_role("status")).to_contain_text("Saved")
    submit(page, "Save rule", Repositories="ruled/*", Keep_the_last="9")
    expect(page.get_by_role("row", name="keep_last: 1 9")).to_contain_text("update")
    page.get_by_role("link", name="Cancel").click()
    page.get_by_role("link", name="Dry run").click()
    expect(page.get_by_role("row", name="ruled/app:old")).to_contain_text("delete")
    page.get_by_role("link", name="Scans").click()
    submit(page, "Save rule", Repositories="ruled/*", Block_from_severity="high")
    submit(page, "Confirm")
    page.goto(f"{node.url}/ui/repositories/ruled/app/-/images/live")
    expect(page.get_by_text("Pulls are refused")).to_contain_text(re.compile("has not been scanned|high"))


PAGES = ["", "cluster", "gc?dry_run=true", "audit", "webhooks", "snapshots", "account", "access/grants"]
PAGES += ["releases", "vulnerabilities?q=CVE-1", "policies/retention?dry_run=true", "policies/signature"]
PAGES += ["teams", "teams?pattern=team/*", "releases/apply", "releases/rewind", "vulnerabilities"]
PAGES += ["sites", "upstreams", "sync", "backups", "access/robots", "repositories/team/app/-/untagged"]
PAGES += ["usage", "access/users", "diff?from=team/app:v1&to=private/app:v1", "vulnerabilities?by=team"]
PAGES += [f"repositories/team/app{tail}" for tail in ("", "/-/images/v1", "/-/tags/v1", "/-/deleted")]


def test_every_page_fits_a_phone(page, secured):
    admin(secured.nodes[0], "retention", "add", "phone/*", "--keep-last", "10")
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(f"{secured.nodes[0].url}/ui/")
    log_in(page, "root")
    for path in PAGES:
        assert page.goto(f"{secured.nodes[0].url}/ui/{path}").status == 200, path
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, path
    expect(page.get_by_role("link", name="Audit log")).to_be_hidden()
    page.get_by_role("button", name="Menu").click()
    expect(page.get_by_role("link", name="Audit log")).to_be_visible()
    admin(secured.nodes[0], "retention", "remove", "phone/*")


@pytest.mark.full
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_axe_finds_no_accessibility_violation(browser, secured, scheme):
    with browser.new_context(color_scheme=scheme, bypass_csp=True) as context:
        page = context.new_page()
        page.goto(f"{secured.nodes[0].url}/ui/")
        for path in [None, *PAGES]:
            if path is not None:
                page.goto(f"{secured.nodes[0].url}/ui/{path}")
            result = Axe().run(page)
            assert result.violations_count == 0, f"{path}: {result.generate_report()}"
            if path is None:
                log_in(page, "root")


@pytest.mark.full
def test_single_sign_on_through_a_balancer_and_the_map_without_a_quorum(page, tmp_path):
    provider, balancer = free_ports(2)
    url = f"http://127.0.0.1:{balancer}"
    (tmp_path / "canaille.toml").write_text(CANAILLE.format(port=provider))
    (tmp_path / "secret").write_text("s3cret\r\n")
    (tmp_path / "admin").write_text(f"\ufeff{PASSWORD}\n")
    settings = (
        f'[auth]\nadmin_password_file = "{tmp_path}/admin"\n[oidc]\nissuer = "http://localhost:{provider}"\n'
        f'client_id = "argosy"\nclient_secret_file = "{tmp_path}/secret"\nscopes = ["groups"]\nuser_claim = "sub"\n'
    )
    command = ["python3", "-c", PROVIDER, provider, f"{url}/ui/login/callback", PASSWORD]
    variables = {"CANAILLE_CONFIG": f"{tmp_path}/canaille.toml", "AUTHLIB_INSECURE_TRANSPORT": "1"}

    def sign_on(user):
        page.context.clear_cookies()
        page.goto(f"{url}/ui/account")
        page.get_by_role("link", name="single sign-on").click()
        for field, value in [("login", user), ("password", PASSWORD)]:
            page.locator(f"input[name={field}]").fill(value)
            page.keyboard.press("Enter")

    with (
        Cluster(settings=settings) as cluster,
        daemon(tmp_path / "canaille.log", ("127.0.0.1", provider), *command, **variables),
        round_robin(tmp_path, ("127.0.0.1", balancer), [node.host for node in cluster.nodes]),
    ):
        first, second, third = cluster.nodes
        admin(first, "grant", "add", "group:developers", "push", "team/*")
        add_user(first, "root", "admin")
        sign_on("root")
        expect(page.get_by_role("alert")).to_contain_text("is a local user")
        sign_on("sam")
        expect(page.get_by_text("logged in as user:sam")).to_be_visible()
        assert "never" not in page.get_by_label("Expires").inner_text()
        page.get_by_role("button", name="Create token").click()
        token = page.locator("#secret code").inner_text()
        caller(basic("sam", token), second).image("team/app", "v1")
        inspected = run(
            "skopeo", "list-tags", "--tls-verify=false", f"--creds=sam:{token}", f"docker://{third.host}/team/app"
        )
        assert json.loads(inspected)["Tags"] == ["v1"]
        described = Api(third, f"Bearer {token}").get("whoami")
        assert described == {"principal": "user:sam", "is_admin": False, "is_auditor": False}
        admin(first, "user", "remove", "sam")
        assert ping(basic("sam", token), third) == 401
        assert page.goto(f"{url}/ui/login/callback?state=x&code=y").status == 401

        first.kill()
        second.kill()
        page.context.clear_cookies()
        page.goto(f"{third.url}/ui/cluster")
        log_in(page, "admin")
        expect(page.get_by_text("No quorum.")).to_be_visible()


@pytest.mark.parametrize("path", ["policies/immutable", "policies/retention", "policies/quota", "policies/scan"])
def test_the_examples_in_a_form_mean_what_they_say(page, secured, path):
    node, kind = secured.nodes[0], path.partition("/")[2]
    page.goto(f"{node.url}/ui/{path}")
    log_in(page, "root")
    expect(page.get_by_role("button", name="Save rule")).to_be_visible()
    for field in page.locator("main input[placeholder]").all():
        field.fill(field.get_attribute("placeholder").replace("team/", "hinted/"))
    confirm(page.get_by_role("main"), "Save rule")
    expect(page.get_by_role("status")).to_contain_text("Saved the rule")
    if kind in ("immutable", "retention"):
        submit(
            page,
            "Save rule",
            Repositories="hinted/*",
            Tags="all",
            **{"Keep_the_last": "1"} if kind == "retention" else {},
        )
        expect(page.get_by_text("covers only the tag named all")).to_be_visible()
    for rule in admin(node, kind, "list"):
        if rule["repositories"] == "hinted/*":
            admin(node, kind, "remove", "hinted/*", *filter(None, [rule.get("tags")]))
