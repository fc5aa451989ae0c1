"""Tries every spelling of an image, a principal and a duration in every argument that takes one.

The arguments come from the help pages and from the OpenAPI document, so a new argument fails until it is listed here.
Each spelling must give the same answer as the usual one."""

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

from harness import artifacts, pki, signatures
from harness.cluster import binary
from harness.interface import help_pages
from harness.logins import add_user, basic, caller
from harness.probes import admin
from harness.shell import run

# The usual spelling comes first. HOST is this registry, and DIGEST is the digest of words/api:v1.
SPELLINGS = {
    "image": [
        "words/api:v1",
        " Words/API:v1 ",
        "HOST/words/api:v1",
        "docker://HOST/words/api:v1",
        "docker pull HOST/words/api:v1",
    ],
    "digest": ["words/api@DIGEST", "HOST/words/api@DIGEST", "words/api:v1@DIGEST", "words/api@SHORT"],
    "repository": ["words/api", "Words/API", "HOST/words/api", "words/api:v1", "https://HOST/words/api@DIGEST"],
    "listed": ["words/api", "Words/API", "HOST/words/api"],
    "pattern": ["words/*", "Words/*", "HOST/words/*"],
    "user": ["user:wanda", "wanda", "User:Wanda", "Wanda"],
    "robot": ["robot:wordy", "wordy", "Robot:Wordy"],
    "group": ["group:writers", "writers", "Group:Writers"],
    # The group has only this member.
    "actor": ["user:wanda", "wanda", "User:Wanda", "group:writers", "user:wan*"],
    "duration": ["1m", "60s", "1 minute", "1MIN", "1M"],
    # Something expires or is deleted after a period, so M is refused.
    "period": ["2h", "120min", "2 Hours", "1h 60m"],
    "seconds": ["60", "60s", "1 minute", "1M"],
    "lifetime": ["60", "60s", "1 minute"],
}
# This flag ends a command after its arguments are read, and before it sends or changes anything.
OFFLINE = "--secret-file missing.secret"
# For each argument: its type, and a command line in which {} stands for it. A command that deletes has `!` before the
# type. It gets the usual answer only for a name that needs no interpretation, and otherwise suggests that name.
COMMANDS = {
    "audit list --principal": ("actor", "audit list --action manifest.push --principal {}"),
    "audit list --since": ("duration", f"audit list --since {{}} {OFFLINE}"),
    "audit list --target": ("image", "audit list --target {}"),
    "audit list --until": ("duration", f"audit list --until {{}} {OFFLINE}"),
    "audit retention --max-age": ("period", f"audit retention --max-age {{}} {OFFLINE}"),
    "auth can-i --group": ("group", "auth can-i user:root pull words/api --group {}"),
    "auth can-i REPOSITORY": ("repository", "auth can-i user:wanda push {}"),
    "auth can-i SUBJECT": ("user robot group", "auth can-i {} pull words/api"),
    "autopilot enable --replace-after": ("period", f"autopilot enable --replace-after {{}} {OFFLINE}"),
    "backup schedule set --every": ("period", f"backup schedule set --to /backups --every {{}} {OFFLINE}"),
    "certs ca --overlap": ("period", f"certs ca --rotate --overlap {{}} {OFFLINE}"),
    "edge set --max-absence": ("period", f"edge set --max-absence {{}} {OFFLINE}"),
    "edge warm --timeout": ("duration seconds", f"edge warm a:b --wait --timeout {{}} {OFFLINE}"),
    "edge warm IMAGE": ("image", "edge warm {}"),
    "events --target": ("repository", "events --action manifest.push --target {}"),
    "explain --as": ("user robot group", "explain words/api:v1 --as {}"),
    "explain IMAGE": ("image digest", "explain {}"),
    "find TEXT": ("image listed pattern", "find {}"),
    "grant add PATTERN": ("pattern", "grant add user:wanda maintain {} --dry-run"),
    "grant add SUBJECT": ("user robot group", "grant add {} maintain words/* --dry-run"),
    "grant list SUBJECT|REPOSITORY": ("user robot group repository pattern", "grant list {}"),
    "grant remove PATTERN": ("!pattern", "grant remove user:wanda push {} --dry-run"),
    "grant remove SUBJECT": ("user robot group", "grant remove {} pull words/* --dry-run"),
    "group add GROUP": ("group", "group add {} root --dry-run"),
    "group add MEMBERS": ("user", "group add readers {} --dry-run"),
    "group remove GROUP": ("group", "group remove {} --dry-run"),
    "group remove MEMBERS": ("user", "group remove writers {} --dry-run"),
    "health --wait": ("duration seconds", f"health --wait {{}} {OFFLINE}"),
    "imageset apply --timeout": ("duration seconds", f"imageset apply a -f b --wait --timeout {{}} {OFFLINE}"),
    "immutable add REPOSITORIES": ("pattern image", "immutable add {} --dry-run"),
    "immutable remove REPOSITORIES": ("!pattern", "immutable remove {} release-* --dry-run"),
    "leader transfer --timeout": ("seconds", f"leader transfer --timeout {{}} {OFFLINE}"),
    "manifest block IMAGE": ("image digest", "manifest block {} --reason leak --dry-run"),
    "manifest delete REPOSITORY": ("!digest", "manifest delete {} --dry-run"),
    "manifest list REPOSITORY": ("repository", "manifest list {}"),
    "manifest list-deleted REPOSITORY": ("repository", "manifest list-deleted {}"),
    "manifest restore REPOSITORY": ("listed", "manifest restore {} GONE --dry-run"),
    "manifest unblock IMAGE": ("listed", "manifest unblock {}:blocked --dry-run"),
    "member add --timeout": ("seconds", f"member add 9=a:1 --timeout {{}} {OFFLINE}"),
    "member drain --timeout": ("seconds", f"member drain 9 --timeout {{}} {OFFLINE}"),
    "member replace --timeout": ("seconds", f"member replace 8 9=a:1 --timeout {{}} {OFFLINE}"),
    "member token --valid": ("lifetime", f"member token --valid {{}} {OFFLINE}"),
    "placement explain DIGEST|REPOSITORY": ("repository", "placement explain {}"),
    "quota remove REPOSITORIES": ("!pattern", "quota remove {} --dry-run"),
    "quota set REPOSITORIES": ("pattern", "quota set {} 2GiB --dry-run"),
    "release rewind --to": ("period", "release rewind words/* --to {} --dry-run"),
    "release rewind REPOSITORIES": ("!pattern", "release rewind {} --to 2999-01-01 --dry-run"),
    "repo activity REPOSITORY": ("repository", "repo activity {}"),
    "repo delete REPOSITORY": ("!repository", "repo delete {} --dry-run"),
    "repo describe REPOSITORY": ("repository", "repo describe {} ''"),
    "repo list SEARCH": ("repository pattern", "repo list {}"),
    "repo readme REPOSITORY": ("image digest", "repo readme {}"),
    "repo show REPOSITORY": ("repository", "repo show {}"),
    "requests --principal": ("actor", "requests --kind refused --principal {}"),
    "requests --repository": ("repository pattern", "requests --kind refused --repository {}"),
    "retention add --pulled-within": ("period", "retention add words/* --pulled-within {} --dry-run"),
    "retention add --pushed-within": ("period", "retention add words/* --pushed-within {} --dry-run"),
    "retention add --untagged": ("period", "retention add words/* --untagged {} --dry-run"),
    "retention add REPOSITORIES": ("!pattern", "retention add {} --keep-last 9 --dry-run"),
    "retention remove REPOSITORIES": ("!pattern", "retention remove {} old-* --dry-run"),
    "retention run REPOSITORIES": ("!pattern", "retention run {} --dry-run"),
    "robot add --expires": ("period", f"robot add new --expires {{}} {OFFLINE}"),
    "robot add --team": ("pattern", "robot add words.new --team {} --dry-run"),
    "robot add NAME": ("robot", "robot add {} --dry-run"),
    "robot disable NAME": ("robot", "robot disable {} --dry-run"),
    "robot enable NAME": ("robot", "robot enable {} --dry-run"),
    "robot remove NAME": ("robot", "robot remove {} --dry-run"),
    "scan remove REPOSITORIES": ("!pattern", "scan remove {} --dry-run"),
    "scan run IMAGE": ("listed", "scan run {}:absent"),
    "scan set --every": ("duration", "scan set words/* --every {} --dry-run"),
    "scan set --exempt": ("user robot group", "scan set words/* --block high --exempt {} --dry-run"),
    "scan set REPOSITORIES": ("pattern", "scan set {} --every 1d --dry-run"),
    "scan show IMAGE": ("image digest", "scan show {}"),
    "scan summary SEARCH": ("repository pattern", "scan summary {}"),
    "scan wait --timeout": ("duration seconds", f"scan wait a:b --timeout {{}} {OFFLINE}"),
    "scan wait IMAGE": ("image digest", "scan wait {}"),
    "signature remove REPOSITORIES": ("!pattern", "signature remove {} --dry-run"),
    "signature set --exempt": ("user robot group", "signature set words/* --key key.pub --exempt {} --dry-run"),
    "signature set REPOSITORIES": ("pattern", "signature set {} --key key.pub --dry-run"),
    "signature verify IMAGE": ("image digest", "signature verify {}"),
    "snapshot export --repos": ("pattern", "snapshot export --key hq --repos {} --dry-run"),
    "status --watch": ("seconds", f"status --watch {{}} {OFFLINE}"),
    "sync add --every": ("duration", f"sync add a --from a.test --repos a --every {{}} {OFFLINE}"),
    "tag copy SOURCE": ("image digest", "tag copy {} words/live:v1 --dry-run"),
    "tag copy TARGET": ("image", "tag copy words/web:v1 {} --dry-run"),
    "tag delete REPOSITORY": ("!image", "tag delete {} --dry-run"),
    "tag history REPOSITORY": ("image", "tag history {}"),
    "tag list REPOSITORY": ("listed image", "tag list {}"),
    "tag list SEARCH": ("image", "tag list words/api {}"),
    "tag restore REPOSITORY": ("listed", "tag restore {} gone --dry-run"),
    "token create --expires": ("period", f"token create wanda --expires {{}} {OFFLINE}"),
    "token create --repos": ("pattern", "token create nobody --repos {}"),
    "token create OWNER": ("user robot", "token create {} --role nothing"),
    "upstream add --max-idle": ("period", f"upstream add a a.test --max-idle {{}} {OFFLINE}"),
    "upstream add --ttl": ("duration", f"upstream add a a.test --ttl {{}} {OFFLINE}"),
    "usage PATTERN": ("repository pattern", "usage {}"),
    "user add NAME": ("user", "user add {} --password-stdin"),
    "user bind NAME": ("user", "user bind {} id"),
    "user disable NAME": ("user", "user disable {} --dry-run"),
    "user enable NAME": ("user", "user enable {} --dry-run"),
    "user passwd NAME": ("user", "user passwd {} --password-stdin"),
    "user remove NAME": ("user", "user remove {} --dry-run"),
    "user unbind NAME": ("user", "user unbind {} --dry-run"),
    "user unlock NAME": ("user", "user unlock {} --dry-run"),
    "webhook add --repos": ("pattern", "webhook add new http://127.0.0.1:9 --repos {} --dry-run"),
}
# These look like such arguments, but name no image of this registry.
OTHER_ARGUMENTS = {
    "backup fill --repos": "selects from a backup",
    "import --repos": "selects from a file",
    "import --repository": "names a repository that does not exist yet",
    "release rollback --team": "names a release's team as `release list` shows it",
    "snapshot trust add --repos": "selects from snapshots",
    "sync add --repos": "selects from another registry",
}
# The query parameters of GET routes, as `operation parameter`.
FILTERS = {
    "explain_image as": ("user robot group", "repositories/words/api/-/images/v1/explanation?as={}"),
    "find_images q": ("image listed pattern", "images?q={}"),
    "get_usage pattern": ("repository pattern", "usage?pattern={}"),
    "list_audit_events principal": ("actor", "audit?action=manifest.push&principal={}"),
    "list_audit_events target": ("image", "audit?target={}"),
    "list_events target": ("listed pattern", "events?action=manifest.push&limit=1000&target={}"),
    "list_images q": ("digest", "repositories/words/api/-/images?q={}"),
    "list_repositories q": ("repository pattern", "repositories?q={}"),
    "list_requests principal": ("actor", "requests?kind=refused&principal={}"),
    "list_requests repository": ("repository pattern", "requests?kind=refused&repository={}"),
    "list_tags q": ("image", "repositories/words/api/-/tags?q={}"),
    "list_vulnerable_images q": ("repository pattern", "vulnerabilities?q={}"),
}
# The search boxes of the UI, each with a text that appears only in a result.
SEARCH_BOXES = {
    "/ui/?q={}": ("image digest listed pattern", 'href="/ui/repositories/words/api'),
    "/ui/audit?action=manifest.push&principal={}": ("actor", "words/web"),
    "/ui/audit?target={}": ("image", "manifest.push"),
    "/ui/repositories/words/api?q={}": ("image", "words/api/-/images/v1"),
    "/ui/vulnerabilities?by=image&repository={}": ("repository pattern", 'href="/ui/repositories/words/api'),
}
VALUES = "IMAGE|REPOSITOR|SEARCH|PATTERN|SUBJECT|PRINCIPAL|OWNER|MEMBERS|GROUP|DURATION|SECONDS|TIME"
OTHER_PATTERNS = {"--action", "--tags", "--keep-tags", "--exclude", "--claim"}
PARAMETERS = {"q", "pattern", "repository", "repositories", "target", "principal", "subject", "as", "image"}


