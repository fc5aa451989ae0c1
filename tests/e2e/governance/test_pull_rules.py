"""What the scan and signature rules cover, whatever a pusher calls it. Real signers run in --full."""

import base64
import gzip
import json
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, padding, rsa

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.governance import denied, docker_push, refused
from harness.images import root_file_system, tar_of
from harness.logins import PASSWORD, add_user, bearer, caller
from harness.probes import admin
from harness.registry import OCI_CONFIG, OCI_EMPTY, OCI_INDEX, OCI_LAYER, descriptor, encode, expect, sha256
from harness.shell import run

BUNDLE, TOTO = "application/vnd.dev.sigstore.bundle.v0.3+json", "application/vnd.in-toto+json"
SIGN = "https://sigstore.dev/cosign/sign/v1"
CLEAN = """#!/bin/sh
echo '{"SchemaVersion": 2}' | tee report.json >sbom.json
"""


def write_public(key, file="key.pub"):
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    Path(file).write_bytes(key.public_key().public_bytes(serialization.Encoding.PEM, form))
    return file


@pytest.fixture
def key():
    key = ec.generate_private_key(ec.SECP256R1())
    write_public(key)
    return key


def bundle(registry, name, image, key, predicate=SIGN, scheme=None, is_declared=True):
    payload = encode({"subject": [{"digest": {"sha256": image["digest"][7:]}}], "predicateType": predicate})
    message = f"DSSEv1 {len(TOTO)} {TOTO} {len(payload)} ".encode() + payload
    signature = base64.b64encode(key.sign(message, *(scheme or [ec.ECDSA(hashes.SHA256())]))).decode()
    envelope = {"payload": base64.b64encode(payload).decode(), "payloadType": TOTO, "signatures": [{"sig": signature}]}
    notes = {"dev.sigstore.bundle.predicateType": predicate} if is_declared else {}
    layers = [(BUNDLE, encode({"dsseEnvelope": envelope}))]
    artifacts.push(registry, name, None, (OCI_EMPTY, {}), layers, artifactType=BUNDLE, subject=image, annotations=notes)


def runnable(registry, name, tag, types=(OCI_CONFIG, OCI_LAYER), layer=None, **fields):
    layer = layer or tar_of({"app": f"{tag} {types}".encode()})
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [sha256(layer)]}}
    return artifacts.push(registry, name, tag, (types[0], config), [(types[1], layer)], **fields)


def index_of(registry, name, tag, *children):
    body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children})
    registry.push_manifest(name, tag, body, OCI_INDEX)
    return descriptor(OCI_INDEX, body)


def statuses(cluster, name, reference):
    return {node.registry().manifest(name, reference).status for node in cluster.nodes}


def test_docker_runs_no_disguised_image_and_no_cached_copy(cluster, name, key, tmp_path):
    node, registry = cluster.nodes[1], cluster.registry()
    run("tar", "-C", root_file_system(tmp_path / "root", name), "-cf", "root.tar", ".")
    layer = Path("root.tar").read_bytes()
    plain = runnable(registry, name, "plain", layer=layer)
    runnable(registry, name, "untyped", ("", OCI_LAYER), layer)
    runnable(registry, name, "referrer", (OCI_EMPTY, "application/octet-stream"), layer, subject=plain)
    index_of(registry, name, "index", {**plain, "platform": {"os": "linux", "architecture": "amd64"}})
    images = [f"{node.host}/{name}:{tag}" for tag in ("plain", "untyped", "referrer", "index")]

    def docker_runs():
        command = ("docker", "run", "--rm", "--network=none", "--pull=always")
        return [run(*command, image, "/bin/busybox", "true", check=False) for image in images]

    try:
        assert [(done.returncode, done.stderr) for done in docker_runs() if done.returncode] == []
        for kind, *flags in (("scan", "--block", "high"), ("signature", "--key", "key.pub", "--require")):
            admin(node, kind, "set", name, *flags)
            assert all(done.returncode and f"the {kind} rule" in done.stderr for done in docker_runs()), kind
            run("docker", "push", images[0])
            admin(node, kind, "remove", name)
    finally:
        run("docker", "rmi", *images, check=False)


def test_an_index_is_refused_with_its_platforms_however_it_lists_them(tmp_path):
    (tmp_path / "trivy").write_text(CLEAN)
    (tmp_path / "trivy").chmod(0o755)
    with Cluster(
        1, f'[scan]\ntrivy = "{tmp_path}/trivy"\nimage_max_bytes = 50000\n[registry]\nsparse_indexes = true\n'
    ) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        good, bad = artifacts.image(registry, "app", None), artifacts.image(registry, "app", None, size=60_000)
        elsewhere = artifacts.image(registry, "other", None)
        data = base64.b64encode(registry.manifest("other", elsewhere["digest"]).body).decode()
        index_of(registry, "app", "good", index_of(registry, "app", None, good), elsewhere)
        index_of(registry, "app", "nested", good, index_of(registry, "app", None, bad))
        index_of(registry, "app", "embedded", good, {**elsewhere, "data": data})
        index_of(registry, "app", "linked", good, {**elsewhere, "urls": [f"{node.url}/v2/other/manifests/x"]})
        artifacts.chart(registry, "app", "1.0")
        admin(node, "scan", "set", "app", "--block", "high")
        wait_for(lambda: registry.manifest("app", "good").status == 200, "the scan of a nested platform", 30)
        assert bad["digest"] in denied(registry.manifest("app", "nested"))
        assert bad["digest"] in admin(node, "scan", "show", "app:nested")["refusal"]
        for tag in ("embedded", "linked"):
            assert elsewhere["digest"] in denied(registry.manifest("app", tag))
        expect(registry.manifest("app", "1.0"), 200)


