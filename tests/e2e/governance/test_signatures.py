"""Signature rules. Real cosign runs in --full; the envelopes of the gate are made here."""

import datetime
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives import serialization

from harness import artifacts, pki
from harness.cluster import Cluster, wait_for
from harness.governance import denied, digest_of, docker_pull, docker_push, refused
from harness.images import tar_of
from harness.logins import PASSWORD, add_user
from harness.probes import admin, leader_of, samples
from harness.registry import OCI_CONFIG, OCI_EMPTY, encode, expect
from harness.shell import run
from harness.signatures import base64_of, cosign, public_key


def notation(registry, name, image, chain, claimed=None, expires_in_days=1):
    expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=expires_in_days)
    critical = {"io.cncf.notary.signingScheme": "notary.x509", "io.cncf.notary.expiry": expiry.isoformat()}
    header = {"cty": "application/vnd.cncf.notary.payload.v1+json", "crit": list(critical), **critical}
    key = jwt.Key.load(chain[0].key, "ES256")
    parts = jwt.encode({"targetArtifact": claimed or image}, key, headers=header).split(".")
    envelope = dict(zip(("protected", "payload", "signature"), parts, strict=True))
    envelope["header"] = {"x5c": [base64_of(one.certificate.public_bytes(serialization.Encoding.DER)) for one in chain]}
    layers = [("application/jose+json", encode(envelope))]
    kind = "application/vnd.cncf.notary.signature"
    return artifacts.push(registry, name, None, (OCI_EMPTY, {}), layers, artifactType=kind, subject=image)["digest"]


def test_only_a_trusted_signature_of_this_very_image_counts(cluster, name, tmp_path):
    node, registry = cluster.nodes[0], cluster.registry()
    key, ca, other = (pki.issue(tmp_path, one) for one in ("key", "ca", "other"))
    leaf = pki.issue(tmp_path, "leaf", ca)
    assert "private key" in refused(node, "signature", "set", name, "--key", key.key_file)
    admin(node, "signature", "set", name, "--key", public_key(key), "--key", ca.file, "--require")
    index, image = artifacts.index(registry, name, "v1"), artifacts.image(registry, name, "v2")

    def statuses(tag):
        return {one.registry().manifest(name, tag).status for one in cluster.nodes}

    assert f"the signature rule {name}" in denied(registry.manifest(name, "v1"))
    for forge in (
        lambda: cosign(registry, name, index, other),
        lambda: cosign(registry, name, index, key, claimed=image),
        lambda: notation(registry, name, index, [pki.issue(tmp_path, "forged", other), other, ca]),
        lambda: notation(registry, name, index, [leaf, ca], claimed=image),
        lambda: notation(registry, name, index, [leaf, ca], expires_in_days=-1),
    ):
        forge()
        assert statuses("v1") == {403}
    assert "no trusted key" in refused(node, "signature", "verify", f"{name}:v1")

    Path("release.toml").write_text(f'name = "{name}"\n[[tag]]\nsource = "{name}:v1"\ntarget = "{name}-open:v1"')
    assert "not signed" in refused(node, "release", "apply", "release.toml")
    layers = [("application/octet-stream", tar_of({"app": b"a file system"}))]
    disguised = artifacts.push(registry, name, None, (OCI_CONFIG, {}), layers, subject=image)
    assert statuses(disguised["digest"]) == {403}

    cosign(registry, name, index, key)
    platform = registry.manifest(name, "v1").json()["manifests"][0]["digest"]
    assert (statuses("v1"), statuses(platform), statuses("v2")) == ({200}, {200}, {403})
    expect(registry.manifest(name, index["digest"].replace(":", "-") + ".sig", "DELETE"), 202)
    assert statuses("v1") == statuses(platform) == {403}
    notation(registry, name, image, [leaf, ca])
    assert statuses("v2") == {200}
    assert admin(node, "signature", "verify", f"{name}:v2")[0]["format"] == "notation"


def test_a_repeated_refusal_reads_no_referrer_again(cluster, name, tmp_path):
    node, registry = cluster.nodes[0], cluster.nodes[0].registry()
    ca, other = pki.issue(tmp_path, "ca"), pki.issue(tmp_path, "other")
    admin(node, "signature", "set", name, "--key", ca.file, "--require")
    image = artifacts.image(registry, name, "v1")
    for _ in range(10):
        notation(registry, name, image, [other])

    def reads(status):
        def total():
            return sum(value for key, value in samples(node).items() if key.startswith("argosy_registry_reads{"))

        before = total()
        expect(registry.manifest(name, "v1"), status)
        return total() - before

    assert reads(403) >= 20
    assert reads(403) < 10
    notation(registry, name, image, [pki.issue(tmp_path, "leaf", ca), ca])
    reads(200)


