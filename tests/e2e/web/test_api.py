"""The REST API and the everyday commands. `Api` checks each response against the OpenAPI document."""

import random

import pytest
from openapi_spec_validator import validate

from harness import artifacts
from harness.cluster import Cluster
from harness.logins import PASSWORD, add_user, basic, bearer, caller, ping
from harness.probes import admin, attempt
from harness.registry import OCI_CONFIG, OCI_LAYER
from harness.rest import Api


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        yield cluster.nodes[0]


def pages(api, path, key):
    found, after = [], ""
    for _ in range(50):
        page = api.get(f"{path}{after}")
        found.append([item["name"] for item in page[key]])
        if page["next"] is None:
            return found
        after = f"&after={page['next']}"
    raise AssertionError("the pages do not end")


def test_the_document_is_valid_and_no_operation_is_open_by_mistake(node, secured):
    document = Api(node).document
    validate(document)
    assert admin(node, "health")["jobs"]
    assert Api(node).get("health")["jobs"] == []
    bodies = {"name": "x", "password": "x", "group": "x", "member": "x", "subject": "anonymous", "role": "pull"}
    special = {"/tokens": {"lifetime_ms": 1, "owner": "root"}, "/webhooks": {"name": "x", "url": "http://127.0.0.1"}}
    special["/releases"] = {"name": "x", "tag": [{"source": "private:v1", "target": "private:v2"}]}
    special["/releases/rewind"] = {"repositories": "*", "to": "1h"}
    special["/repositories/private/-/description"] = {"description": "x"}
    special["/repositories/private/-/readme"] = {"readme": "x"}
    special["/maintenance"] = {"message": "x"}
    special["/settings"] = {"unset": ["scan.timeout_ms"]}
    callers = [(Api(node), 403), (Api(secured.nodes[0]), 401), (Api(secured.nodes[0], basic("guest")), 403)]
    digest = f"sha256:{'0' * 64}"
    for template, operations in document["paths"].items():
        path = template.removeprefix("/api/v1").format(
            name="private", tag="v1", id="x", kind="quota", digest=digest, reference=digest
        )
        for method, operation in operations.items():
            body = special.get(path, {**bodies, "repositories": "*", "revision": 1, "reason": "x", "target": "v2"})
            query = "?name=x&group=x&member=x&subject=anonymous&role=pull&repositories=*&q=x"
            query += "&from=private:v1&to=v2" * (path == "/diff")
            for position, (api, status) in enumerate(callers):
                is_content = path.startswith("/repositories") and not path.endswith(
                    ("deleted", "restore", "scan", "description", "access", "block")
                )
                is_content &= (path.rpartition("/")[2], method) != ("readme", "put")
                is_filtered = path in ("/repositories", "/images", "/events", "/vulnerabilities", "/vulnerabilities/x")
                is_open = [
                    is_content
                    or is_filtered
                    or path in ("/cluster", "/health", "/diff")
                    or (path, method) == ("/releases", "post"),
                    False,
                    is_filtered or (path.startswith("/tokens") and method != "post"),
                ]
                # Who may undo a release depends on its tags, and this one has none.
                wanted = 404 if path == "/releases/private/rollback" and status == 403 else status
                if path != "/whoami" and not is_open[position]:
                    api.call(method.upper(), path[1:] + query, body if "requestBody" in operation else None, wanted)


def test_sizes_count_each_blob_once_and_tell_what_is_shared(node):
    shared, own, registry = random.randbytes(5000), random.randbytes(700), node.registry()
    first = artifacts.push(registry, "size/a", "v1", (OCI_CONFIG, "a"), [(OCI_LAYER, shared), (OCI_LAYER, own)])
    second = artifacts.push(registry, "size/a", "v2", (OCI_CONFIG, "a"), [(OCI_LAYER, own)])
    artifacts.push(registry, "size/b", "v1", (OCI_CONFIG, "b"), [(OCI_LAYER, shared)])
    shown, unique = admin(node, "repo", "show", "size/a"), first["size"] + second["size"] + 700 + len('"a"')
    assert (shown["tags"], shown["total_bytes"], shown["unique_bytes"]) == (2, unique + 5000, unique)
    assert shown == Api(node).get("repositories/size%2Fa") == admin(node, "repo", "list", "size/")[0]
    tags = admin(node, "tag", "list", "size/a")
    assert tags[0]["image"] == {"kind": "image", "size_bytes": first["size"] + 5703, "platforms": []}
    assert shown["pushed_unix_ms"] == tags[1]["pushed_unix_ms"]

    admin(node, "tag", "delete", "size/a:v2")
    assert "does not exist" in attempt(node, "tag", "delete", "size/a:v2").stderr
    assert admin(node, "repo", "delete", "size/a") == {"deleted_manifests": 2}
    assert registry.manifest("size/a", "v1").status == 404
    assert [one["name"] for one in admin(node, "repo", "list", "size/")] == ["size/b"]
    assert admin(node, "repo", "list", "size/", "--all")[0]["deleted_manifests"] == 2
    assert attempt(node, "repo", "delete", "size/none").returncode == 1


