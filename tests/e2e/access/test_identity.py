"""Removed users, names at a provider, and the last administrator."""

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.governance import refused
from harness.logins import PASSWORD, add_robot, add_user, basic, bearer, caller, ping
from harness.probes import admin, wait_for_level
from harness.provider import cookies, own_token, provider
from harness.rest import Api
from harness.shell import run

pytestmark = pytest.mark.usefixtures("stable_leader")


def page(node, session, path="/ui/account"):
    return node.registry().request("GET", path, session).status


def test_a_removed_name_stays_locked_out_of_any_nodes_htpasswd_file(tmp_path):
    file = tmp_path / "htpasswd"
    file.write_text("\n".join(run("htpasswd", "-nbB", name, PASSWORD) for name in ("ann", "bob")))
    with Cluster(2, start=False) as cluster:
        plain, node = cluster.nodes
        node.environment = {"ARGOSY__AUTH__HTPASSWD_FILE": str(file), "ARGOSY__AUTH__HTPASSWD_ROLE": "maintain"}
        cluster.start()
        assert f"of node {node.id}" in refused(plain, "auth", "disable")
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        login = urlencode({"user": "bob", "password": PASSWORD}).encode()
        session = cookies(node.registry().request("POST", "/ui/login", form, login))
        token = bearer(basic("bob"), node)
        assert (page(plain, session), ping(token, plain)) == (200, 200)

        add_user(node, "ann")
        for name, through in (("ann", plain), ("bob", node)):
            assert "locked out of htpasswd" in admin(through, "user", "remove", name)["warnings"][0]
            assert ping(basic(name), node) == 401
        assert "does not exist" in refused(node, "user", "remove", "nobody")
        assert admin(plain, "get", "user-lock") == {"user-lock": [{"name": "ann"}, {"name": "bob"}]}
        imported = admin(plain, "user", "import", file)
        assert (imported["changed"], ping(basic("bob"), node)) == (0, 401)
        assert "user bob was removed" in imported["warnings"][1]
        assert admin(plain, "auth", "status")["cluster_sources"] == {"htpasswd": [node.id]}
        assert ping(add_user(node, "ann"), node) == 200
        admin(plain, "user", "unlock", "Bob")
        assert ping(bearer(basic("bob"), node), plain) == 200
        assert (page(plain, session), ping(token, plain)) == (303, 401)
        assert ping(None, plain) == 401
        assert admin(plain, "audit", "list", "--action", "auth.delete") == []


def test_a_sign_on_name_belongs_to_one_account_and_removal_ends_its_sessions():
    with provider() as idp, Cluster(2, idp.settings) as cluster:
        node, other = cluster.nodes
        admin(node, "grant", "add", "user:mark", "admin", "*")
        admin(node, "grant", "add", "group:kube:admins", "admin", "*")
        admin(node, "grant", "add", "group:kube", "pull", "*")

        def users_page(*account):
            return page(node, cookies(idp.sign_on(other, *account)), "/ui/access/users")

        admin(node, "user", "bind", "mark", "1")
        assert [users_page("1", "mark"), users_page("2", "Mark"), users_page("2", "mar\u212a")] == [200, 303, 303]
        assert b"belongs to another account" in idp.sign_on(node, "2", "mark").body
        assert [users_page("3", "sam", group) for group in ("kube:admins", "\u212aube:admins", "kube")] == [
            200,
            403,
            403,
        ]
        admin(node, "group", "remove", "kube")
        old = cookies(idp.sign_on(node, "1", "mark"))
        token = own_token(node, old, "mark")
        assert (page(other, old), ping(basic("mark", token), other)) == (200, 200)
        admin(node, "user", "unbind", "mark")
        assert (page(other, old), ping(basic("mark", token), other)) == (303, 401)
        assert users_page("2", "mark") == 303
        admin(node, "user", "bind", "mark", "2")
        assert [users_page("2", "mark"), users_page("1", "mark")] == [200, 303]

        session = cookies(idp.sign_on(node, "3", "sam", "kube:admins"))
        assert "at the provider" in admin(other, "user", "remove", "sam")["warnings"][0]
        assert users_page("3", "sam", "kube:admins") == 200
        assert [page(one, session) for one in cluster.nodes] == [303, 303]
        assert b"belongs to another account" in idp.sign_on(node, "4", "sam").body
        assert [users_page("5", f"name{number}") for number in range(6)] == [403] * 5 + [303]


def test_the_api_keeps_an_administrator():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        api = Api(node, add_user(node, "root", "admin"))
        admin(node, "grant", "add", "user:never-created", "admin", "*")
        admin(node, "auth", "enable")
        grant = "grants?subject=user:root&role=admin&repositories=*"

        def conflict(*call):
            assert "last administrator" in api.call(*call, status=409)["errors"][0]["message"]

        for path in ("users/root", grant, "resources/grant?name=user:root:admin:*"):
            conflict("DELETE", path)
        for flags in ("prune=true", "prune=true&dry_run=true"):
            response = api.registry.request("POST", f"/api/v1/resources?{flags}", {}, b"grant = []")
            assert response.status == 409
        admin(node, "group", "add", "admins", "root")
        admin(node, "grant", "add", "group:admins", "admin", "*")
        api.call("DELETE", grant)
        conflict("DELETE", "memberships?group=admins&member=root")
        admin(node, "user", "remove", "root")

        for _ in range(5):
            logins = [add_robot(node, name, "admin") for name in ("a", "b")]
            with ThreadPoolExecutor() as pool:
                calls = zip(logins, ("b", "a"), strict=True)
                list(pool.map(lambda call: caller(call[0], node).request("DELETE", f"/api/v1/robots/{call[1]}"), calls))
            (left,) = admin(node, "robot", "list")
            admin(node, "robot", "remove", left["name"])


