"""The steps of deploy/docs/from-harbor.md work as written, against a stand-in for Harbor."""

import json
import os
import re
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from harness import artifacts
from harness.cluster import Cluster, binary
from harness.logins import add_user, basic, caller
from harness.manual import sections
from harness.probes import admin, attempt
from harness.registry import OCI_EMPTY, OCI_INDEX, expect, sha256
from harness.remotes import client, tap
from harness.shell import run

PAGE = "from-harbor.md"
SECRET = "Secret0fTheRobot"
ROBOT = basic("robot$argosy", SECRET)
SBOM = "application/spdx+json"


class Harbor:
    """Adds Harbor's logins, referrers and pull policy to Docker's registry, which Harbor also puts behind a proxy.

    It follows src/server/middleware/v2auth and src/server/registry in Harbor 2.15.
    """

    def __init__(self, proxy):
        self.url, proxy.before = proxy.url, self.intercept
        self.may_read_catalog = True
        # The descriptors of signatures and other attachments, by the digest of their image.
        self.accessories = {}
        # The paths of the manifests that a project's deployment security refuses.
        self.refused = set()

    def intercept(self, exchange):
        url = urlsplit(exchange.path)
        query = parse_qs(url.query)
        if url.path == "/service/token":
            scopes = query.get("scope", []) if exchange.authorization == ROBOT else []
            respond(exchange, 200, {"token": ",".join(["issued", *scopes]), "expires_in": 1800})
        elif not self.allows(url.path, exchange.authorization):
            bearer = f'Bearer realm="{self.url}/service/token",service="harbor-registry"'
            is_basic = exchange.authorization or url.path == "/v2/_catalog"
            respond(exchange, 401, {"errors": [{"code": "UNAUTHORIZED", "message": "unauthorized"}]})
            exchange.headers["Www-Authenticate"] = 'Basic realm="harbor"' if is_basic else bearer
        elif "n" in query:
            respond(exchange, 400, {"errors": [{"message": "the stand-in lacks Harbor's paging, which n turns on"}]})
        elif url.path in self.refused:
            respond(exchange, 412, {"errors": [{"code": "PROJECTPOLICYVIOLATION", "message": "not signed"}]})
        elif "/referrers/" in url.path:
            listed = self.accessories.get(url.path.rpartition("/")[2], [])
            respond(exchange, 200, {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}, OCI_INDEX)

    def allows(self, path, authorization):
        if path == "/v2/_catalog":
            # No bearer token opens the catalog, whatever its scope.
            return authorization == ROBOT and self.may_read_catalog
        if (authorization or "").startswith("Bearer issued"):
            name = re.match(r"/v2/(.+)/(?:manifests|blobs|tags|referrers)/", path)
            return not name or f"repository:{name[1]}:pull" in authorization.split(",")
        return authorization == ROBOT


def respond(exchange, status, document, media_type="application/json"):
    body = json.dumps(document).encode()
    exchange.status, exchange.body = status, b"" if exchange.method == "HEAD" else body
    exchange.headers = {"Content-Type": media_type, "Content-Length": str(len(body))}


def block(section, language):
    """The only code block of this language under a heading of the page."""
    (found,) = [text for kind, text in sections(PAGE)[PAGE, section] if kind == language]
    return found


def on_loopback(text, url):
    """Replaces every URL, so that the test reaches no other host."""
    return re.sub(r"https?://[\w.-]+", url, text)


@pytest.fixture
def harbor(origin):
    with tap(origin) as proxy:
        yield Harbor(proxy)


@pytest.fixture
def node():
    with Cluster(1) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def follow(node, harbor, tmp_path):
    """Runs the commands of one section of the page."""
    (tmp_path / "harbor-secret").write_text(f"{SECRET}\n")
    variables = {"PATH": f"{Path(binary('clusterctl')).parent}:{os.environ['PATH']}", "CLUSTERCTL_ENDPOINTS": node.grpc}

    def commands(section, check=True):
        script = on_loopback(block(section, "sh"), harbor.url)
        return run("bash", "-ec", script, check=check, cwd=tmp_path, stdin="", **variables)

    return commands