def test_lists_are_paged_and_searched(node):
    api, image = Api(node), node.registry().image("page/tags", "c")
    for tag in ("a", "RC-1", "b"):
        node.registry().push_manifest("page/tags", tag, image.body)
    node.registry().image("page/tags/more", "v1")
    assert pages(api, "repositories?q=page/&limit=1", "repositories") == [["page/tags"], ["page/tags/more"]]
    tags = "repositories/page/tags/-/tags?limit=2"
    assert pages(api, tags, "tags") == [["RC-1", "a"], ["b", "c"]]
    assert pages(api, f"{tags}&sort=pushed", "tags") == [["b", "RC-1"], ["a", "c"]]
    assert pages(api, f"{tags}&q=c", "tags") == [["RC-1", "c"]]
    for bad in (f"{tags}&sort=size", f"{tags}&sort=pushed&after=x", "repositories?limit=-1", "repositories/UPPER"):
        assert api.get(bad, 400)["errors"][0]["code"] == "INVALID"
    for body in ({}, {"revision": "x"}, {"revision": "x" * 100_000}):
        api.call("POST", "repositories/page/tags/-/tags/a/rollback", body, 400)
    assert node.registry().request("GET", "/api/v1/nothing").codes() == ["NOT_FOUND"]
    assert node.registry().request("PUT", "/api/v1/repositories").header("Allow") == "GET,HEAD"


def test_odd_and_large_content_is_described_as_far_as_it_goes(node):
    api, registry = Api(node), node.registry()
    artifacts.push(registry, "odd", "types", (OCI_CONFIG, {"config": 7, "history": [None], "os": []}), [])
    assert api.get("repositories/odd/-/images/types")["config"]["entrypoint"] == []
    artifacts.push(registry, "odd", "large", (OCI_CONFIG, {}), [], annotations={"a": "x" * (1 << 20)})
    assert api.get("repositories/odd/-/images/large")["tags"] == ["large"]
    assert [tag["image"] is None for tag in api.get("repositories/odd/-/tags")["tags"]] == [True, False]
    assert b"too large to show" in registry.request("GET", "/ui/repositories/odd/-/images/large").body


def test_a_rollback_needs_push_and_to_a_deleted_image_maintain(secured):
    node, path = secured.nodes[1], "repositories/roll/back/-"
    admin(node, "grant", "add", "user:dev", "push", "roll/*")
    add_user(node, "reader", "pull", "roll/*")
    root, dev, guest = (Api(node, basic(name)) for name in ("root", "dev", "reader"))
    old, new = (dev.registry.image("roll/back", "v1") for _ in range(2))
    current, before = guest.get(f"{path}/tags/v1/history")["changes"]
    assert (current["state"], before["digest"], before["principal"]) == ("current", old.digest, "user:dev")
    guest.call("POST", f"{path}/tags/v1/rollback", before, 403)
    Api(node, bearer(basic("dev"), node, "repository:roll/back:pull")).call(
        "POST", f"{path}/tags/v1/rollback", before, 403
    )
    assert dev.call("POST", f"{path}/tags/v1/rollback", before)["digest"] == old.digest
    dev.call("DELETE", f"{path}/images/{new.digest}", status=403)
    root.call("DELETE", f"{path}/images/{new.digest}", status=204)
    dev.call("POST", f"{path}/tags/v1/rollback", current, 403)
    assert [one["digest"] for one in root.get(f"{path}/deleted")["manifests"]] == [new.digest]
    assert root.call("POST", f"{path}/tags/v1/rollback", current)["is_manifest_restored"]


