"""One of everything that feature level 3 stores: accounts, rules, a release, secrets and snapshots. Nothing expires."""

import base64
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from compat import peer
from harness import artifacts
from harness.cluster import Node, binary, wait_for
from harness.logins import PASSWORD, basic, bearer, ping
from harness.registry import OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, Registry, descriptor, encode, expect, sha256
from harness.shell import run

ROOT = basic("root")
CVE, ALLOWED_CVE = "CVE-2026-0001", "CVE-2026-0002"
QUOTA_BYTES = 4096
HOOK_PATH, HOOK_HEADER = "/hook?key=hidden", "Bearer of the hook"
# Writes Trivy's report: the allowed finding for every image, and the other for those with its name in a blob.
SCANNER = f"""\
#!{sys.executable}
import json, pathlib, sys
if "convert" in sys.argv:
    sys.exit(pathlib.Path("sbom.json").write_text('{{"bomFormat": "CycloneDX"}}') == 0)
is_hit = any(b"{CVE}" in path.read_bytes() for path in pathlib.Path("image/blobs/sha256").iterdir())
ids = ["{ALLOWED_CVE}"] + ["{CVE}"] * is_hit
found = [{{"VulnerabilityID": id, "PkgName": "libold", "Severity": "CRITICAL"}} for id in ids]
pathlib.Path("report.json").write_text(json.dumps({{"SchemaVersion": 2, "Results": [{{"Vulnerabilities": found}}]}}))
"""
RELEASE = 'name = "shop-1"\n[[tag]]\nsource = "shop/staging:new"\ntarget = "shop/prod:live"\n'
RULES = ("immutable", "quota", "retention", "scan", "signature")
LISTS = ("user list", "group list", "robot list", "token list", "grant list", "release list", "audit retention")
DOCUMENTS = (*RULES, "grant", "membership", "trusted-key", "robot", "upstream", "sync")


def call(node: Node, command: str, *arguments: object, stdin: str = "") -> Any:
    words = ("--endpoints", node.grpc, "--output", "json", *command.split(), *arguments)
    return json.loads(run(binary("clusterctl"), *words, stdin=stdin))


def install_scanner(nodes: list[Node]) -> None:
    for node in nodes:
        program = node.directory / "scanner"
        program.write_text(SCANNER)
        program.chmod(0o755)
        node.environment["ARGOSY__SCAN__TRIVY"] = str(program)


def sign(registry: Registry, name: str, digest: str, key: ec.EllipticCurvePrivateKey) -> None:
    """As cosign does under a `.sig` tag."""
    payload = encode({"critical": {"image": {"docker-manifest-digest": digest}}})
    signature = base64.b64encode(key.sign(payload, ec.ECDSA(hashes.SHA256()))).decode()
    note = {"dev.cosignproject.cosign/signature": signature}
    layer = descriptor("application/vnd.dev.cosign.simplesigning.v1+json", payload, annotations=note)
    for data in (payload, b"{}"):
        registry.push_blob(name, data)
    body = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor(OCI_CONFIG, b"{}"), "layers": [layer]}
    registry.push_manifest(name, digest.replace(":", "-") + ".sig", encode(body))


def token_key_writes(node: Node) -> list[int]:
    """The audit events that stored token keys. A cluster that cannot decrypt its keys stores new ones."""
    assert ping(bearer(ROOT, node), node) == 200
    return [event["sequence"] for event in call(node, "audit list", "--action", "secret.put", "--target", "token-keys")]


def listings(node: Node) -> dict[str, Any]:
    return {"get": call(node, "get", *DOCUMENTS), **{command: call(node, command) for command in LISTS}}


