"""The ways around a rule that a pusher might try."""

import pytest

from harness import artifacts, pki
from harness.cluster import Cluster, wait_for
from harness.governance import denied, refused
from harness.logins import add_robot, caller, remote
from harness.probes import admin, attempt, wait_for_level
from harness.registry import OCI_CONFIG, OCI_MANIFEST, descriptor, encode, expect, sha256
from harness.signatures import cosign, public_key


@pytest.fixture(scope="module")
def secured():
    """Two nodes, of which only the first knows where the scanner's database is."""
    with Cluster(2, start=False) as cluster:
        cluster.nodes[0].environment["ARGOSY__SCAN__DATABASE"] = "security/trivy-db:2"
        cluster.start()
        wait_for_level(cluster.nodes[0], 8)
        admin(cluster.nodes[0], "auth", "enable")
        yield cluster.nodes


def test_no_header_exempts_and_the_refusal_says_what_does(secured, name, tmp_path):
    node = secured[0]
    pusher, reader = (caller(add_robot(node, f"{name}-{role}", role, name), node) for role in ("push", "pull"))
    artifacts.image(pusher, name, "v1")
    rule = ("signature", "set", name, "--key", public_key(pki.issue(tmp_path, "key")), "--require")
    admin(node, *rule)
    for agent in ("cosign/v3", "notation/1", "oras/1"):
        assert f"--exempt robot:{name}-push" in denied(pusher.manifest(name, "v1", headers={"User-Agent": agent}))
        assert pusher.manifest(name, "v1", "HEAD", headers={"User-Agent": agent}).status != 200
    assert "--exempt" not in denied(reader.manifest(name, "v1"))
    admin(node, *rule, "--exempt", f"robot:{name}-push")
    expect(pusher.manifest(name, "v1"), 200)


@pytest.mark.parametrize(
    ("role", "is_immutable", "may_remove"),
    [("create", False, False), ("push", True, False), ("push", False, True), ("maintain", True, True)],
)
def test_who_may_remove_a_signature(secured, name, tmp_path, role, is_immutable, may_remove):
    node = secured[0]
    token = admin(node, "robot", "add", name)["token"]
    admin(node, "grant", "add", f"robot:{name}", role, name)
    if is_immutable:
        admin(node, "immutable", "add", name, "v*")
    registry = caller(add_robot(node, f"{name}-signer", role, name), node)
    image = artifacts.image(registry, name, "v1")
    cosign(registry, name, image, pki.issue(tmp_path, "key"))
    tag = image["digest"].replace(":", "-") + ".sig"
    first = registry.manifest(name, tag)
    (entry,) = first.json()["layers"]
    other = {**entry, "annotations": {"dev.cosignproject.cosign/signature": "b3RoZXI="}}

    def store(*layers, **headers):
        body = encode({**first.json(), "layers": layers})
        return registry.request("PUT", f"/v2/{name}/manifests/{tag}", {"Content-Type": OCI_MANIFEST, **headers}, body)

    expect(store(entry, other, **{"If-None-Match": "*"}), 412)
    expect(store(entry, other), 201)
    copied = remote(node.url, token, "tag", "copy", f"{name}@{sha256(first.body)}", f"{name}:{tag}")
    assert (copied.returncode == 0) == may_remove, copied.stderr
    # With a real layer beside the signatures, a signature rule would refuse the manifest as an unsigned image.
    layer = registry.manifest(name, "v1").json()["layers"][0]
    assert store(entry, other, layer).status == (201 if may_remove else 403)
    assert store(other).status == (201 if may_remove else 403)


def test_a_signature_stays_readable_if_its_config_lists_only_some_layers(secured, name, tmp_path):
    node = secured[0]
    registry = caller(add_robot(node, name, "create", name), node)
    image = artifacts.image(registry, name, "v1")
    key = pki.issue(tmp_path, "key")
    cosign(registry, name, image, key)
    admin(node, "signature", "set", name, "--key", public_key(key), "--require")
    tag = image["digest"].replace(":", "-") + ".sig"
    first = registry.manifest(name, tag).json()
    payload = b'{"critical": "of another signer"}'
    added = {**first["layers"][0], "digest": sha256(payload), "size": len(payload)}
    registry.push_blob(name, payload)

    def store(*diff_ids):
        config = encode({"rootfs": {"type": "layers", "diff_ids": diff_ids}})
        registry.push_blob(name, config)
        body = encode({**first, "config": descriptor(OCI_CONFIG, config), "layers": [*first["layers"], added]})
        return registry.request("PUT", f"/v2/{name}/manifests/{tag}", {"Content-Type": OCI_MANIFEST}, body)

    denied(store(added["digest"], sha256(b"a layer that a runtime has")))
    expect(store(added["digest"]), 201)
    expect(registry.manifest(name, tag), 200)
    expect(registry.manifest(name, "v1"), 200)


