"""Signatures in cosign's tag format, made without cosign."""

import base64
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from .pki import Identity
from .registry import OCI_CONFIG, OCI_MANIFEST, Registry, descriptor, encode


def base64_of(data: bytes) -> str:
    return base64.b64encode(data).decode()


def public_key(identity: Identity) -> Path:
    file = identity.file.with_suffix(".pub")
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    file.write_bytes(identity.key.public_key().public_bytes(serialization.Encoding.PEM, form))
    return file


def cosign(registry: Registry, name: str, image: Any, signer: Identity, claimed: Any = None) -> Any:
    payload = encode({"critical": {"image": {"docker-manifest-digest": (claimed or image)["digest"]}}})
    note = {"dev.cosignproject.cosign/signature": base64_of(signer.key.sign(payload, ec.ECDSA(hashes.SHA256())))}
    layer = descriptor("application/vnd.dev.cosign.simplesigning.v1+json", payload, annotations=note)
    for data in (payload, b"{}"):
        registry.push_blob(name, data)
    body = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor(OCI_CONFIG, b"{}"), "layers": [layer]}
    return registry.push_manifest(name, image["digest"].replace(":", "-") + ".sig", encode(body))
