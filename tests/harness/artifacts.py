"""Images with real configs, charts and attachments, pushed as their tools would."""

import gzip
import random
from typing import Any

from .images import tar_of
from .registry import OCI_CONFIG, OCI_EMPTY, OCI_INDEX, OCI_LAYER, OCI_MANIFEST, Registry, descriptor, encode, sha256

HELM_CONFIG = "application/vnd.cncf.helm.config.v1+json"


def push(
    registry: Registry, name: str, tag: str | None, config: tuple[str, Any], layers: list[Any], **fields: Any
) -> dict[str, Any]:
    """`config` and `layers` are media types with content. Returns the manifest's descriptor."""
    blobs = [(config[0], encode(config[1])), *layers]
    for _, data in blobs:
        registry.push_blob(name, data)
    first, *rest = [descriptor(*blob) for blob in blobs]
    body = encode({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": first, "layers": rest, **fields})
    registry.push_manifest(name, tag, body)
    result: dict[str, Any] = descriptor(OCI_MANIFEST, body)
    return result


def image(
    registry: Registry, name: str, tag: str | None, size: int = 1000, text: str = "", architecture: str = "amd64"
) -> dict[str, Any]:
    """`text` goes everywhere that a client can write."""
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Entrypoint": ["/app"], "Env": [f"NOTE={text}"], "Labels": {f"label{text}": text}},
        "history": [{"created_by": "ENV A=b", "empty_layer": True}, {"created_by": f"COPY app / {text}"}],
    }
    layers = [(OCI_LAYER, random.randbytes(size))]
    pushed = push(registry, name, tag, (OCI_CONFIG, config), layers, annotations={f"note{text}": text})
    return {**pushed, "platform": {"os": "linux", "architecture": architecture}}


def index(registry: Registry, name: str, tag: str | None, size: int = 1000) -> dict[str, Any]:
    children = [image(registry, name, None, size, architecture=one) for one in ("amd64", "arm64")]
    body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children})
    registry.push_manifest(name, tag, body, OCI_INDEX)
    result: dict[str, Any] = descriptor(OCI_INDEX, body)
    return result


def attach(registry: Registry, name: str, subject: dict[str, Any], artifact_type: str) -> None:
    layers = [(artifact_type, random.randbytes(300))]
    push(registry, name, None, (OCI_EMPTY, {}), layers, artifactType=artifact_type, subject=subject)


def chart(registry: Registry, name: str, version: str) -> None:
    config = {"name": name.rpartition("/")[2], "version": version, "appVersion": "4.2", "description": "The shop"}
    layers = [("application/vnd.cncf.helm.chart.content.v1.tar+gzip", random.randbytes(4000))]
    push(registry, name, version.replace("+", "_"), (HELM_CONFIG, config), layers)


def built_index(registry: Registry, name: str, tag: str, root: bytes = b"") -> list[str]:
    """An index as BuildKit makes it, with two platforms and an attestation, that a runtime can unpack.

    `root` is a further layer, as a tar file. Returns the digests of the index, amd64, arm64 and the attestation.
    """
    children = []
    for architecture in ("amd64", "arm64"):
        layers = [*filter(None, [root]), tar_of({"build": random.randbytes(16).hex().encode()})]
        platform = {"os": "linux", "architecture": architecture}
        config = {**platform, "config": {}, "rootfs": {"type": "layers", "diff_ids": list(map(sha256, layers))}}
        packed = [(OCI_LAYER, gzip.compress(layer, 1)) for layer in layers]
        children.append({**push(registry, name, None, (OCI_CONFIG, config), packed), "platform": platform})
    unknown, statement = {"os": "unknown", "architecture": "unknown"}, encode({"subject": children[0]["digest"]})
    config = {**unknown, "rootfs": {"type": "layers", "diff_ids": [sha256(statement)]}}
    attestation = push(registry, name, None, (OCI_CONFIG, config), [("application/vnd.in-toto+json", statement)])
    annotations = {
        "vnd.docker.reference.type": "attestation-manifest",
        "vnd.docker.reference.digest": children[0]["digest"],
    }
    children.append({**attestation, "platform": unknown, "annotations": annotations})
    body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children})
    registry.push_manifest(name, tag, body, OCI_INDEX)
    return [sha256(body), *(child["digest"] for child in children)]
