"""History, READMEs, commits, comparisons and grouped findings, through every door of a cluster of three."""

import csv
import gzip
import io
import json
import secrets
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect as shows

from harness import artifacts
from harness.browser import log_in, submit
from harness.cluster import wait_for
from harness.images import tar_of
from harness.logins import add_robot, add_user, basic, caller
from harness.probes import admin, attempt
from harness.receiver import receiver
from harness.registry import OCI_CONFIG, OCI_EMPTY, OCI_INDEX, OCI_LAYER, descriptor, encode, expect
from harness.rest import Api

REVISION = "org.opencontainers.image.revision"
README = "# Shop\n\nSee [the docs](https://example.com).<script>alert(1)</script> ![logo](https://example.com/x.png)\n"


@pytest.fixture
def node(secured):
    return secured.nodes[1]


@pytest.fixture
def root(node):
    return caller(basic("root"), node)


@pytest.fixture
def team():
    return f"t{secrets.token_hex(3)}"


def built(registry, name, tag, labels, layers=(b"base",), architecture="amd64", mode="safe"):
    platform = {"os": "linux", "architecture": architecture}
    config = (OCI_CONFIG, {**platform, "config": {"Labels": labels, "Env": [f"MODE={mode}"], "Cmd": ["run"]}})
    return artifacts.push(registry, name, tag, config, [(OCI_LAYER, one) for one in layers]) | {"platform": platform}


def test_pulls_through_every_node_count_and_only_owners_see_who_pulled(secured, node, root, team):
    name, owner = f"{team}/app", add_user(node, team, "owner", f"{team}/*")
    robot = add_robot(node, f"{team}-ci", "pull", f"{team}/*")
    admin(node, "grant", "add", "anonymous", "pull", name)
    platform = json.loads(root.manifest(name, artifacts.index(root, name, "v1")["digest"]).body)["manifests"][0]
    for member in secured.nodes:
        for reference in ("v1", platform["digest"]):
            expect(caller(robot, member).manifest(name, reference), 200)

    def totals():
        activity = Api(node).get(f"repositories/{name}/-/activity")
        return [sum(day["value"] for day in activity[kind]) for kind in ("pulls", "pushes")]

    def pullers(login):
        explained = Api(node, login).get(f"repositories/{name}/-/images/v1/explanation")
        return {one["account"] for one in explained["pullers"]}

    wait_for(lambda: totals() == [4, 1], "the counts", 30)
    assert len(admin(node, "repo", "activity", name, "--days", "400")["pulls"]) == 400
    assert pullers(owner) == {"user:root", f"robot:{team}-ci"}
    assert pullers(robot) == pullers(None) == set()
    for path in (f"/ui/repositories/{name}", f"/ui/repositories/{name}/-/images/v1", f"/ui/?q={name}:v1"):
        assert b"user:root" in expect(root.request("GET", path), 200).body, path
        assert b"user:root" not in expect(caller(None, node).request("GET", path), 200).body, path
    busiest = admin(node, "requests", "--by", "account", "--principal", f"robot:{team}-ci")["accounts"]
    assert [one["requests"] for one in busiest] == [6]
    admin(node, "robot", "remove", f"{team}-ci")
    assert pullers(owner) == {"user:root"}
    admin(node, "grant", "remove", "anonymous", "pull", name)

    def last_login():
        return next(user for user in admin(node, "user", "list") if user["name"] == team)["last_login_unix_ms"]

    wait_for(last_login, "the owner's login", 30)


def test_a_commit_finds_its_images_before_and_after_they_are_indexed(secured, node, root, team):
    name, commit = f"{team}/app", secrets.token_hex(20)
    children = [built(root, name, None, {REVISION: commit}, architecture=one) for one in ("amd64", "arm64")]
    root.push_manifest(name, "both", encode({"schemaVersion": 2, "manifests": children}), OCI_INDEX)
    built(root, name, "short", {REVISION: commit[:7].upper()})
    built(root, name, "other", {REVISION: commit[:7] + "x" * 33})
    # A search reads at most 100 manifests itself, so it finds the later ones only in the index.
    annotated = [root.image(name, f"n{n}", 0, annotations={REVISION: commit}) for n in range(101)]

    def found(text, login):
        reply = Api(secured.nodes[2], basic(login)).get(f"images?q={text}&limit=1000")
        return {one["tag"] for one in reply["images"] if one["matched"] == "commit"}

    expected = {"both", "short", *(f"n{n}" for n in range(101))}
    wait_for(lambda: found(commit, "root") == expected, "the index", 30)
    assert found(commit[:7], "root") == expected
    assert found(commit, "guest") == set()
    expect(root.request("DELETE", f"/v2/{name}/manifests/{annotated[0].digest}"), 202)
    assert found(commit, "root") == expected - {"n0"}