def test_accounts_and_operations(secured):
    node = secured.nodes[2]
    root, grant = Api(node, basic("root")), {"subject": "group:rest", "role": "pull", "repositories": "team/*"}
    root.call("POST", "users", {"name": "rest", "password": PASSWORD})
    root.call("POST", "users", {"name": "rest", "password": PASSWORD}, 409)
    root.call("POST", "robots", {"name": "rest"})
    root.call("POST", "memberships", {"group": "rest", "member": "robot:rest"})
    root.call("POST", "grants", grant)
    assert grant in root.get("grants")["items"]
    robot = root.call("POST", "tokens", {"owner": "robot:rest", "lifetime_ms": 0})
    assert caller(basic("rest", robot["token"]), node).manifest("team/app", "v1").status == 200

    user = Api(node, basic("rest"))
    own = user.call("POST", "tokens", {"lifetime_ms": 3_600_000})
    assert [token["id"] for token in user.get("tokens")["items"]] == [own["id"]]
    user.call("DELETE", f"tokens/{robot['id']}", status=404)
    with_token = Api(node, f"Bearer {own['token']}")
    with_token.call("POST", "tokens", {"lifetime_ms": 0}, 403)
    with_token.call("PUT", "users/rest/password", {"password": "other password"}, 403)
    user.call("PUT", "users/rest/password", {"password": "other password"})
    assert (ping(basic("rest"), node), ping(basic("rest", "other password"), node)) == (401, 200)
    for path in ("grants?subject=group:rest&role=pull&repositories=team/*", "robots/rest", "users/rest"):
        assert root.call("DELETE", path)["changed"]

    root.call("POST", "gc/pause", {"reason": "test"}, 204)
    assert root.get("gc")["paused_reason"] == "test"
    root.call("POST", "gc/resume", status=204)
    assert [event["action"] for event in root.get("audit?principal=user:root&limit=2")["events"]] == [
        "gc.resume",
        "gc.pause",
    ]
    assert [one["report"]["http_address"] for one in root.get("cluster")["nodes"]] == [
        one.host for one in secured.nodes
    ]
    for path in ("gc/dry-run", "snapshots", "users", "robots", "memberships", "webhooks"):
        assert root.get(path)


def test_a_user_cannot_flood_the_audit_log_and_sees_only_their_repositories(secured):
    node = secured.nodes[0]
    user = Api(node, add_user(node, "busy", "pull", "team/app*"))
    admin(node, "grant", "add", "user:busy", "pull", "private/*", "private/a*", "none")
    assert pages(user, "repositories?limit=1", "repositories") == [["private/app"], ["team/app"]]
    statuses = [user.registry.request("DELETE", "/api/v1/tokens/x").status for _ in range(40)]
    assert (statuses[0], statuses[-1]) == (404, 429)


def test_the_switches_of_the_registry_bind_the_web_but_not_the_operator(tmp_path):
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        for tag in ("old", "new"):
            node.registry().image("app", tag)
            admin(node, "backup", "create", "--to", tmp_path)
        node.environment = {"ARGOSY__REGISTRY__READ_ONLY": "true", "ARGOSY__UI__ENABLED": "false"}
        node.restart()
        node.wait_ready()
        api = Api(node)
        api.call("DELETE", "repositories/app", status=409)
        api.call("POST", "repositories/app/-/tags/new/rollback", {"revision": 1 << 40}, 409)
        assert api.get("cluster")["nodes"][0]["report"]["http_address"] == ""
        assert [node.registry().request("GET", path).status for path in ("/", "/ui/")] == [200, 404]
        admin(node, "tag", "delete", "app:new")
    with Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as cluster:
        (node,) = cluster.nodes
        node.start()
        node.wait_answers()
        assert node.registry().request("GET", "/ui/cluster").status == 200
        (tmp_path / "backups/29990101-000000-00000000").mkdir()
        admin(node, "backup", "restore", "latest", "--from", tmp_path)
        node.wait_ready()
        assert node.registry().tag_names("app") == ["new", "old"]
