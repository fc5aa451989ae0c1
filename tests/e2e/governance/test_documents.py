"""Releases, and resources as files."""

import tomllib
from pathlib import Path

from harness import artifacts
from harness.cluster import Cluster
from harness.governance import digest_of, refused
from harness.images import tar_of, write_layout
from harness.logins import add_user
from harness.probes import admin, attempt
from harness.rest import Api

RULES = """\
[[immutable]]
repositories = "rel/*"
tags = "v*"

[[quota]]
repositories = "a/*"
limit = "1GiB"

[[quota]]
repositories = "b/*"
limit = "500MB"

[[retention]]
repositories = "ci/*"
tags = "*"
keep_last = 10
pulled_within = "90d"

[[scan]]
repositories = "prod/*"
block = "high"
allow = ["CVE-2026-1=2027-03-01"]

[[grant]]
subject = "group:dev"
role = "push"
repositories = "a/*"
"""


def release(name, *tags):
    entries = "".join("[[tag]]\n" + "".join(f'{key} = "{value}"\n' for key, value in tag.items()) for tag in tags)
    Path("release.toml").write_text(f'name = "{name}"\n{entries}')
    return "release.toml"


def test_a_release_moves_all_tags_or_none_and_rolls_back(cluster, name):
    node, registry = cluster.nodes[1], cluster.registry()
    web, api = artifacts.index(registry, f"{name}/ci/web", "b7"), artifacts.image(registry, f"{name}/ci/api", "b7")
    artifacts.attach(registry, f"{name}/ci/web", web, "application/spdx+json")
    before = artifacts.image(registry, f"{name}/prod/api", "live")["digest"]
    tags = [{"source": f"{name}/ci/{one}:b7", "target": f"{name}/prod/{one}:live"} for one in ("web", "api")]

    def live():
        return [digest_of(registry, f"{name}/prod/{one}", "live") for one in ("web", "api")]

    assert "line 5" in refused(node, "release", "apply", release(name, tags[0], {**tags[1], "expect": "absent"}))
    file = release(name, tags[0], {**tags[1], "expect": before})
    admin(node, "immutable", "add", f"{name}/prod/api")
    assert "immutable" in refused(node, "release", "apply", file, "--dry-run")
    assert "immutable" in refused(node, "release", "apply", file)
    admin(node, "immutable", "remove", f"{name}/prod/api")
    admin(node, "release", "apply", file, "--dry-run")
    assert live() == [None, before]

    admin(node, "release", "apply", file)
    assert live() == [web["digest"], api["digest"]]
    histories = [admin(node, "tag", "history", f"{name}/prod/{one}", "live") for one in ("web", "api")]
    assert len({history[0]["revision"] for history in histories}) == 1
    assert len(registry.referrer_list(f"{name}/prod/web", web["digest"])) == 1
    layer = registry.manifest(f"{name}/prod/api", "live").json()["layers"][0]["digest"]
    assert registry.blob(f"{name}/prod/api", layer).status == 200
    assert "already exists" in refused(node, "release", "apply", file)

    admin(cluster.nodes[2], "release", "rollback", name)
    assert live() == [None, before]
    assert "rolled back already" in refused(node, "release", "rollback", name)
    admin(node, "release", "apply", release(f"{name}-2", *tags))
    moved = artifacts.image(registry, f"{name}/prod/api", "live")["digest"]
    assert "has moved since" in refused(node, "release", "rollback", f"{name}-2")
    assert live() == [web["digest"], moved]


