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
INVALID, DENIED, UNAUTHENTICATED = 3, 7, 16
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
    "Content/GetActivity": ("pull", "repo activity shop/app"),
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
    "Images/Compare": ("pull", "tag diff shop/app:live live"),
    "Images/GetReadme": ("pull", "repo readme shop/app --output json"),
    "Images/SetReadme": ("maintain", "repo readme shop/app --file {images}"),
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
    "Images/SummarizeFindings": ("pull", "scan summary"),
    "Policies/FindVulnerability": ("pull", "scan find openssl"),
    "Policies/Get": ("owner", "get"),
    "Policies/ListReleases": ("owner", "release list"),
    "Sites/ListImageSets": ("owner", "imageset list"),
}
# test_login.py and test_doors.py have these.
ELSEWHERE = {"Access/Login", "Access/Logout", "Plans/Run"}
# Every account may make these calls for its own tokens.
OWN_TOKENS = {"Access/CreateToken", "Access/List", "Access/RevokeToken"}
# These calls need `push`, and `maintain` only for a change that deletes a tag or restores an image, as in OPEN.
ROLLBACKS = {"Gc/RestoreTag", "Policies/RollBackRelease"}
AUDITORS = {"Admin/Status", "Events/Feed", "Maintenance/Status", "Settings/List"}
# These calls need the role admin.
ADMINISTRATORS = {
    "Access": "AddMembers BindUser CanI GetAuth ImportUsers PutUser RemoveMembers RotateTokenKey",
    "Audit": "Verify",
    "Autopilot": "Status",
    "Backup": "GetSchedule",
    "Bucket": "Status",
    "Enrollment": "GetAuthority",
    "Gc": "DryRun Explain Pause Resume Run Status",
    "Maintenance": "End Start",
    "Placement": "Explain Status",
    "Policies": "ResumeRetention",
    "Remotes": "AddSync AddUpstream DismissSkipped ListSkipped ListSyncs ListUpstreams RemoveSync RemoveUpstream "
    "RunSync VerifySync",
    "Settings": "Change",
    "Sites": "ExplainRoute ListMirrors",
    "Snapshot": "DistrustKey ListSnapshots TrustKey",
    "Upgrade": "Status",
}
# The kinds of account that reach the handler of a call, by the call's role. A handler may still refuse them.
EVERY_ACCOUNT = {"nobody", "pull", "limited", "auditor", "push", "maintain", "owner", "admin"}
ADMITTED = {
    "stranger": EVERY_ACCOUNT,
    "pull": EVERY_ACCOUNT,
    "push": {"push", "maintain", "owner", "admin"},
    "maintain": {"maintain", "owner", "admin"},
    "owner": {"owner", "auditor", "admin"},
    "auditor": {"auditor", "admin"},
    "admin": {"admin"},
    "operator": set(),
}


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


@pytest.fixture(scope="module")
def accounts(node, shop):
    """A token for each kind of account. `limited` is a token of the administrator that may only pull."""
    add_user(node, "auditor", "auditor")
    add_user(node, "nobody")
    tokens = {name: admin(node, "token", "create", name)["token"] for name in ("auditor", "nobody")}
    tokens["limited"] = admin(node, "token", "create", "root", "--role", "pull")["token"]
    return {kind: (tokens | shop[0])[kind] for kind in EVERY_ACCOUNT}


def test_each_call_admits_only_the_accounts_that_have_its_role(node, accounts):
    roles = {call: role for call, (role, _) in (OPEN | LISTS).items()}
    roles |= dict.fromkeys({"Health/Check", *AUDITORS}, "auditor") | dict.fromkeys(ROLLBACKS, "push")
    roles |= dict.fromkeys(ELSEWHERE | OWN_TOKENS, "stranger")
    roles |= {f"{service}/{name}": "admin" for service, names in ADMINISTRATORS.items() for name in names.split()}
    paths = {path.removeprefix("argosy.admin.v1."): path for path in calls()}
    assert set(roles) < set(paths)
    # No handler runs, because this message cannot be decoded. So only the table of calls can have refused it.
    malformed = b"\xff"
    for call, path in paths.items():
        admitted = ADMITTED[roles.get(call, "operator")]
        expected = {kind: INVALID if kind in admitted else DENIED for kind in accounts}
        planned = bytes([10, len(call)]) + call.encode() + bytes([18, 1]) + malformed
        # An anonymous caller gets 401, or UNAUTHENTICATED from the table if the call needs no quorum.
        anonymous = send(node, None, path, malformed)
        assert anonymous.status == 401 or status(anonymous)[0] == UNAUTHENTICATED, path
        for target, message in [(path, malformed), ("argosy.admin.v1.Plans/Run", planned)]:
            answers = {kind: status(send(node, token, target, message)) for kind, token in accounts.items()}
            assert {kind: code for kind, (code, _) in answers.items()} == expected, (call, target, answers)
            assert admitted or all("operator" in said for _, said in answers.values()), (call, answers)


def test_only_the_calls_that_read_one_node_are_relayed(node, accounts):
    def relayed(kind, call, target="1"):
        headers = {**TYPE, "Argosy-Relay-To": target}
        return status(send(node, accounts[kind], f"argosy.admin.v1.{call}", headers=headers))[0]

    assert {kind for kind in accounts if relayed(kind, "Admin/Status") != DENIED} == {"admin", "auditor"}
    assert relayed("admin", "Admin/Status") == 0
    # The target would run these calls as an operator.
    assert relayed("admin", "Admin/Check") == DENIED
    assert relayed("admin", "Gc/Pause") == relayed("nobody", "Access/List") == INVALID
    assert relayed("admin", "Admin/Status", node.grpc) == INVALID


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


def test_an_auditor_may_make_only_the_calls_that_read_settings(node, shop, accounts):
    token = accounts["auditor"]
    tags = [{"source": "shop/app:live", "target": "shop/app:next"}]
    Path("next.json").write_text(json.dumps({"name": "next", "tag": tags}))
    done = {call: remote(node.url, token, *line.format(**shop[1]).split()) for call, (_, line) in OPEN.items()}
    served = {call for call, one in done.items() if one.returncode == 0 or one.stdout}
    assert served == {"Access/List", "Access/ListRepositoryAccess", "Access/WhoAmI", "Health/Check"}
    shown = {call for call, (_, line) in LISTS.items() if "shop" in remote(node.url, token, *line.split()).stdout}
    findings = {"Images/SummarizeFindings", "Policies/FindVulnerability"}
    assert shown == {"Audit/List", "Events/ListWebhooks", "Policies/Get", *findings}


def test_a_pusher_may_move_a_tag_back(node, root, name):
    add_user(node, name, "push", f"{name}/*")
    token, registry = admin(node, "token", "create", name)["token"], caller(basic("root", root), node)
    for tag, text in [("old", "1"), ("stable", "2"), ("stable", "3")]:
        artifacts.image(registry, f"{name}/app", tag, text=text)
    tags = [{"source": f"{name}/app:old", "target": f"{name}/app:stable"}]
    Path("release.json").write_text(json.dumps({"name": name, "tag": tags}))
    earlier = admin(node, "tag", "history", f"{name}/app:stable")[1]["revision"]
    restore = f"tag restore {name}/app:stable --revision {earlier}"
    for line in [restore, "release apply release.json", f"release rollback {name}"]:
        done = remote(node.url, token, *line.split())
        assert done.returncode == 0, (line, done.stderr)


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
