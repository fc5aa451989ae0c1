"""Every gRPC call at the registry's port, as each role and anonymously."""

import json
import re
import struct
from pathlib import Path
from urllib.parse import unquote, urlencode

import pytest

from harness import artifacts
from harness.logins import PASSWORD, add_user, basic, caller, remote
from harness.probes import admin
from harness.receiver import receiver
from harness.registry import expect

ROLES = ["anonymous", "stranger", "pull", "push", "maintain", "owner", "admin"]
INVALID, DENIED = 3, 7
TYPE = {"Content-Type": "application/grpc-web+proto"}
# The least role of each open call, and a command that makes it. The stranger owns another namespace.
OPEN = {
    "Access/AddGrants": ("owner", "grant add user:root pull shop/* --dry-run"),
    "Access/AddRobot": ("owner", "robot add shop.new --dry-run"),
    "Access/CreateToken": ("owner", "token create robot:shop.ci"),
    "Access/List": ("admin", "user list"),
    "Access/ListRepositoryAccess": ("owner", "grant list shop/app"),
    "Access/RemoveAccount": ("owner", "robot remove shop.ci --dry-run"),
    "Access/RemoveGrants": ("owner", "grant remove robot:shop.ci pull shop/* --dry-run"),
    "Access/RevokeToken": ("owner", "token revoke {token} --dry-run"),
    "Access/WhoAmI": ("stranger", "whoami"),
    "Content/DeleteManifest": ("maintain", "manifest delete shop/app@{live} --dry-run"),
    "Content/DeleteRepository": ("maintain", "repo delete shop/app --dry-run"),
    "Content/DeleteTag": ("maintain", "tag delete shop/app:live --dry-run"),
    "Content/DeleteUntagged": ("maintain", "manifest delete shop/app --untagged --dry-run"),
    "Content/GetRepository": ("pull", "repo show shop/app"),
    "Content/ListManifests": ("pull", "manifest list shop/app"),
    "Content/ListTags": ("pull", "tag list shop/app"),
    "Content/ReadName": ("pull", "scan show shop/app@{live:.19}"),
    "Content/SetDescription": ("maintain", "repo describe shop/app text"),
    "Content/Usage": ("owner", "usage shop/*"),
    "Events/AddWebhook": ("owner", "webhook add shop.new http://127.0.0.1:9 --repos shop/* --dry-run"),
    "Events/RemoveWebhook": ("owner", "webhook remove shop.cd --dry-run"),
    "Events/TestWebhook": ("owner", "webhook test shop.cd"),
    "Gc/DeletedManifests": ("maintain", "manifest list-deleted shop/app"),
    "Gc/RestoreManifest": ("maintain", "manifest restore shop/app@{gone} --dry-run"),
    "Gc/RestoreTag": ("maintain", "tag restore shop/app:gone --dry-run"),
    "Gc/TagHistory": ("pull", "tag history shop/app:live"),
    "Health/Check": ("admin", "health"),
    "Health/ListRequests": ("admin", "requests"),
    "Policies/Apply": ("owner", "immutable add shop/app --dry-run"),
    "Policies/ApplyRelease": ("push", "release apply next.json --dry-run"),
    "Policies/Block": ("owner", "manifest block shop/app:live --reason text --dry-run"),
    "Policies/CopyTag": ("push", "tag copy shop/app:live next --dry-run"),
    "Policies/EnsureScan": ("push", "scan wait shop/app:live"),
    "Policies/Explain": ("pull", "explain shop/app:live"),
    "Policies/Inspect": ("pull", "scan show shop/app:live"),
    "Policies/Remove": ("owner", "immutable remove shop/* v* --dry-run"),
    "Policies/RequestScan": ("maintain", "scan run shop/app:live"),
    "Policies/Retain": ("owner", "retention run shop/* --dry-run"),
    "Policies/Rewind": ("owner", "release rewind shop/* --to 1s --dry-run"),
    "Policies/RollBackRelease": ("maintain", "release rollback first --dry-run"),
    "Policies/Unblock": ("owner", "manifest unblock shop/app@{gone} --dry-run"),
    "Sites/ApplyImageSet": ("owner", "imageset apply shop.new -f {images} --dry-run"),
}
# The least role that sees something of `shop` in each list.
LISTS = {
    "Audit/List": ("owner", "audit list --limit 1000"),
    "Content/FindImages": ("pull", "find live"),
    "Content/ListRepositories": ("pull", "repo list"),
    "Content/Usage": ("owner", "usage --limit 1000"),
    "Events/ListWebhooks": ("owner", "webhook list"),
    "Policies/FindVulnerability": ("pull", "scan find openssl"),
    "Policies/Get": ("owner", "get"),
    "Policies/ListReleases": ("owner", "release list"),
    "Sites/ListImageSets": ("owner", "imageset list"),
}
# test_login.py and test_doors.py have these.
ELSEWHERE = {"Access/Login", "Access/Logout", "Plans/Run"}


