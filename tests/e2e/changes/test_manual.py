"""What a command names as its purpose is no warning: the manual's routine examples pass even with --strict."""

import re
import shlex
import shutil
from pathlib import Path

from harness import artifacts, pki
from harness.cluster import Cluster
from harness.logins import add_robot, add_user, basic, caller
from harness.probes import admin, attempt, wait_for_level
from harness.signatures import cosign, public_key

MANUAL = Path(__file__).parents[3] / "deploy"
# In an order in which no page undoes the setting of another.
ROUTINE = {
    "access": ("grant add group:developers push", "grant add robot:ci create", "grant add anonymous pull"),
    "teams": (
        "grant add user:bob push",
        "grant add robot:shop.ci push",
        "apply -f shop.toml",
        "webhook add shop.deploy",
    ),
    "repositories": ("tag delete team/app:v2", "manifest delete team/app@sha256:…"),
    "policies": (
        "immutable add 'rel/*'",
        "retention add 'ci/*' 'pr-*'",
        "retention run 'ci/*'",
        "retention add 'ci/*' --untagged",
        "apply -f rules/",
    ),
    "scanning": ("signature set 'prod/*' --key cosign.pub --key notation-ca.crt",),
    "releases": ("release apply release.toml", "release rollback shop-2.4"),
    "login": ("release apply release.toml",),
}
TAGGED = ("team/app:v2", "base:v1", "public/app:v1", "shop/web:v1", "shop/web:pr-1", "rel/app:v1", "ci/app:pr-1")


def page(name: str) -> str:
    return (MANUAL / "docs" / f"{name}.md").read_text()


def examples(name: str) -> list[list[str]]:
    """The first line of the page that starts with each of its routine commands, and is not a dry run."""
    lines = [line for line in re.findall(r"^clusterctl (.*)$", page(name), re.M) if "--dry-run" not in line]
    found = [next(line for line in lines if line.startswith(start)) for start in ROUTINE[name]]
    return [[*(word for word in shlex.split(line, comments=True) if word != "--strict"), "--strict"] for line in found]


def write_files(name: str, words: dict[str, str]) -> None:
    """As the page gives them."""
    text = page(name).replace("$BUILD", "57")
    for file, body in re.findall(r"^cat > (\S+) <<'?END'?\n(.*?)^END$", text, re.M | re.S):
        Path(file).write_text(body)
    block = re.search(r"^```toml\n(.*?)^```", text, re.M | re.S)
    if block and name == "releases":
        release = block[1].replace("web@sha256:...", f"web@{words['web']}")
        Path("release.toml").write_text(release.replace("sha256:...", words["stable"]))
    elif block and name == "policies":
        Path("rules").mkdir()
        Path("rules/registry.toml").write_text(block[1])


def test_every_routine_example_passes(tmp_path: Path) -> None:
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        wait_for_level(node, 6)
        add_user(node, "root", "admin", "*")
        add_user(node, "bob")
        for robot in ("ci", "shop.ci"):
            add_robot(node, robot, "pull", "base")
        admin(node, "group", "add", "developers", "bob")
        admin(node, "auth", "enable")
        registry = caller(basic("root"), node)
        for image in TAGGED:
            artifacts.image(registry, *image.split(":"))
        signer = pki.issue(tmp_path, "signer")
        shutil.copy(public_key(signer), "cosign.pub")
        shutil.copy(signer.file, "notation-ca.crt")
        words = {"…": artifacts.image(registry, "team/app", "old")["digest"]}
        for key, image in (("stable", "prod/api:stable"), ("api", "staging/api:build-57"), ("web", "staging/web:b")):
            repository, tag = image.split(":")
            pushed = artifacts.image(registry, repository, tag)
            cosign(registry, repository, pushed, signer)
            words[key] = pushed["digest"]

        for name in ROUTINE:
            write_files(name, words)
            for example in examples(name):
                line = shlex.join(example).replace("sha256:…", words["…"]).replace("https://ci.example.com", node.url)
                done = attempt(node, *shlex.split(line))
                assert done.returncode == 0, f"{name}.md: {line}: {done.stderr}"