class Population:
    """Fills an open cluster that has the scanner, while `peer` runs, and turns authentication on.

    `observe` gets each command with its output. `facts` is what a test needs to use the cluster later."""

    def __init__(self, node: Node, observe: Callable[[str, Any], None] = lambda *_: None) -> None:
        self.node, self.observe = node, observe
        self.registry: Registry = node.registry()
        self.snapshots: Path = node.directory / "snapshots"
        self.paths: list[str] = []
        self.facts: dict[str, Any] = {}

    def call(self, command: str, *arguments: object, stdin: str = "") -> Any:
        output = call(self.node, command, *arguments, stdin=stdin)
        self.observe(command, output)
        return output

    def file(self, name: str, text: str) -> Path:
        path: Path = self.node.directory / name
        path.write_text(text)
        return path

    def add_all(self) -> None:
        self.add_storage_rules()
        self.add_pull_rules()
        self.add_release()
        self.add_remotes()
        self.add_snapshots()
        self.add_accounts()

    def add_storage_rules(self) -> None:
        self.call("immutable add", "fixed/*", "v*")
        self.registry.image("fixed/app", "v1")
        self.registry.image("small/app", "v1", layers=4)
        self.call("quota set", "small/*", f"{QUOTA_BYTES}B")
        for tag in ("pr-1", "pr-2", "pr-3"):
            self.registry.image("ci/app", tag)
        self.call("retention add", "ci/*", "pr-*", "--keep-last", 1, "--keep-tags", "pr-1")
        self.call("audit retention", "--max-events", 100_000, "--max-age", "36500d")
        self.paths += ["/v2/fixed/app/manifests/v1", "/v2/small/app/manifests/v1", "/v2/ci/app/tags/list"]

    def add_pull_rules(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        pem = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
        sign(self.registry, "signed/app", self.registry.image("signed/app", "good").digest, key)
        self.registry.image("signed/app", "bad")
        self.call("signature set", "signed/*", "--key", self.file("cosign.pub", pem.decode()), "--require")
        for tag, text in (("good", ""), ("bad", CVE)):
            artifacts.image(self.registry, "scanned/app", tag, 100, text)
            self.call("scan run", f"scanned/app:{tag}")
        self.call("scan set", "scanned/*", "--block", "high", "--allow", f"{ALLOWED_CVE}=2999-01-01")
        self.paths += [f"/v2/{name}/app/manifests/{tag}" for name in ("signed", "scanned") for tag in ("good", "bad")]

    def add_release(self) -> None:
        self.facts["before_release"] = self.registry.image("shop/prod", "live").digest
        self.registry.image("shop/staging", "new")
        self.call("release apply", self.file("release.toml", RELEASE))
        self.paths.append("/v2/shop/prod/manifests/live")

    def add_remotes(self) -> None:
        login = ("--username", peer.USER, "--password-stdin")
        self.call("upstream add", "hub", peer.URL, "--max-idle", 0, *login, stdin=peer.PASSWORD)
        expect(self.registry.manifest("hub/cached", "v1"), 200)
        expect(self.registry.blob("hub/cached", sha256(peer.CONFIG)), 200)
        wait_for(lambda: call(self.node, "tag list", "hub/cached"), "the image is cached", 20)
        self.paths += [f"/v2/hub/cached/manifests/{sha256(peer.MANIFEST)}"]
        self.call("sync add", "base", "--from", peer.URL, "--repos", "synced", *login, stdin=peer.PASSWORD)
        options = ("--repos", "hooked/*", "--header", f"Authorization: {HOOK_HEADER}")
        self.facts["webhook_secret"] = self.call("webhook add", "hook", peer.URL + HOOK_PATH, *options)["secret"]
        self.registry.image("hooked/app", "pending")

    def add_snapshots(self) -> None:
        """The cluster is its own far side, under `far/`, and has imported only the full snapshot."""
        home = self.snapshots
        home.mkdir()
        self.call("snapshot keygen", "--out", home / "hq")
        self.call("snapshot keygen", "--encryption", "--out", home / "site")
        self.call("snapshot trust add", "hq", home / "hq.pub", "--repos", "far/*")

        def export(name: str, *options: object) -> dict[str, Any]:
            written = self.call(
                "snapshot export", "--key", home / "hq", "--repos", "air/*", "--to", home / name, *options
            )
            tags = self.registry.tag_names("air/app")
            digests = {tag: sha256(self.registry.manifest("air/app", tag).body) for tag in tags}
            return {"id": written["id"], "tags": digests}

        artifacts.attach(self.registry, "air/app", artifacts.index(self.registry, "air/app", "index", 100), "text/sbom")
        for tag in ("moved", "deleted"):
            self.registry.image("air/app", tag)
        full = export("full.tar")
        self.call("snapshot import", home / "full.tar", "--map", "air=far", "--receipt", home / "receipt.json")
        self.registry.image("air/app", "moved")
        expect(self.registry.manifest("air/app", "deleted", "DELETE"), 202)
        # Enough for a second part of the smallest size.
        artifacts.push(self.registry, "air/app", "added", (OCI_CONFIG, {}), [(OCI_LAYER, bytes(40_000))])
        self.facts["snapshots"] = {
            "full.tar": full,
            "delta.tar": export("delta.tar", "--since", home / "receipt.json"),
            "sealed.tar": export("sealed.tar", "--recipient", home / "site.pub", "--part-size", "64KiB"),
        }
        self.paths.append("/v2/far/app/tags/list")

    def add_accounts(self) -> None:
        for user in ("root", "ann"):
            self.call("user add", user, "--password-stdin", stdin=PASSWORD)
        self.call("group add", "devs", "ann")
        for grant in (("user:root", "admin", "*"), ("group:devs", "pull", "team/*"), ("anonymous", "pull", "fixed/*")):
            self.call("grant add", *grant)
        robot = self.call("robot add", "ci", "--expires", "never", "--description", "builds")
        self.call("grant add", "robot:ci", "create", "team/*")
        personal, revoked = (self.call("token create", "ann", "--expires", "never") for _ in range(2))
        self.call("token revoke", revoked["id"])
        self.facts["tokens"] = {"robot": robot["token"], "personal": personal["token"], "revoked": revoked["token"]}
        self.call("auth enable")
