"""The audit log, the access log, and the limits on logins."""

import json

from harness.cluster import Cluster, binary, wait_for
from harness.logins import PASSWORD, add_robot, add_user, basic, bearer, caller, ping
from harness.probes import admin, attempt
from harness.registry import expect, in_parallel
from harness.shell import run


def access_lines(node):
    lines = map(json.loads, node.log.read_text().split("\n")[:-1])
    return [line for line in lines if line["target"] == "access_log"]


def test_every_change_names_its_principal(cluster):
    first, second, third = cluster.nodes
    ann = caller(add_user(first, "ann", "maintain"), *cluster.nodes)
    image = ann.image("team/app", "v1")
    expect(ann.manifest("team/app", "v1", "DELETE"), 202)
    admin(second, "tag", "restore", "team/app:v1")
    admin(second, "gc", "pause", "--reason", "\x1b[2Jaudit")
    admin(second, "member", "token", "9")

    events = admin(third, "audit", "list", "--limit", "9")[::-1]
    assert [(event["principal"], event["action"], event["target"]) for event in events] == [
        ("clusterctl", "user.put", "ann"),
        ("clusterctl", "grant.put", "user:ann:maintain:*"),
        ("user:ann", "blob.push", "team/app"),
        ("user:ann", "blob.push", "team/app"),
        ("user:ann", "manifest.push", "team/app"),
        ("user:ann", "tag.delete", "team/app"),
        ("clusterctl", "tag.restore", "team/app"),
        ("clusterctl", "gc.pause", ""),
        ("clusterctl", "member.token", "9"),
    ]
    (push,) = admin(first, "audit", "list", "--principal", "user:*", "--action", "manifest.*", "--since", "1h")
    assert (push["digest"], push["tags"]) == (image.digest, ["v1"])
    assert [change["subject"] for change in admin(first, "tag", "history", "team/app:v1")][1:] == ["user:ann"] * 2
    assert "\x1b" not in attempt(first, "audit", "list").stdout

    verdicts = admin(first, "audit", "verify")
    assert [verdict["fault"] for verdict in verdicts] == [None] * 3
    head = verdicts[0]["head"]
    admin(first, "gc", "resume")
    admin(first, "audit", "verify", "--anchor", head)
    forged = attempt(first, "audit", "verify", "--anchor", head[:-8] + "0" * 8)
    assert forged.returncode == 1
    assert "was altered" in forged.stdout

    admin(first, "audit", "retention", "--max-events", "3")
    # The newest three, and as many administrative ones from before.
    wait_for(lambda: len(admin(second, "audit", "list")) == 6, "retention", 20)
    admin(first, "audit", "verify")
    admin(first, "check")


def test_the_access_log_tells_who_pulled_and_who_was_refused(cluster):
    node = cluster.nodes[0]
    login = add_robot(node, "ci", "push", "logged/*")
    image = caller(login, node).image("logged/app", "v1")
    caller(login, node).manifest("marker", "v1")
    wait_for(lambda: "marker" in access_lines(node)[-1]["path"], "the queue is written", 10)
    before = len(access_lines(node))
    caller(login, node).manifest("logged/app", "v1")
    caller(login, node).manifest("other", "v1")
    ping(basic("eve", "guess"), node)
    wait_for(lambda: len(access_lines(node)) >= before + 3, "the queue is written", 10)
    assert [
        (line["principal"], line["status"], line.get("digest") or line["reason"])
        for line in access_lines(node)[before:]
    ] == [
        ("robot:ci", 200, image.digest),
        ("robot:ci", 403, "robot:ci needs the role pull on other"),
        ("unknown", 401, "unknown user"),
    ]


def test_no_secret_is_logged_even_at_trace_level():
    with Cluster(1, '[telemetry]\nlevel = "trace"\naccess_log = "all"\n') as cluster:
        (node,) = cluster.nodes
        login = add_user(node, "ann", "push")
        robot = admin(node, "robot", "add", "ci")["token"]
        admin(node, "auth", "enable")
        token = bearer(login, node, "repository:a:push")
        caller(token, node).image("a", "v1")
        statuses = [ping(one, node) for one in [basic("ci", robot), basic(robot, "ci"), basic(PASSWORD[9:], "x")]]
        assert statuses == [200, 401, 401]
        shown = run(binary(), "config", "show", "--config", node.directory / "config.toml")
        shown += json.dumps(admin(node, "audit", "list"))
        node.stop()
        text = node.log.read_text() + shown
        assert text.count("status=401") >= 1
        for secret in ["battery", robot[-40:], token[-40:], login[6:], "$argon2"]:
            assert secret not in text


def test_a_throttled_client_gets_429_and_others_go_on(tmp_path):
    users = tmp_path / "htpasswd"
    users.write_text("\n".join(run("htpasswd", "-BbnC4", name, PASSWORD) for name in ["ann", "bob"]))
    with Cluster(1, f'[auth]\nhtpasswd_file = "{users}"\n', start=False) as cluster:
        (node,) = cluster.nodes
        node.environment["ARGOSY__HTTP__TRUSTED_PROXIES"] = "127.0.0.0/8"
        node.environment["ARGOSY__AUTH__REQUESTS_PER_SECOND"] = "1"
        cluster.start()

        def login(user, password, client):
            return caller(basic(user, password), node).request("GET", "/v2/", {"X-Forwarded-For": client})

        flood = in_parallel(lambda number: login("ann", f"guess{number}", "192.0.2.1"), range(60))
        assert {response.status for response in flood} == {401, 429}
        assert all(response.header("Retry-After") for response in flood if response.status == 429)
        expect(login("ann", PASSWORD, "192.0.2.2"), 200)
        wait_for(lambda: ping(basic("ann"), node) == 429, "the rate limit", 20)
        assert ping(basic("bob"), node) == 200


def test_a_flood_of_pushes_leaves_the_record_of_grants():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        admin(node, "audit", "retention", "--max-events", "20")
        registry = caller(add_user(node, "ci", "push", "mine/*"), node)
        admin(node, "auth", "enable")
        body = registry.image("mine/a").body
        for number in range(40):
            registry.push_manifest("mine/a", f"v{number}", body)
        events = admin(node, "audit", "list")
        assert [event["action"] for event in events[:20]] == ["manifest.push"] * 20
        assert {"auth.put", "grant.put", "user.put"} <= {event["action"] for event in events[20:]}
        assert admin(node, "audit", "list", "--limit", "22") == events[:22]
        admin(node, "audit", "verify")


def test_no_text_steers_a_terminal():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        admin(node, "gc", "pause", "--reason", "a\x1b[31m\x9b\u202e\nb")
        for command in (("gc", "status"), ("gc", "run"), ("events",), ("--output", "json", "audit", "list")):
            done = attempt(node, *command)
            assert not set(done.stdout + done.stderr + node.log.read_text()) & set("\x1b\x9b\u202e"), command
        assert admin(node, "gc", "status")["paused"] == "a\x1b[31m\x9b\u202e\nb"