def test_a_cache_verifies_what_its_upstream_has(cluster, name, tmp_path):
    key, origin = pki.issue(tmp_path, "key"), cluster.registry()
    signed = artifacts.index(origin, name, "signed")
    cosign(origin, name, signed, key)
    artifacts.image(origin, name, "unsigned")
    with Cluster(1) as cache:
        node, registry = cache.nodes[0], cache.registry()
        admin(node, "upstream", "add", "up", cluster.nodes[0].url)
        admin(node, "signature", "set", "up/*", "--key", public_key(key), "--require")
        denied(registry.manifest(f"up/{name}", "unsigned"))
        platform = expect(registry.manifest(f"up/{name}", "signed"), 200).json()["manifests"][0]["digest"]
        expect(registry.manifest(f"up/{name}", platform), 200)


def test_the_dry_run_of_a_release_fetches_signatures_from_the_upstream(cluster, name, tmp_path):
    key, origin = pki.issue(tmp_path, "key"), cluster.registry()
    cosign(origin, name, artifacts.image(origin, name, "v1"), key)
    with Cluster(1) as cache:
        node, registry = cache.nodes[0], cache.registry()
        admin(node, "upstream", "add", "up", cluster.nodes[0].url)
        admin(node, "signature", "set", "prod/*", "--key", public_key(key), "--require")
        expect(registry.manifest(f"up/{name}", "v1"), 200)
        wait_for(lambda: admin(node, "upstream", "list")[0]["cached_manifests"], "the image is cached", 10)
        Path("release.toml").write_text(f'name = "r"\n[[tag]]\nsource = "up/{name}:v1"\ntarget = "prod/app:v1"')
        plan = admin(node, "release", "apply", "release.toml", "--dry-run")["plan"]
        expect(registry.manifest("prod/app", "v1"), 404)
        admin(node, "release", "apply", "release.toml", "--plan", plan["id"], "--strict")
        expect(registry.manifest("prod/app", "v1"), 200)


@pytest.mark.full
def test_docker_pulls_only_what_cosign_signed():
    with Cluster() as cluster:
        node, home = cluster.nodes[0], {"COSIGN_PASSWORD": "", "HOME": str(Path.cwd())}
        run("cosign", "generate-key-pair", **home)
        admin(node, "signature", "set", "prod/*", "--key", "cosign.pub", "--require")
        admin(node, "immutable", "add", "prod/*")
        for tag in ("true", "false", "unsigned"):
            assert docker_push(f"{node.host}/prod/app:{tag}", {}).returncode == 0
            assert "not signed" in docker_pull(f"{node.host}/prod/app:{tag}")

        add_user(node, "ci", "admin")
        admin(node, "grant", "add", "anonymous", "pull", "*")
        admin(node, "auth", "enable")
        run("cosign", "login", node.host, "--username", "ci", "--password-stdin", stdin=PASSWORD, **home)
        flags = ("--key", "cosign.key", "--tlog-upload=false", "--use-signing-config=false", "--yes")
        early = run("cosign", "sign", *flags, f"{node.host}/prod/app:true", check=False, **home)
        assert "--exempt user:ci" in early.stderr
        admin(node, "signature", "set", "prod/*", "--key", "cosign.pub", "--require", "--exempt", "user:ci")
        for is_bundle, shown in (("true", "cosign bundle"), ("false", "cosign")):
            image, form = f"{node.host}/prod/app:{is_bundle}", f"--new-bundle-format={is_bundle}"
            run(
                "cosign",
                "sign",
                "--key",
                "cosign.key",
                "--tlog-upload=false",
                "--use-signing-config=false",
                "--yes",
                form,
                image,
                **home,
            )
            run("cosign", "verify", "--key", "cosign.pub", "--insecure-ignore-tlog", form, image, **home)
            assert admin(node, "signature", "verify", f"prod/app:{is_bundle}")[0]["format"] == shown

        # An attestation by the same key is no signature.
        Path("claim.json").write_text("{}")
        run("cosign", "attest", *flags, "--predicate", "claim.json", f"{node.host}/prod/app:unsigned", **home)
        leader_of(cluster.nodes).kill()
        for one in cluster.running():
            one.wait_ready()
            assert digest_of(one.registry(), "prod/app", "true")
            assert [docker_pull(f"{one.host}/prod/app:{tag}") for tag in ("true", "false")] == ["", ""]
            assert "not signed" in docker_pull(f"{one.host}/prod/app:unsigned")
