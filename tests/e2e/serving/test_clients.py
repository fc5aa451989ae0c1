"""Requests of ordinary clients: ollama, Charliecloud, Sigstore tools and partial pulls."""

import email
import json
import random
from urllib.parse import urlencode

import pytest

from harness.cluster import Cluster
from harness.registry import OCI_EMPTY, OCI_MANIFEST, descriptor, encode, expect, sha256
from harness.repeatable import STABLE_LEADER
from harness.shell import run
from operating import clusterctl

BUNDLE = "application/vnd.dev.sigstore.bundle+json; version=0.2"


@pytest.fixture(scope="module")
def cluster():
    """Node 1 has the defaults, node 2 absolute URLs, node 3 an external URL."""
    with Cluster(3, "[limits]\npage_max = 7\n", start=False) as cluster:
        for node in cluster.nodes:
            node.environment = dict(STABLE_LEADER)
        cluster.nodes[1].environment["ARGOSY__HTTP__ABSOLUTE_URLS"] = "1"
        cluster.nodes[2].environment["ARGOSY__HTTP__EXTERNAL_URL"] = "https://registry.example/"
        cluster.start()
        yield cluster


def referrer(registry, name, config_type, **fields):
    subject = registry.image(name, "v1")
    registry.push_blob(name, b"{}")
    manifest = {"schemaVersion": 2, "config": descriptor(config_type, b"{}"), "layers": [], **fields}
    return subject.digest, encode({**manifest, "subject": descriptor(OCI_MANIFEST, subject.body)})


def listed_types(registry, name, subject, query=""):
    return [entry["artifactType"] for entry in registry.referrer_list(name, subject, query)]


def test_an_unusable_mount_source_or_a_bare_digest_opens_an_upload(cluster):
    registry = cluster.registry()
    for query in ("from=library%2F&mount=", "digest="):
        data = random.randbytes(100)
        expect(registry.finish(registry.start("a/b", query + sha256(data)), sha256(data), data), 201)
    expect(registry.request("POST", f"/v2/a/b/blobs/uploads/?digest={sha256(b'')}", body=b""), 201)


def test_locations_are_complete_urls_on_request(cluster):
    proxied = {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "proxy.example:8443"}
    first, second, third = cluster.nodes
    digest = first.registry().push_blob("a/b")
    for node, headers, origin in (
        (first, proxied, ""),
        (second, {}, second.url),
        (second, proxied, "https://proxy.example:8443"),
        (third, proxied, "https://registry.example"),
    ):
        started = node.registry().request("POST", "/v2/a/b/blobs/uploads/", headers)
        assert started.header("Location").startswith(f"{origin}/v2/a/b/blobs/uploads/")
        response = node.registry().blob("a/b", digest, headers=headers)
        location = response.header("Location")
        assert ("Forwarded" in (response.header("Vary") or "")) == (node is cluster.nodes[1])
        assert location == (f"{origin}/v2/a/b/blobs/{digest}" if origin else None)


@pytest.mark.parametrize(("config_type", "fields"), [(OCI_EMPTY, {"artifactType": BUNDLE}), (BUNDLE, {})])
def test_referrers_keep_their_type_whole(cluster, config_type, fields):
    registry = cluster.registry()
    name = registry.repository()
    subject, body = referrer(registry, name, config_type, **fields)
    registry.push_manifest(name, None, body)
    for node in cluster.nodes:
        assert listed_types(node.registry(), name, subject, urlencode({"artifactType": BUNDLE})) == [BUNDLE]
    assert listed_types(registry, name, subject, urlencode({"artifactType": BUNDLE.split(";")[0]})) == []


def test_irregular_manifests_come_back_and_keep_their_blobs(cluster):
    registry = cluster.registry()
    image = registry.image("a/irregular", push=False)
    manifest = json.loads(image.body)
    manifest["layers"][0]["mediaType"] = "report"
    for body in (encode({**manifest, "mediaType": None}), encode({"schemaVersion": 2, "config": manifest["config"]})):
        assert registry.manifest("a/irregular", registry.push_manifest("a/irregular", None, body)).body == body
    expect(registry.blob("a/irregular", sha256(image.layers[0]), "DELETE"), 405)
    clusterctl(cluster.nodes[0], "check")


@pytest.mark.parametrize("protocol", ["--http1.1", "--http2-prior-knowledge"])
def test_several_ranges_are_multipart(cluster, protocol, tmp_path):
    data, node = random.randbytes(3 << 20), cluster.nodes[0]
    url = f"{node.url}/v2/a/b/blobs/{node.registry().push_blob('a/b', data)}"
    spans = [(len(data) - 40, len(data) - 1), (0, 0), (100, 1_200_000)]
    ranges = ",".join(f"{first}-{last}" for first, last in spans)
    kind = run("curl", "-fsS", protocol, "-r", ranges, "-o", tmp_path / "body", "-w", "%{content_type}", url)
    parts = email.message_from_bytes(f"Content-Type: {kind}\r\n\r\n".encode() + (tmp_path / "body").read_bytes())
    assert [(part["Content-Range"], part.get_payload(decode=True)) for part in parts.get_payload()] == [
        (f"bytes {first}-{last}/{len(data)}", data[first : last + 1]) for first, last in spans
    ]


def test_lists_without_n_are_whole(cluster):
    registry = cluster.registry()
    image, tags = registry.image("a/tags"), [f"build-{number:03}" for number in range(600)]
    for start in range(0, len(tags), 10):
        query = "&".join(f"tag={tag}" for tag in tags[start : start + 10])
        registry.push_manifest("a/tags", f"{image.digest}?{query}", image.body)
    assert (registry.tag_names("a/tags"), registry.tags("a/tags").header("Link")) == (tags, None)
    assert registry.tag_names("a/tags", "last=build-009") == tags[10:]
    assert registry.tag_names("a/tags", "n=100") == tags[:7]
    names = [f"many/{number}" for number in range(9)]
    for name in names:
        registry.image(name, "v1", layers=0)
    assert set(names) <= set(registry.request("GET", "/v2/_catalog").json()["repositories"])