def test_a_file_applies_whole_and_reads_back():
    with Cluster(1) as cluster:
        node, file = cluster.nodes[0], Path("rules.toml")

        def actions(*flags):
            return [one["action"] for one in admin(node, "apply", "-f", file, *flags)["resources"]]

        for good, bad, line in [
            ("500MB", "lots", 9),
            ("keep_last", "keep_lats", 13),
            ("[[scan]]", "[[scam]]", 19),
            ('"push"', "push", 26),
        ]:
            file.write_text(RULES.replace(good, bad))
            assert f"line {line}" in refused(node, "apply", "-f", file)
        file.write_bytes(("\ufeff" + RULES).replace("\n", "\r\n").encode())
        assert actions("--dry-run") == ["create"] * 6
        assert admin(node, "get") == {}
        assert actions() == ["create"] * 6
        assert len({one["revision"] for one in admin(node, "audit", "list")}) == 1

        file.write_text(attempt(node, "--output", "table", "get").stdout)
        assert tomllib.loads(file.read_text()) == tomllib.loads(RULES)
        assert actions() == ["keep"] * 6
        file.write_text('[[quota]]\nrepositories = "a/*"\nlimit = "2 gib"\n')
        assert actions("--prune", "--yes") == ["update", "delete"]
        assert admin(node, "get", "quota") == {"quota": [{"repositories": "a/*", "limit": "2GiB"}]}
        upstream = '[[upstream]]\nname = "{}"\nurl = "http://127.0.0.1:1"\n{}\n'
        file.write_text(upstream.format("a", "default = true") + upstream.format("b", "default = true"))
        assert "second default" in refused(node, "apply", "-f", file)
        file.write_text(upstream.format("a", 'username = "ci"'))
        assert "add --replace" in refused(node, "apply", "-f", file, "--strict")
        admin(node, "apply", "-f", file, "--yes")
        file.write_text(upstream.format("a", 'username = "other"'))
        assert "add --replace" in refused(node, "apply", "-f", file)
        admin(node, "check")


def test_an_import_leaves_immutable_tags_and_retention_keeps_its_ties(cluster, name):
    node, registry = cluster.nodes[0], cluster.registry()
    pinned = artifacts.image(registry, name, "v1")["digest"]
    admin(node, "immutable", "add", name)
    write_layout("layout", [tar_of({"a": b"b"})])
    assert "conflict" in refused(node, "import", "layout", "--repository", name)
    admin(node, "import", "layout", "--repository", name, "--on-conflict", "overwrite")
    assert digest_of(registry, name, "v1") == pinned

    tags = [{"source": f"{name}:v1", "target": f"{name}/tied:{number}"} for number in range(3)]
    admin(node, "release", "apply", release(name, *tags))
    admin(node, "retention", "add", f"{name}/tied", "--keep-last", 1)
    assert admin(node, "retention", "run", f"{name}/tied")["deleted_tags"] == 0


def test_rest_needs_the_roles():
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        for repository in ("team/app", "private/app"):
            artifacts.image(node.registry(), repository, "b1")
        rules = {"retention": [{"repositories": "team/*", "keep_last": 1}]}
        Api(node).call("POST", "resources", rules, 403)
        root, dev = Api(node, add_user(node, "root", "admin")), Api(node, add_user(node, "dev", "push", "team/*"))
        admin(node, "auth", "enable")
        for method, path in [
            ("POST", "resources"),
            ("GET", "resources/quota"),
            ("POST", "retention/run"),
            ("GET", "releases"),
        ]:
            dev.call(method, path, rules if method == "POST" else None, 403)
        root.call("POST", "resources", rules)
        assert root.call("POST", "retention/run?dry_run=true")["kept_tags"] == 1
        root.call("DELETE", "resources/retention?name=team/*%20*")
        dev.get("repositories/private/app/-/images/b1/verdict", 403)
        assert dev.get("repositories/team/app/-/images/b1/verdict")["scans"][0]["state"] == "none"

        for source, target, status in [("private", "team", 403), ("team", "private", 403), ("team", "team", 200)]:
            document = {"name": "r1", "tag": [{"source": f"{source}/app:b1", "target": f"{target}/app:live"}]}
            dev.call("POST", "releases", document, status)
        # That would delete the tag.
        dev.call("POST", "releases/r1/rollback", status=403)
        assert root.call("POST", "releases/r1/rollback")["release"]["is_rolled_back"]
        assert root.get("releases")["releases"][0]["release"]["principal"] == "user:dev"
