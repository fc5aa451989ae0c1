"""What each role may do, on every route and node."""

import json
from urllib.parse import urlencode

import jwt
import pytest

from harness.logins import PASSWORD, add_robot, add_user, basic, bearer, caller, ping, token_response
from harness.probes import admin, attempt
from harness.registry import OCI_MANIFEST, expect, next_link, sha256

ROLES = ["pull", "create", "push", "maintain", "admin"]


@pytest.fixture(scope="module")
def root(cluster):
    return caller(add_robot(cluster.nodes[0], "root", "admin"), *cluster.nodes)


def routes(root, name):
    """Every route, with the least role that may use it and the status that it then gets."""
    image, other = root.image(name, "v1"), root.image(name, "v2")
    blob, loose = sha256(image.config), root.push_blob(name)
    upload, cancelled = root.start(name), root.start(name)
    base = f"/v2/{name}"
    return [
        ("pull", 200, "GET", f"{base}/manifests/v1", None),
        ("pull", 200, "HEAD", f"{base}/manifests/{image.digest}", None),
        ("pull", 200, "GET", f"{base}/blobs/{blob}", None),
        ("pull", 200, "HEAD", f"{base}/blobs/{blob}", None),
        ("pull", 200, "GET", f"{base}/tags/list", None),
        ("pull", 200, "GET", f"{base}/referrers/{image.digest}", None),
        ("create", 202, "POST", f"{base}/blobs/uploads/", None),
        ("create", 201, "POST", f"{base}/blobs/uploads/?digest={sha256(b'y')}", b"y"),
        ("create", 204, "GET", upload, None),
        ("create", 202, "PATCH", upload, b"x"),
        ("create", 201, "PUT", f"{upload}?digest={sha256(b'x')}", None),
        ("create", 204, "DELETE", cancelled, None),
        ("create", 201, "PUT", f"{base}/manifests/new", image.body),
        ("create", 201, "PUT", f"{base}/manifests/v1", image.body),
        ("push", 201, "PUT", f"{base}/manifests/v1", other.body),
        ("push", 201, "PUT", f"{base}/manifests/{image.digest}?tag=v2", image.body),
        ("maintain", 202, "DELETE", f"{base}/manifests/v2", None),
        ("maintain", 202, "DELETE", f"{base}/manifests/{other.digest}", None),
        ("maintain", 202, "DELETE", f"{base}/blobs/{loose}", None),
    ]


@pytest.mark.parametrize("role", ROLES)
def test_a_role_allows_its_routes_and_no_others(cluster, root, role):
    login = add_robot(cluster.nodes[1], f"is-{role}", role, f"{role}/*")
    stranger = add_robot(cluster.nodes[2], f"not-{role}", "admin", f"{role}/other")
    token = bearer(login, cluster.nodes[0], f"repository:{role}/token:*")
    for authorization, name in [(login, f"{role}/basic"), (token, f"{role}/token")]:
        allowed = caller(authorization, *cluster.nodes)
        refused = [
            (caller(one, *cluster.nodes), status) for one, status in [(None, 401), ("Bearer x", 401), (stranger, 403)]
        ]
        for least, status, method, target, body in routes(root, name):
            headers = {"Content-Type": OCI_MANIFEST} if "/manifests/" in target else {}
            for other, refusal in refused:
                expect(other.request(method, target, headers, body), refusal)
            wanted = status if ROLES.index(role) >= ROLES.index(least) else 403
            assert allowed.request(method, target, headers, body).status == wanted, (method, target)


def test_nothing_shows_of_what_the_caller_may_not_pull(cluster, root):
    node = cluster.nodes[0]
    hidden = root.image("hidden/app", "v1")
    digest = sha256(hidden.config)
    for name in ["seen/a", "seen/b", "x-seen", "seen-not"]:
        root.push_blob(name)
    login = add_user(node, "narrow", "push", "seen/*")
    admin(node, "grant", "add", "user:narrow", "pull", "*-seen")
    narrow = caller(login, *cluster.nodes)

    listed, target = [], "/v2/_catalog?n=1&last=a"
    while target:
        page = expect(narrow.request("GET", target), 200)
        listed += page.json()["repositories"]
        target = next_link(page)
    assert listed == narrow.request("GET", "/v2/_catalog").json()["repositories"] == ["seen/a", "seen/b", "x-seen"]
    expect(caller(None, node).request("GET", "/v2/_catalog"), 401)

    assert narrow.tags("hidden/app").body.replace(b"app", b"nil") == narrow.tags("hidden/nil").body
    for source in ["&from=hidden/app", ""]:
        expect(narrow.request("POST", f"/v2/seen/a/blobs/uploads/?mount={digest}{source}"), 202)
    expect(narrow.put_manifest("seen/a", "stolen", hidden.body), 400, code="MANIFEST_BLOB_UNKNOWN")
    expect(narrow.request("GET", root.start("hidden/app").replace("hidden/app", "seen/a")), 404)

    admin(node, "grant", "add", "user:narrow", "pull", "hidden/*")
    mount = f"/v2/seen/a/blobs/uploads/?mount={digest}&from=hidden/app"
    expect(caller(bearer(login, node, "repository:seen/a:push"), node).request("POST", mount), 202)
    both = bearer(login, node, "repository:seen/a:push", "repository:hidden/app:pull")
    expect(caller(both, node).request("POST", mount), 201)


