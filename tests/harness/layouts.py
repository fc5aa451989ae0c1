"""Writes an OCI layout with any manifests."""

from pathlib import Path
from typing import Any

from .registry import OCI_MANIFEST, descriptor, encode, sha256


class Layout:
    """The methods that store something return its descriptor."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.entries: list[Any] = []
        (directory / "blobs/sha256").mkdir(parents=True)

    def blob(self, media_type: str, content: bytes) -> Any:
        (self.directory / "blobs" / sha256(content).replace(":", "/")).write_bytes(content)
        return descriptor(media_type, content)

    def manifest(self, media_type: str = OCI_MANIFEST, **fields: object) -> Any:
        return self.blob(media_type, encode({"schemaVersion": 2, "mediaType": media_type, **fields}))

    def add(self, manifest: Any, tag: str | None = None) -> None:
        self.entries.append(manifest | ({"annotations": {"org.opencontainers.image.ref.name": tag}} if tag else {}))

    def save(self) -> None:
        (self.directory / "index.json").write_bytes(encode({"schemaVersion": 2, "manifests": self.entries}))
        (self.directory / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')