def calls():
    """The path of every call that the project defines."""
    for file in (Path(__file__).parents[3] / "proto").glob("*/v1/*.proto"):
        text = file.read_text()
        package = re.search(r"^package (.+);", text, re.M)[1]
        for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", text, re.M | re.S):
            yield from (f"{package}.{service}/{name}" for name in re.findall(r"^\s*rpc (\w+)", body, re.M))


def send(node, token, path, message=b"", headers=TYPE):
    """The response, with an empty message unless one is given."""
    frame = struct.pack(">BI", 0, len(message)) + message
    return caller(token and f"Bearer {token}", node).request("POST", f"/api/grpc/{path}", headers, frame)


def status(response):
    expect(response, 200)
    return int(response.header("grpc-status") or 0), unquote(response.header("grpc-message") or "")


@pytest.fixture(scope="module")
def endpoint():
    with receiver() as running:
        yield running.url


@pytest.fixture(scope="module")
def shop(node, root, endpoint, tmp_path_factory):
    """A token for each role, and what the commands refer to."""
    tokens, registry = ({"anonymous": None, "admin": root}, caller(basic("root", root), node))
    for role in ROLES[1:-1]:
        add_user(node, role, *(("owner", "bank/*") if role == "stranger" else (role, "shop/*")))
        tokens[role] = admin(node, "token", "create", role)["token"]
    words = {tag: artifacts.image(registry, "shop/app", tag, text="LOW=1")["digest"] for tag in ("live", "gone")}
    admin(node, "manifest", "delete", f"shop/app@{words['gone']}")
    for host in ("127.0.0.1:9", endpoint.removeprefix("http://")):
        admin(node, "webhook", "allow", host)
    admin(node, "scan", "run", "shop/app:live")
    release = tmp_path_factory.mktemp("release") / "first.json"
    release.write_text(json.dumps({"name": "first", "tag": [{"source": "shop/app:live", "target": "shop/app:first"}]}))
    words["images"] = release.with_name("images.txt")
    words["images"].write_text("shop/app:live")
    for command in [
        f"imageset apply shop.live -f {words['images']}",
        "robot add shop.ci",
        "grant add robot:shop.ci pull shop/*",
        "immutable add shop/* v*",
        f"webhook add shop.cd {endpoint} --repos shop/none",
        f"manifest block shop/app@{words['gone']} --reason text",
        f"release apply {release}",
    ]:
        done = remote(node.url, tokens["owner"], *command.split())
        assert done.returncode == 0, done.stderr
    words["token"] = admin(node, "token", "create", "robot:shop.ci")["id"]
    return tokens, words


def test_a_call_is_closed_to_every_role_unless_it_is_listed(node, shop):
    opened = {f"argosy.admin.v1.{call}" for call in {*OPEN, *LISTS, *ELSEWHERE}}
    closed = set(calls()) - opened
    assert len(closed) > 100
    assert opened < set(calls())
    for path in closed:
        inner = path.removeprefix("argosy.admin.v1.").encode()
        assert send(node, None, path).status == 401, path
        for role in ROLES[1:]:
            code, message = status(send(node, shop[0][role], path))
            assert (code, "operator" in message) == (DENIED, True), (path, role)
        wrapped = send(node, shop[0]["admin"], "argosy.admin.v1.Plans/Run", bytes([10, len(inner)]) + inner)
        assert status(wrapped)[0] == DENIED, path


