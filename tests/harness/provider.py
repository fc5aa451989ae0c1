"""An OIDC provider on loopback that asserts whatever claims a test chooses."""

import contextlib
import http.server
import json
import threading
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from .cluster import Node


class Provider(http.server.ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.claims: dict[str, Any] = {}
        self.settings = f'[oidc]\nissuer = "{self.url}"\nclient_id = "argosy"\n'

    def sign_on(self, node: Node, subject: str, name: str, *groups: str) -> Any:
        """The node's last response, which has the session cookie if the login worked."""
        started = node.registry().request("GET", "/ui/login/sso")
        query = dict(parse_qsl(urlsplit(started.header("Location")).query))
        self.claims = {"sub": subject, "preferred_username": name, "groups": groups, "nonce": query["nonce"]}
        return node.registry().request("GET", f"/ui/login/callback?code=x&state={query['state']}", cookies(started))


class Handler(http.server.BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        """One document serves as the metadata, the key set and the token response."""
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        url, key = self.server.url, self.server.key
        claims = {**self.server.claims, "iss": url, "aud": "argosy", "exp": int(time.time()) + 600}
        document = {
            "issuer": url,
            **dict.fromkeys(("authorization_endpoint", "token_endpoint", "jwks_uri"), f"{url}/"),
            "keys": [json.loads(jwt.algorithms.ECAlgorithm.to_jwk(key.public_key()))],
            "id_token": jwt.encode(claims, key, "ES256"),
        }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_arguments: Any) -> None:
        pass


def cookies(response: Any) -> dict[str, str]:
    """The header with which a browser would send them back."""
    pairs = [value.partition(";")[0] for name, value in response.headers if name.lower() == "set-cookie"]
    return {"Cookie": "; ".join(pairs)}


@contextlib.contextmanager
def provider() -> Iterator[Provider]:
    with Provider() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
