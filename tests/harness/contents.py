"""What a registry must serve, and a client that checks it while trusting only one CA."""

import base64
import http.client
import json
import socket
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from .cluster import Node
from .registry import OCI_MANIFEST, descriptor, sha256

HOST = "registry.test"


class WrongContentError(Exception):
    """A node served something that the model rules out. Unlike an AssertionError, no wait retries it."""


@dataclass
class Contents:
    """The version of each tag of the repository `app`; None once it is deleted."""

    ca: Path
    password: str
    tags: dict[str, int | None] = field(default_factory=dict)
    versions: int = 0

    def request(self, node: Node, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """The status is 0 without a response."""
        login = base64.b64encode(f"admin:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Accept": OCI_MANIFEST, "Content-Type": OCI_MANIFEST}
        connection = http.client.HTTPConnection(HOST)
        try:
            address, port = node.host.split(":")
            plain = socket.create_connection((address, int(port)), 30)
            connection.sock = ssl.create_default_context(cafile=self.ca).wrap_socket(plain, server_hostname=HOST)
            connection.request(method, f"/v2/app/{path}", body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error).encode()
        finally:
            connection.close()

    def push(self, node: Node, tag: str) -> bool:
        self.versions += 1
        manifest, blobs = image(self.versions)
        for blob in blobs:
            status, body = self.request(node, "POST", f"blobs/uploads/?digest={sha256(blob)}", blob)
            assert status == 201, (status, body)
        status, body = self.request(node, "PUT", f"manifests/{tag}", manifest)
        assert status == 201, (status, body)
        self.tags[tag] = self.versions
        return True

    def delete(self, node: Node, tag: str) -> bool:
        status, body = self.request(node, "DELETE", f"manifests/{tag}")
        assert status in (202, 404), (status, body)
        self.tags[tag] = None
        return True

    def failures(self, node: Node) -> list[str]:
        """The pulls that fail on this node. Raises if one gives the wrong result."""
        failures = []
        for tag, version in self.tags.items():
            expected: dict[str, bytes | None] = {f"manifests/{tag}": None}
            if version is not None:
                manifest, blobs = image(version)
                expected[f"manifests/{tag}"] = manifest
                expected.update({f"blobs/{sha256(blob)}": blob for blob in blobs})
            for path, content in expected.items():
                status, body = self.request(node, "GET", path)
                found = f"machine {node.id}, tag {tag}: {status} for {path[:22]}"
                if status not in (200, 404):
                    failures.append(f"{found}: {body[:150]!r}")
                elif (body if status == 200 else None) != content:
                    raise WrongContentError(f"{found}, which is not version {version}")
        return failures


def image(version: int) -> tuple[bytes, list[bytes]]:
    config, layer = json.dumps({"os": "linux", "version": version}).encode(), f"layer {version}\n".encode() * 99
    manifest = {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": descriptor("application/vnd.oci.image.config.v1+json", config),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", layer)],
    }
    return json.dumps(manifest).encode(), [config, layer]