def test_a_refusal_names_nothing_hidden_and_nothing_is_parsed_without_a_role():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        artifacts.image(node.registry(), "secret/app", "v1")
        release = {"name": "r", "tag": [{"source": "secret/app:v1", "target": "secret/app:live"}]}
        Api(node).call("POST", "releases", release)
        reader, pusher = (add_user(node, "reader", "pull", "team/*"), add_user(node, "ci", "push", "team/*"))
        admin(node, "auth", "enable")
        assert "secret" not in json.dumps(Api(node, pusher).call("POST", "releases/r/rollback", status=404))

        nested = ((".".join("a" * 78) + "={") * 78 + "x=1" + "}" * 78).encode()
        responses = [
            caller(one, node).request("POST", "/api/v1/releases", {}, nested) for one in (None, reader, pusher)
        ]
        assert [response.status for response in responses] == [401, 403, 400]
        assert b"nested deeper" in responses[2].body
        assert (
            node.registry().request("POST", "/api/v1/users", {"Content-Type": "application/json"}, b"{").status == 401
        )


def test_a_node_that_cannot_report_its_sources_may_have_any(tmp_path):
    file = tmp_path / "htpasswd"
    file.write_text(run("htpasswd", "-nbB", "bob", PASSWORD))
    with Cluster(start=False) as cluster:
        node, _, gone = cluster.nodes
        gone.environment = {"ARGOSY__AUTH__HTPASSWD_FILE": str(file)}
        cluster.start()
        token = bearer(basic("bob"), gone)
        gone.stop()
        node.wait_ready()
        assert "node 3 is unreachable" in refused(node, "auth", "disable")
        assert admin(node, "auth", "status")["unreachable_nodes"] == [3]
        assert "unreachable node 3" in admin(node, "user", "remove", "bob")["warnings"][0]
        assert ping(token, node) == 401
        gone.start()
        gone.wait_ready()
        assert ping(basic("bob"), gone) == 401
        gone.stop()
        gone.environment = {}
        gone.start()
        gone.wait_ready()
        admin(node, "auth", "disable")
        wait_for(lambda: ping(None, gone) == 200, "the cluster is open", 10)


def test_a_period_that_may_mean_months_is_refused(tmp_path):
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        add_robot(node, "ci", "pull")
        for command in (
            ["retention", "add", "*", "--pushed-within"],
            ["audit", "retention", "--max-age"],
            ["token", "create", "robot:ci", "--expires"],
            ["upstream", "add", "hub", "http://127.0.0.1:1", "--max-idle"],
        ):
            assert "months or minutes" in refused(node, *command, "6M")
        for entry in (
            {"retention": [{"repositories": "*", "pushed_within": "6m"}]},
            {"upstream": [{"name": "hub", "url": "http://127.0.0.1:1", "max_idle": "6m"}]},
        ):
            (tmp_path / "rule.json").write_text(json.dumps(entry))
            assert "write 6months or 6min" in refused(node, "apply", "-f", tmp_path / "rule.json")
        admin(node, "upstream", "add", "hub", "http://127.0.0.1:1", "--max-idle", "6min")
        assert "6min" in json.dumps(admin(node, "get", "upstream"))
        admin(node, "retention", "add", "short/*", "--untagged", "6min")
        assert "6min" in json.dumps(admin(node, "get", "retention"))


def write_rule(directory, group):
    (directory / "rule.json").write_text(json.dumps({"scan": [{"repositories": "*", "exempt": [f"group:{group}"]}]}))
    return directory / "rule.json"


def test_the_names_of_a_directory_sign_on_and_get_grants(tmp_path):
    user, group = "A.O'Test_example.com#EXT#@example.onmicrosoft.com", "CORP\\Ops, #2"
    with provider() as idp, Cluster(1, idp.settings) as cluster:
        (node,) = cluster.nodes
        wait_for_level(node, 5)
        admin(node, "grant", "add", f"user:{user}", "admin", "*")
        admin(node, "grant", "add", f"group:{group}", "admin", "*")
        admin(node, "user", "bind", user, "1")
        sessions = [cookies(idp.sign_on(node, *one)) for one in [("1", user), ("2", "ann b", group), ("3", "o'b")]]
        assert [page(node, session, "/ui/access/users") for session in sessions] == [200, 200, 403]
        assert "comma" in refused(node, "apply", "-f", write_rule(tmp_path, group))
        token = own_token(node, sessions[0], user)
        assert ping(basic(user, token), node) == 200
        admin(node, "user", "unbind", user)
        assert ping(basic(user, token), node) == 401