def test_a_diff_has_layers_labels_and_findings(node, root, team):
    name = f"{team}/app"
    admin(node, "scan", "set", name)
    built(root, name, "v1", {"kept": "1", "gone": "HIGH=2"}, [b"base", b"old"])
    built(root, name, "v2", {"kept": "1", "new": "HIGH=1"}, [b"base", b"larger"], mode="fast")
    for tag in ("v1", "v2"):
        admin(node, "scan", "wait", f"{name}:{tag}")
    diff = admin(node, "tag", "diff", f"{name}:v1", "v2")
    assert diff == Api(node, basic("root")).get(f"diff?from={name}:v1&to={name}:v2")
    layers = [(layer["change"], layer["size_bytes"]) for layer in diff["layers"]]
    assert layers == [("kept", 4), ("removed", 3), ("added", 6)]
    labels = [(label["key"], label["from"], label["to"]) for label in diff["labels"]]
    assert labels == [("gone", "HIGH=2", None), ("new", None, "HIGH=1")]
    assert diff["settings"] == [{"key": "ENV MODE", "from": "safe", "to": "fast"}]
    assert ([one["id"] for one in diff["fixed_findings"]], diff["added_findings"]) == (["CVE-2026-1001"], [])
    groups = admin(node, "scan", "summary", f"{team}/*")
    assert [(one["id"], one["images"]) for one in groups] == [("CVE-2026-1000", 2), ("CVE-2026-1001", 1)]
    admin(node, "scan", "set", f"{team}b/app")
    built(root, f"{team}b/app", "v1", {"the same vulnerability": "CRITICAL=1"})
    admin(node, "scan", "wait", f"{team}b/app:v1")
    teams = admin(node, "scan", "summary", team, "--by", "team")
    critical = [(one["team"], one["vulnerabilities"]["critical"]) for one in teams]
    assert critical == [(f"{team}b/*", 1), (f"{team}/*", 0)]
    Api(node, basic("guest")).get(f"diff?from=team/app:v1&to={name}:v2", 403)

    artifacts.index(root, name, "both")
    arm = admin(node, "tag", "diff", f"{name}:both", "both", "--platform", "linux/arm64")
    assert arm["from"]["platform"] == "linux/arm64"
    assert "in common" in attempt(node, "tag", "diff", f"{name}:v1", "both", "--platform", "linux/arm64").stderr


def test_a_readme_is_rendered_but_nothing_in_it_runs_or_loads(page, node, root, team, tmp_path):
    name, requests = f"{team}/chart", []
    files = {"chart/values.yaml": b"note: <b>text</b>\n", "chart/README.MD": README.encode()}
    archive = ("application/vnd.cncf.helm.chart.content.v1.tar+gzip", gzip.compress(tar_of(files)))
    artifacts.push(root, name, "1.0.0", (artifacts.HELM_CONFIG, {"name": "chart"}), [archive])
    card = descriptor(OCI_LAYER, README.encode(), annotations={"org.opencontainers.image.title": "README.md"})
    for blob in (b"{}", README.encode()):
        root.push_blob(name, blob)
    model = {"schemaVersion": 2, "artifactType": "a/model", "config": descriptor(OCI_EMPTY, b"{}"), "layers": [card]}
    root.push_manifest(name, "model", encode(model))
    (tmp_path / "README.md").write_bytes(README.replace("\n", "\r\n").encode("utf-8-sig"))
    admin(node, "repo", "readme", name, "--file", tmp_path / "README.md")
    assert admin(node, "repo", "readme", name)["readme"] == README
    assert attempt(node, "repo", "readme", f"{name}:1.0.0", "--values").stdout == "note: <b>text</b>\n"

    page.on("request", lambda request: requests.append(request.url))
    page.goto(f"{node.url}/ui/")
    log_in(page, "root")
    for tail in ("/-/images/model", "/-/images/1.0.0", ""):
        page.goto(f"{node.url}/ui/repositories/{name}{tail}")
        shows(page.locator(".readme")).to_have_text("Shop See the docs. logo", use_inner_text=True)
    assert all(url.startswith(node.url) for url in requests)
    page.get_by_text("Edit the README").click()
    submit(page, "Save the README", README_in_Markdown="é" * 40_000)
    shows(page.get_by_role("status")).to_contain_text("at most 64 KiB")
    assert page.get_by_label("README in Markdown").input_value() == "é" * 40_000
    submit(page, "Save the README", README_in_Markdown="é" * 30_000)
    shows(page.locator(".readme")).to_have_text("é" * 30_000)