def test_only_exact_grants_write_the_scanners_database_on_any_node(secured):
    node, database = secured[0], "security/trivy-db"
    wide, owner = add_robot(node, "wide", "maintain", "*"), add_robot(node, "owner", "owner", "security/*")
    exact = add_robot(node, "exact", "push", database)
    wait_for(lambda: admin(secured[1], "audit", "list", "--action", "scan-source.*"), "the setting is recorded", 10)
    for one in secured:
        artifacts.image(caller(exact, one), database, "2")
        for login in (wide, owner):
            registry = caller(login, one)
            assert "scanner's database" in denied(registry.request("POST", f"/v2/{database}/blobs/uploads/"))
            denied(registry.manifest(database, "2", "DELETE"))
            expect(registry.manifest(database, "2"), 200)
    refused(secured[1], "auth", "can-i", "robot:wide", "push", database)
    assert "scanner's database" in attempt(node, "grant", "list", database).stderr


def test_an_owners_rules_skip_the_scanners_database(secured):
    node, names = secured[0], ("security/trivy-db", "security/tool")
    wait_for(lambda: admin(node, "audit", "list", "--action", "scan-source.*"), "the setting is recorded", 10)
    token = admin(node, "robot", "add", "ruler")["token"]
    admin(node, "grant", "add", "robot:ruler", "owner", "security/*")
    registry = caller(add_robot(node, "updater", "admin", "*"), node)

    def owner(*words):
        done = remote(node.url, token, *words)
        assert done.returncode == 0, done.stderr
        return done.stderr

    untagged = {name: artifacts.image(registry, name, "old")["digest"] for name in names}
    for name in names:
        artifacts.image(registry, name, "old")
        artifacts.image(registry, name, "fixed")
    owner("immutable", "add", "security/*", "fixed")
    owner("retention", "add", "security/*", "old", "--keep-tags", "nothing")
    owner("retention", "run", "security/*")
    assert [registry.manifest(name, "old").status for name in names] == [200, 404]
    assert [registry.manifest(name, "fixed", "DELETE").status for name in names] == [202, 403]
    owner("manifest", "delete", "security/*", "--untagged")
    assert [registry.manifest(name, untagged[name]).status for name in names] == [200, 404]
    assert "allows only pulls" in owner("grant", "add", "authenticated", "push", names[0])


def test_a_teams_name_never_comes_from_the_default_upstream(cluster, name):
    for repository in ("shop/worker", "library/nginx"):
        artifacts.image(cluster.registry(), f"{name}/{repository}", "v1")
    with Cluster(1) as cache:
        node, registry = cache.nodes[0], cache.registry()
        admin(node, "upstream", "add", "hub", cluster.nodes[0].url, "--default")
        expect(registry.manifest(f"{name}/shop/worker", "v1"), 200)
        for role, pattern in (("create", f"{name}/shop/*"), ("push", "*"), ("pull", f"{name}/library/*")):
            admin(node, "grant", "add", "authenticated", role, pattern)
        names = (f"{name}/shop/worker", f"hub/{name}/shop/worker", f"{name}/library/nginx")
        assert [registry.manifest(one, "v1").status for one in names] == [404, 200, 200]


def test_a_host_pattern_is_never_widened():
    host = "registry.example.com"
    with Cluster(1, start=False) as cluster:
        (node,) = cluster.nodes
        node.environment["ARGOSY__HTTP__EXTERNAL_URL"] = f"https://{host}"
        cluster.start()
        admin(node, "robot", "add", "ci")
        for command in (("grant", "add", "anonymous", "pull"), ("token", "create", "robot:ci", "--repos")):
            error = refused(node, *command, f"{host}/*")
            assert "'*'" in error
            assert f"'{host}/{host}/*'" in error
        for pattern in (f"{host}/{host}/*", f"{host}/team/*"):
            admin(node, "grant", "add", "anonymous", "pull", pattern)
        assert [grant["repositories"] for grant in admin(node, "grant", "list")] == [f"{host}/*", "team/*"]
