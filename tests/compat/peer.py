"""The webhook endpoint and the remote registry that a recorded cluster knows."""

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from harness.cluster import wait_for
from harness.logins import basic
from harness.receiver import Post
from harness.registry import OCI_CONFIG, OCI_MANIFEST, descriptor, encode, sha256

# Recorded in encrypted secrets, so it cannot be chosen for each run. The port is outside `harness.ports.RANGE`.
ADDRESS = ("127.0.0.1", 9479)
URL = f"http://{ADDRESS[0]}:{ADDRESS[1]}"
USER, PASSWORD = "mirror", "the peer's password"
CONFIG = encode({"architecture": "amd64", "os": "linux"})
MANIFEST = encode(
    {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor(OCI_CONFIG, CONFIG), "layers": []}
)


@dataclass
class Peer:
    """Every repository has the one image `v1`, and needs the password."""

    webhook_status: int
    posts: list[Post] = field(default_factory=list)
    served: list[str] = field(default_factory=list)


def registry_response(path: str) -> tuple[int, str, bytes]:
    if path.endswith(("/manifests/v1", sha256(MANIFEST))):
        return 200, OCI_MANIFEST, MANIFEST
    if path.endswith(sha256(CONFIG)):
        return 200, "application/octet-stream", CONFIG
    if path == "/v2/" or "/tags/list" in path:
        return 200, "application/json", encode({"tags": ["v1"]})
    return 404, "application/json", b"{}"


@contextlib.contextmanager
def peer(webhook_status: int = 200) -> Iterator[Peer]:
    """Enter it before a recorded node starts, so that the node reaches nothing else. Concurrent runs take turns."""
    state = Peer(webhook_status)

    class Handler(BaseHTTPRequestHandler):
        def respond(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            headers = {name.lower(): value for name, value in self.headers.items()}
            state.posts.append(Post(self.path, headers, body, state.webhook_status))
            self.respond(state.webhook_status)

        def do_GET(self) -> None:
            if self.headers["Authorization"] == basic(USER, PASSWORD):
                state.served.append(self.path)
                status, media_type, body = registry_response(self.path.partition("?")[0])
                self.respond(status, body, {"Content-Type": media_type, "Docker-Content-Digest": sha256(body)})
            else:
                self.respond(401, headers={"WWW-Authenticate": 'Basic realm="peer"'})

        do_HEAD = do_GET

        def log_message(self, *_: object) -> None:
            pass

    servers: list[ThreadingHTTPServer] = []

    def listen() -> bool:
        # A new socket each time: two runs can both bind, and the one that then fails to listen cannot bind again.
        servers.append(ThreadingHTTPServer(ADDRESS, Handler))
        return True

    wait_for(listen, f"{URL} is free", 60)
    with servers[0] as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield state
        finally:
            server.shutdown()