def test_a_signature_is_found_behind_other_attachments_and_above_nested_indexes(cluster, name, key):
    registry = cluster.nodes[0].registry()
    image = artifacts.image(registry, name, None)
    outer = index_of(registry, name, "v1", index_of(registry, name, None, image))
    admin(cluster.nodes[0], "signature", "set", name, "--key", "key.pub", "--require")
    for number in range(100):
        bundle(registry, name, outer, key, f"https://example.com/{number}", is_declared=number % 4 == 0)
    assert statuses(cluster, name, "v1") == {403}
    bundle(registry, name, outer, key)
    assert statuses(cluster, name, image["digest"]) == statuses(cluster, name, "v1") == {200}


def test_attachments_are_readable_and_nothing_else_rides_along(cluster, name, key):
    node, registry = cluster.nodes[0], cluster.registry()
    image = artifacts.image(registry, name, "v1")
    bundle(registry, name, image, key)
    admin(node, "signature", "set", name, "--key", "key.pub", "--require")
    sbom = artifacts.push(registry, name, "sbom", (OCI_EMPTY, {}), [(OCI_LAYER, b'{"spdxVersion": 2}')], subject=image)
    assert (statuses(cluster, name, sbom["digest"]), statuses(cluster, name, "sbom")) == ({200}, {403})
    fallback = image["digest"].replace(":", "-")
    for children, status in (((sbom, image), 403), ((sbom,), 200)):
        index_of(registry, name, fallback, *children)
        assert statuses(cluster, name, fallback) == {status}
    Path("release.toml").write_text(f'name = "{name}"\n[[tag]]\nsource = "{name}:v1"\ntarget = "{name}-open:v1"')
    admin(node, "release", "apply", "release.toml", "--dry-run")

    archive = [("text/plain", gzip.compress(tar_of({"Chart.yaml": b""})))]
    for attach in (
        lambda: artifacts.push(registry, name, None, (artifacts.HELM_CONFIG, {}), archive, subject=image),
        lambda: runnable(registry, name, None, ("", "text/spdx"), subject=image),
        lambda: runnable(registry, name, image["digest"].replace(":", "-") + ".att"),
    ):
        digest = attach()["digest"]
        assert statuses(cluster, name, digest) == {403}
        assert f"referrer or attachment {digest}" in refused(node, "release", "apply", "release.toml")
        expect(registry.manifest(name, digest, "DELETE"), 202)


def test_keys_of_key_services_verify_and_others_are_refused_by_name(cluster, name):
    node, registry = cluster.nodes[0], cluster.registry()
    rsa_key, sha384, sha512 = rsa.generate_private_key(65537, 2048), hashes.SHA384(), hashes.SHA512()
    for key, *scheme in (
        (rsa_key, padding.PSS(padding.MGF1(sha512), padding.PSS.DIGEST_LENGTH), sha512),
        (rsa_key, padding.PKCS1v15(), sha384),
        (ec.generate_private_key(ec.SECP384R1()), ec.ECDSA(sha512)),
    ):
        admin(node, "signature", "set", name, "--key", write_public(key), "--require")
        bundle(registry, name, artifacts.image(registry, name, "v1"), key, scheme=scheme)
        assert statuses(cluster, name, "v1") == {200}
    for key, named in (
        (ec.generate_private_key(ec.SECP256K1()), "secp256k1"),
        (ed448.Ed448PrivateKey.generate(), "Ed448"),
        (rsa.generate_private_key(65537, 1024), "1024-bit RSA"),
    ):
        assert f"{named} keys are not supported" in refused(node, "signature", "set", name, "--key", write_public(key))