def test_the_table_of_operations_has_the_roles_that_are_tried_here():
    table = (Path(__file__).parents[3] / "proto/src/operations.rs").read_text()
    rows = re.findall(r'row\("(\S+)", +(\w+),', table)
    declared = {call: role.lower().replace("account", "stranger") for call, role in rows if role != "Operator"}
    tried = {call: role for call, (role, _) in (OPEN | LISTS).items()}
    assert declared == tried | dict.fromkeys(ELSEWHERE, "stranger")


@pytest.mark.parametrize("call", OPEN)
def test_an_open_call_needs_its_role(node, shop, call):
    (least, command), (tokens, words) = OPEN[call], shop
    tags = [{"source": "shop/app:live", "target": "shop/app:next"}]
    Path("next.json").write_text(json.dumps({"name": "next", "tag": tags}))
    done = {role: remote(node.url, tokens[role], *command.format(**words).split()) for role in ROLES}
    # `health` prints its verdict whatever that is.
    served = [role for role, one in done.items() if one.returncode == 0 or (call == "Health/Check" and one.stdout)]
    assert served == ROLES[ROLES.index(least) :], {role: one.stderr for role, one in done.items()}


@pytest.mark.parametrize("call", LISTS)
def test_a_list_has_only_what_the_caller_may_see(node, shop, call):
    least, command = LISTS[call]
    done = {role: remote(node.url, shop[0][role], *command.split()) for role in ROLES}
    assert [role for role, one in done.items() if "shop" in one.stdout + one.stderr] == ROLES[ROLES.index(least) :]


def test_an_auditor_may_make_only_the_calls_that_read_settings(node, shop):
    add_user(node, "auditor", "auditor")
    token = admin(node, "token", "create", "auditor")["token"]
    tags = [{"source": "shop/app:live", "target": "shop/app:next"}]
    Path("next.json").write_text(json.dumps({"name": "next", "tag": tags}))
    done = {call: remote(node.url, token, *line.format(**shop[1]).split()) for call, (_, line) in OPEN.items()}
    served = {call for call, one in done.items() if one.returncode == 0 or one.stdout}
    assert served == {"Access/List", "Access/ListRepositoryAccess", "Access/WhoAmI", "Health/Check"}
    shown = {call for call, (_, line) in LISTS.items() if "shop" in remote(node.url, token, *line.split()).stdout}
    assert shown == {"Audit/List", "Events/ListWebhooks", "Policies/FindVulnerability", "Policies/Get"}


def test_a_position_in_another_repository_reveals_nothing(node, shop):
    position = f"shop/app sha256:{'0' * 64}".encode()
    request = bytes([10, 6]) + b"bank/a" + bytes([18, len(position)]) + position
    response = send(node, shop[0]["stranger"], "argosy.admin.v1.Gc/DeletedManifests", request)
    assert status(response)[0] == INVALID


def test_no_cookie_no_other_origin_and_no_other_type(node, root):
    path, form = ("argosy.admin.v1.Access/WhoAmI", {"Content-Type": "application/x-www-form-urlencoded"})
    assert b"user:root" in send(node, root, path).body
    body = urlencode({"user": "root", "password": PASSWORD}).encode()
    cookie = node.registry().request("POST", "/ui/login", {**form, "Origin": node.url}, body).header("set-cookie")
    cookies = {"Cookie": cookie.partition(";")[0]}
    assert node.registry().request("GET", "/ui/access/users", cookies).status == 200
    assert send(node, None, path, headers={**TYPE, **cookies, "Origin": node.url}).status == 401
    assert send(node, root, path, headers={**TYPE, "Origin": "http://elsewhere.test"}).status == 403
    assert send(node, root, path, headers={"Content-Type": "text/plain"}).status == 400
    assert caller(basic("root"), node).request("GET", f"/api/grpc/{path}", TYPE).status == 405