def test_projects_and_images_move_as_the_page_says(origin, harbor, node, follow, tmp_path):
    far = client(origin)
    release = artifacts.index(far, "shop/api", "v1")
    signature_tag = release["digest"].replace(":", "-") + ".sig"
    signature = artifacts.image(far, "shop/api", signature_tag)
    sbom = artifacts.push(far, "shop/api", None, (OCI_EMPTY, {}), [(SBOM, b"{}")], artifactType=SBOM, subject=release)
    # Harbor also lists a cosign signature that has a tag and no subject.
    harbor.accessories[release["digest"]] = [signature, sbom]
    untagged = artifacts.image(far, "shop/api", None)
    for name, tag in (("shop/eu/web", "pr-1"), ("library/base", "1"), ("dockerhub/library/nginx", "1")):
        far.image(name, tag)
    cached = far.image("library/nginx", "upstream")

    ann, bob, eve = (add_user(node, name) for name in ("ann", "bob", "eve"))
    add_user(node, "admin", "admin")
    admin(node, "auth", "enable")
    (tmp_path / "projects.toml").write_text(on_loopback(block("Apply the settings", "toml"), origin))
    token = re.search(r"argosy_\S+", follow("Apply the settings"))[0]
    assert attempt(node, "diff", "-f", tmp_path / "projects.toml").returncode == 0

    follow("Copy the images")
    late = far.image("shop/api", "v2")
    assert attempt(node, "sync", "verify", "harbor").returncode == 1
    follow("Verify the copy")
    follow("Switch the name")
    assert admin(node, "sync", "status") == []

    owner, robot = caller(ann, node), caller(basic("shop.ci", token), node)
    assert owner.tag_names("shop/api") == [signature_tag, "v1", "v2"]
    for tag, digest in (("v1", release["digest"]), ("v2", late.digest), (signature_tag, signature["digest"])):
        assert sha256(expect(robot.manifest("shop/api", tag), 200).body) == digest
    expect(robot.blob("shop/api", sha256(late.layers[0])), 200)
    assert [one["digest"] for one in robot.referrer_list("shop/api", release["digest"])] == [sbom["digest"]]
    expect(robot.manifest("shop/api", untagged["digest"]), 404)
    assert not [one for one in admin(node, "repo", "list") if one["name"].startswith("dockerhub/")]

    robot.image("shop/api", "v3")
    caller(bob, node).image("shop/eu/web", "pr-2")
    assert "immutable" in expect(owner.request("DELETE", "/v2/shop/api/manifests/v1"), 403).body.decode()
    expect(caller(eve, node).manifest("shop/api", "v1"), 403)
    expect(caller(None, node).manifest("shop/api", "v1"), 401)
    expect(caller(None, node).manifest("library/base", "1"), 200)
    assert sha256(expect(caller(eve, node).manifest("dockerhub/library/nginx", "upstream"), 200).body) == cached.digest


def test_what_harbor_refuses_fails_the_copy(origin, harbor, node, follow):
    for tag in ("signed", "unsigned"):
        client(origin).image("shop/api", tag)

    harbor.may_read_catalog = False
    copied = follow("Copy the images", check=False)
    assert copied.returncode == 1
    assert "401 Unauthorized for the catalog" in copied.stdout
    assert attempt(node, "sync", "verify", "harbor").returncode == 1

    # A rule that names its repositories needs no catalog, and so keeps using bearer tokens.
    login = ("--username", "robot$argosy", "--password-stdin")
    named = ("named", "--from", harbor.url, "--repos", "shop/api", "--prefix", "named", *login)
    run(binary("clusterctl"), "--endpoints", node.grpc, "sync", "add", *named, stdin=SECRET)
    assert admin(node, "sync", "run", "named")["copied_tags"] == 2

    harbor.may_read_catalog, harbor.refused = True, {"/v2/shop/api/manifests/unsigned"}
    assert follow("Verify the copy", check=False).returncode == 1
    assert "412" in attempt(node, "sync", "status", "harbor").stdout
    assert node.registry().tag_names("shop/api") == ["signed"]

    harbor.refused.clear()
    verified = follow("Verify the copy", check=False)
    assert verified.returncode == 1
    assert "library/*: it matches no repository" in verified.stdout + verified.stderr
    admin(node, "sync", "add", "harbor", "--from", harbor.url, "--repos", "shop/*", "--replace")
    assert follow("Verify the copy", check=False).returncode == 0