def arguments_in_help():
    for command, page in help_pages().items():
        program, _, path = command.partition(" ")
        positional = re.findall(r"^  [<\[]([A-Z|]+)[>\]]", page, re.M)
        flags = re.findall(r"^ +(?:-\w, )?(--[\w-]+) \[?<([A-Z|=]+)>", page, re.M)
        for name, value in [*zip(positional, positional, strict=True), *flags]:
            is_account = name == "NAME" and path.split()[0] in ("user", "robot")
            is_special = name in ("--group", "--repository") or path in ("find", "tag copy")
            is_typed = re.search(VALUES, value) or is_account or (is_special and value in ("NAME", name))
            if program == "clusterctl" and is_typed and name not in OTHER_PATTERNS:
                yield f"{path} {name}"


def filters_in_document(registry):
    for methods in registry.request("GET", "/api/v1/openapi.json").json()["paths"].values():
        for parameter in methods.get("get", {}).get("parameters", []):
            if parameter["in"] == "query" and parameter["name"] in PARAMETERS:
                yield f"{methods['get']['operationId']} {parameter['name']}"


@pytest.fixture(scope="module")
def words(node, root, tmp_path_factory):
    """Creates what the commands refer to, and returns the values of the placeholders."""
    directory = tmp_path_factory.mktemp("words")
    wanda = caller(add_user(node, "wanda", "push", "words/*"), node)
    digest = artifacts.image(wanda, "words/api", "v1", text="HIGH=1")["digest"]
    gone = artifacts.image(wanda, "words/api", "gone")["digest"]
    artifacts.image(wanda, "words/api", "blocked")
    artifacts.image(wanda, "words/web", "v1")
    assert wanda.request("DELETE", "/v2/words/api/manifests/v1").status == 403
    (directory / "key.pub").write_text(signatures.public_key(pki.issue(directory, "signer")).read_text())
    for line in [
        f"manifest delete words/api@{gone}",
        "robot add wordy",
        "group add writers wanda",
        *(f"grant add {subject} pull words/*" for subject in ("user:wanda", "robot:wordy", "group:writers")),
        "immutable add words/* release-*",
        "quota set words/* 1GiB",
        "retention add words/* old-* --keep-last 1",
        "scan set words/*",
        f"signature set words/* --key {directory}/key.pub",
        f"snapshot keygen --out {directory}/hq",
        *(f"scan wait {image}" for image in ("words/api:v1", "words/api:blocked", "words/web:v1")),
        "manifest block words/api:blocked --reason leak",
    ]:
        admin(node, *line.split())
    host = node.url.partition("://")[2]
    return {"HOST": host, "DIGEST": digest, "SHORT": digest[:19], "GONE": gone, "key.pub": f"{directory}/key.pub"} | {
        "--key hq": f"--key {directory}/hq"
    }