def test_only_an_exemption_from_every_rule_opens_a_refused_image(key):
    with Cluster(1) as cluster:
        node = cluster.nodes[0]
        other = artifacts.image(node.registry(), "app", "v1")["digest"]
        users = [add_user(node, *user) for user in (("reader", "pull"), ("ci", "admin"), ("signer", "create"))]
        admin(node, "group", "add", "signers", "signer")
        admin(node, "auth", "enable")

        def seen(method, agent):
            return [
                caller(one, node).manifest("app", "v1", method, headers={"User-Agent": agent}).status for one in users
            ]

        admin(node, "scan", "set", "app", "--block", "low")
        assert (seen("HEAD", "docker/28"), seen("GET", "cosign/v3")) == ([403, 404, 404], [403, 403, 403])
        assert (seen("HEAD", "oras/1"), seen("GET", "oras/1")) == ([403, 404, 404], [403, 403, 403])
        exempting = admin(node, "scan", "set", "app", "--block", "low", "--exempt", "group:signers")
        assert "now lets group:signers pull" in str(exempting["warnings"])
        assert (seen("HEAD", "cosign/v3"), seen("GET", "cosign/v3")) == ([403, 404, 200], [403, 403, 200])
        admin(node, "signature", "set", "app", "--key", "key.pub", "--require", "--exempt", "user:CI,user:reader")
        assert seen("GET", "cosign/v3") == [403, 403, 403]
        pushing, pulling, deleting = (
            caller(bearer(users[1], node, f"repository:app:{actions}"), node)
            for actions in ("pull,push", "pull", "pull,delete")
        )
        own = artifacts.image(pushing, "app", None)["digest"]
        assert [one.manifest("app", own).status for one in (pushing, pulling)] == [200, 403]
        assert (pushing.manifest("app", other).status, deleting.manifest("app", own, "HEAD").status) == (403, 403)
        assert admin(node, "signature", "list")[0]["exempt"] == ["user:ci", "user:reader"]
        assert "still exempts user:ci" in admin(node, "user", "remove", "ci")["warnings"][0]
        assert "everybody" in refused(node, "scan", "set", "app", "--exempt", "anonymous")


@pytest.mark.full
def test_real_signers_work_through_their_exemption(tmp_path):
    with Cluster() as cluster:
        node, other, _ = cluster.nodes
        home = {"COSIGN_PASSWORD": "", "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}
        for tag in ("cosign", "ed25519", "notation", "unsigned"):
            assert docker_push(f"{node.host}/prod/app:{tag}", {}).returncode == 0
        run("cosign", "generate-key-pair", **home)
        run("openssl", "genpkey", "-algorithm", "ed25519", "-out", "ed.pem")
        run("cosign", "import-key-pair", "--key", "ed.pem", "--output-key-prefix", "ed25519", **home)
        run("notation", "cert", "generate-test", "--default", "signer", **home)
        reader = add_user(node, "reader", "pull")
        logins = {name: add_user(node, name, "push") and ("-u", name, "-p", PASSWORD) for name in ("signer", "ci")}
        admin(node, "auth", "enable")
        keys = ("--key", "cosign.pub", "--key", "ed25519.pub", "--key", "notation/localkeys/signer.crt")
        admin(node, "signature", "set", "prod/*", *keys, "--require", "--exempt", "user:signer")

        def sign(user, tag):
            image = f"{other.host}/prod/app:{tag}"
            if tag == "notation":
                return run("notation", "sign", "--insecure-registry", *logins[user], image, check=False, **home)
            run("cosign", "login", other.host, *logins[user], **home)
            flags = ("--key", f"{tag}.key", "--tlog-upload=false", "--use-signing-config=false", "--yes")
            return run("cosign", "sign", *flags, image, check=False, **home)

        for tag in ("cosign", "ed25519", "notation"):
            assert sign("ci", tag).returncode != 0
            done = sign("signer", tag)
            assert done.returncode == 0, done.stderr
            assert {caller(reader, one).manifest("prod/app", tag).status for one in cluster.nodes} == {200}, tag
        denied(caller(reader, node).manifest("prod/app", "unsigned"))

        Path("sbom.json").write_text('{"spdxVersion": "SPDX-2.3"}')
        attach = ("attach", "--plain-http", "--artifact-type=application/spdx+json", "--format=json", *logins["ci"])
        attached = json.loads(run("oras", *attach, f"{node.host}/prod/app:cosign", "sbom.json", **home))
        run("oras", "pull", "--plain-http", "-u", "reader", "-p", PASSWORD, "-o", "out", attached["reference"], **home)
        assert Path("out/sbom.json").read_text() == Path("sbom.json").read_text()

        Path("release.toml").write_text('name = "r"\n[[tag]]\nsource = "prod/app:notation"\ntarget = "open/app:v1"')
        admin(node, "release", "apply", "release.toml")
        login = ("--plain-http", "--username", "ci", "--password", PASSWORD)
        run("helm", "create", "shop", **home)
        run("helm", "package", "shop", **home)
        run("helm", "push", *login, "shop-0.1.0.tgz", f"oci://{node.host}/prod", **home)
        assert "not signed" in run("helm", "pull", *login, f"oci://{node.host}/prod/shop", check=False, **home).stderr
        plain = ("--from-plain-http", "--to-plain-http")
        run("oras", "login", *login, other.host, **home)
        for _ in range(2):  # The second copy finds its manifest stored and refused.
            run("oras", "cp", *plain, f"{other.host}/open/app:v1", f"{other.host}/prod/copy:v1", **home)
        admin(node, "grant", "add", "user:ci", "maintain", "prod/*")
        deleted = run("oras", "manifest", "delete", "-f", *login, f"{node.host}/prod/app:unsigned", check=False, **home)
        assert "403" in deleted.stderr, deleted