def test_the_token_flow(cluster, root):
    first, second, _ = cluster.nodes
    root.image("flow/app", "v1")
    root.image("public/app", "v1")
    login = add_user(first, "flow", "push", "flow/*")
    admin(first, "grant", "add", "anonymous", "pull", "public/*")
    try:
        realm = f'Bearer realm="{first.url}/v2/token",service="argosy"'
        assert expect(first.registry().request("GET", "/v2/"), 401).header("WWW-Authenticate") == realm
        challenge = expect(first.registry().request("POST", "/v2/flow/app/blobs/uploads/"), 401)
        assert challenge.header("WWW-Authenticate") == f'{realm},scope="repository:flow/app:pull,push"'

        anonymous = caller(bearer(None, first, "repository:public/app:pull,push repository:flow/app:pull"), second)
        expect(anonymous.manifest("public/app", "v1"), 200)
        expect(anonymous.manifest("flow/app", "v1"), 401)
    finally:
        admin(first, "grant", "remove", "anonymous", "pull", "public/*")

    issued = token_response(
        login, first, "repository:flow/app:push", "repository:flow/app:delete repository:x:pull"
    ).json()
    assert (issued["scope"], issued["expires_in"]) == ("repository:flow/app:pull,push", 300)
    token = issued["access_token"]
    narrow = expect(caller(f"Bearer {token}", second).tags("flow/other"), 401)
    assert 'error="insufficient_scope"' in narrow.header("WWW-Authenticate")
    expect(token_response(f"Bearer {token}", first), 401)
    claims = jwt.decode(token, options={"verify_signature": False})
    for forged in [jwt.encode(claims, None, "none"), jwt.encode(claims, jwt.Key.load("k" * 32, "HS256")), token[:-2]]:
        assert ping(f"Bearer {forged}", second) == 401

    def post(**fields):
        form = urlencode({"grant_type": "password", "username": "Flow", "scope": "repository:flow/app:pull", **fields})
        return second.registry().request("POST", "/v2/token", body=form.encode())

    expect(caller(f"Bearer {post(password=PASSWORD).json()['token']}", first).manifest("flow/app", "v1"), 200)
    expect(post(password="wrong"), 401, code="UNAUTHORIZED")
    expect(post(grant_type="refresh_token"), 400)
    expect(post(password="x" * 40_000), 400)
    assert token_response(basic("flow", "wrong"), first).body == token_response(basic("nobody", "wrong"), first).body


def test_commands_explain_and_list(cluster):
    node = cluster.nodes[1]
    add_user(node, "Gina")
    admin(node, "group", "add", "Release Team", "gina")
    admin(node, "grant", "add", "group:release team", "create", "rel/*")
    assert admin(node, "auth", "can-i", "user:gina", "create", "rel/app") == {
        "allowed": True,
        "reason": "group:release team has create on rel/*",
    }
    denied = attempt(node, "auth", "can-i", "user:gina", "overwrite", "rel/app")
    assert (denied.returncode, denied.stdout) == (
        1,
        "no: group:release team has create on rel/*, but this action needs the role push\n",
    )
    [gina] = [user for user in admin(node, "user", "list") if user["name"] == "gina"]
    assert (gina["groups"], gina["is_disabled"], gina["source"]) == (["release team"], False, "local")
    assert admin(node, "group", "list") == [{"name": "release team", "members": ["user:gina"]}]
    token = admin(node, "token", "create", "gina", "--expires", "never", "--description", "laptop")
    listed = admin(node, "token", "list")
    expected = {"id": token["id"], "owner": "user:gina", "expires_unix_ms": None, "description": "laptop"}
    assert {**expected, "role": "", "repositories": [], "last_used_unix_ms": None, "is_expired": False} in listed
    assert token["token"] not in json.dumps(listed)
    admin(node, "group", "remove", "release team")
    assert admin(node, "grant", "list", "group:release team") == []

    for words, message in [
        (["grant", "add", "team:gina", "pull", "*"], "use user:NAME"),
        (["grant", "add", "user:gina", "boss", "*"], "unknown role"),
        (["grant", "add", "user:gina", "pull", "team app/*"], "invalid repository pattern"),
        (["grant", "add", "robot:typo", "pull", "*"], "robot:typo does not exist"),
        (["grant", "remove", "user:gina", "pull", "*"], "does not exist"),
        (["user", "remove", "a\nb"], "invalid name"),
        (["user", "add", "terminal"], "--password-stdin"),
        (
            ["robot", "add", "any", "--oidc-issuer", "https://a.test", "--oidc-audience", "a", "--claim", "sub=*"],
            "narrower",
        ),
    ]:
        done = attempt(node, *words)
        assert done.returncode != 0, words
        assert message in done.stderr