def filled(text, words):
    for placeholder, value in words.items():
        text = text.replace(placeholder, value)
    return text


def without_times(text):
    """Removes the values that change between two requests, and the notes about how a name was read."""
    text = re.sub(r'"notes": \[[^]]*]|\d{4}-\d\d-\d\dT[\d:]+Z', "", text)
    return re.sub(r'"(\w+_ms|latest|next|\w*revision|id|snapshot_id|\w*room_bytes|free_bytes)": ?[^,\n]+', "", text)


def test_every_argument_is_listed(node, root):
    assert set(arguments_in_help()) == {*COMMANDS, *OTHER_ARGUMENTS}
    assert set(filters_in_document(caller(basic("root", root), node))) == set(FILTERS)


@pytest.mark.parametrize("argument", COMMANDS)
def test_a_command_takes_every_spelling(node, words, argument):
    kinds, line = COMMANDS[argument]

    def answer(spelling):
        typed = [word.replace("{}", filled(spelling, words)) for word in shlex.split(filled(line, words))]
        return run(binary("clusterctl"), "--endpoints", node.grpc, "-o", "json", *typed, check=False, stdin="x")

    # Two real changes of one resource at the same time would conflict.
    workers = 2 if "--dry-run" in line or OFFLINE in line else 1
    for kind in kinds.split():
        spellings = SPELLINGS[kind.lstrip("!")]
        with ThreadPoolExecutor(workers) as pool:
            usual, *others = pool.map(answer, spellings)
        assert "--help" not in usual.stderr, usual.stderr
        assert not re.fullmatch(r"\[\]\s*", usual.stdout), "an empty answer would equal that of any wrong spelling"
        for spelling, done in zip(spellings[1:], others, strict=True):
            is_same = (done.returncode, without_times(done.stdout)) == (usual.returncode, without_times(usual.stdout))
            if kind.startswith("!") and spelling.strip().lower() != spellings[0].lower():
                assert filled(spellings[0], words) in done.stderr.partition("you may mean")[2], (spelling, done.stderr)
                assert done.returncode != 0 or not is_same, spelling
                continue
            assert is_same, (spelling, done.stdout, done.stderr)
            if usual.returncode != 0:
                errors = [without_times(one.stderr).splitlines()[-1:] for one in (done, usual)]
                assert errors[0] == errors[1], spelling
            if "HOST" in spelling and argument != "tag list SEARCH":
                assert words["HOST"] in done.stderr, (spelling, done.stderr)
            if spelling == "1M":
                assert "1 minute" in done.stderr, done.stderr
        if kind in ("period", "lifetime"):
            refused = answer("6M")
            assert (refused.returncode != 0, "6months" in refused.stderr) == (True, True), refused.stderr


@pytest.mark.parametrize("parameter", FILTERS)
def test_a_rest_filter_takes_every_spelling(node, root, words, parameter):
    (kinds, target), registry = FILTERS[parameter], caller(basic("root", root), node)
    for kind in kinds.split():
        answers = [
            registry.request("GET", "/api/v1/" + target.format(quote(filled(spelling, words), safe="")))
            for spelling in SPELLINGS[kind]
        ]
        bodies = [{**answer.json(), "notes": None} for answer in answers]
        usual, *others = [without_times(json.dumps(body, indent=1)) for body in bodies]
        assert answers[0].status == 200
        assert re.search(r"words/|sha256:", usual), usual
        for spelling, other in zip(SPELLINGS[kind][1:], others, strict=True):
            assert other == usual, spelling


@pytest.mark.parametrize("target", SEARCH_BOXES)
def test_a_search_box_takes_every_spelling(node, root, words, target):
    (kinds, result), browser = SEARCH_BOXES[target], caller(basic("root", root), node)

    def page(text):
        return browser.request("GET", target.format(quote(filled(text, words), safe=""))).body.decode()

    assert result not in page("absent")
    for kind in kinds.split():
        for spelling in SPELLINGS[kind]:
            assert result in page(spelling), spelling