def test_whoever_pushes_sees_the_quota_and_tags_of_one_image_share_a_row(page, node, team):
    name, pusher = f"{team}/app", add_user(node, team, "push", f"{team}/*")
    reader = add_user(node, f"{team}-reader", "pull", f"{team}/*")
    admin(node, "quota", "set", f"{team}/*", "1MiB")
    image = caller(pusher, node).image(name, "v1")
    caller(pusher, node).push_manifest(name, "latest", image.body)
    [quota] = Api(node, pusher).get(f"repositories/{name}")["quotas"]
    assert Api(node, pusher).get("whoami")["quotas"] == [quota]
    assert Api(node, reader).get(f"repositories/{name}")["quotas"] == []
    [usage] = admin(node, "usage", f"{team}/*", "--by", "team")["teams"]
    assert f"write {team}/*" in attempt(node, "usage", team, "--by", "team").stderr
    assert (usage["bytes"], usage["limit_bytes"]) == (quota["used_bytes"], 1 << 20)
    page.goto(f"{node.url}/ui/repositories/{name}")
    log_in(page, team)
    shows(page.get_by_text("of 1.0 MiB")).to_be_visible()
    shows(page.locator(".tags tbody tr")).to_have_count(1)
    shows(page.locator(".tags .tag")).to_have_text(["latest", "v1"])
    shows(page.locator(".plot rect")).to_have_count(1)


def test_the_audit_page_filters_by_date_hides_blobs_and_exports_csv(node, root, team):
    name, today = f"{team}/app", datetime.now(UTC).date()
    root.image(name, "v1")

    def actions(query):
        body = expect(root.request("GET", f"/ui/audit.csv?target={name}&{query}"), 200).body
        return [row["action"] for row in csv.DictReader(io.StringIO(body.decode("utf-8-sig")))]

    assert actions(f"from={today}&until={today + timedelta(1)}") == ["manifest.push"]
    assert actions("blobs=true") == ["manifest.push", "blob.push", "blob.push"]
    assert actions(f"until={today - timedelta(1)}") == actions(f"from={today + timedelta(2)}") == []
    assert admin(node, "audit", "list", "--target", name, "--until", today - timedelta(1)) == []
    for name in ("since", "from"):
        Api(node, basic("root")).get(f"audit?{name}=soon", 400)
    assert "user list" in attempt(node, "audit", "list", "--action", "login").stderr
    assert "scan find" in attempt(node, "find", "CVE-2026-1000").stderr
    assert "ends before it starts" in attempt(node, "audit", "list", "--since", today, "--until", "2020-01-01").stderr
    assert caller(basic("dev"), node).request("GET", "/ui/audit.csv").status == 403


def test_a_webhook_lists_its_deliveries(node, root, team):
    with receiver() as endpoint:
        admin(node, "webhook", "add", team, endpoint.url, "--repos", f"{team}/*")
        root.image(f"{team}/app", "v1")
        wait_for(lambda: admin(node, "webhook", "deliveries", team), "a delivery", 30)
        [delivery] = admin(node, "webhook", "deliveries", team)
        assert (delivery["status"] // 100, set(delivery)) == (2, {"status", "unix_ms", "sequence"})
        assert b"Last deliveries" in root.request("GET", "/ui/webhooks").body
        admin(node, "webhook", "remove", team)


def test_a_new_upstream_names_the_grant_that_it_lacks(node, team):
    name, hint = f"hub-{team}", "grant add authenticated pull"
    with receiver() as endpoint:
        assert hint in attempt(node, "upstream", "add", name, endpoint.url).stderr
        admin(node, "grant", "add", "user:dev", "pull", f"{name}/*")
        assert hint not in attempt(node, "upstream", "add", name, endpoint.url, "--replace").stderr
        admin(node, "upstream", "remove", name, "--yes")
