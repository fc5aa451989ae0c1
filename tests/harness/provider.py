"""An OIDC provider on loopback that asserts whatever claims a test chooses."""

import contextlib
import html
import http.server
import json
import re
import secrets
import shlex
import threading
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from .cluster import Node


class Provider(http.server.ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.claims: dict[str, Any] = {}
        # The provider issues refresh tokens unless this is None. Each works once.
        self.refresh_tokens: set[str] | None = None
        self.is_down = False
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
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
        url, key, valid = self.server.url, self.server.key, self.server.refresh_tokens
        if self.server.is_down:
            return self.reply(503, {})
        if "refresh_token" in form and form["refresh_token"] not in (valid or ()):
            return self.reply(400, {"error": "invalid_grant"})
        claims = {**self.server.claims, "iss": url, "aud": "argosy", "exp": int(time.time()) + 600}
        document = {
            "issuer": url,
            **dict.fromkeys(("authorization_endpoint", "token_endpoint", "jwks_uri"), f"{url}/"),
            "keys": [json.loads(jwt.algorithms.ECAlgorithm.to_jwk(key.public_key()))],
            "id_token": jwt.encode(claims, jwt.Key.load(key, "ES256")),
        }
        if valid is not None and form:
            valid.discard(form.get("refresh_token", ""))
            valid.add(token := f"refresh-{secrets.token_hex(8)}")
            document["refresh_token"] = token
        return self.reply(200, document)

    def reply(self, status: int, document: Any) -> None:
        self.send_response(status)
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


def own_token(node: Node, session: dict[str, str], name: str, days: int = 1) -> str:
    """Creates a personal token on the account page."""
    form = {**session, "Origin": node.url, "Content-Type": "application/x-www-form-urlencoded"}
    fields = urlencode({"action": "add", "subject": f"user:{name}", "days": days}).encode()
    created = node.registry().request("POST", "/ui/account", form, fields)
    assert created.status == 200, created.body
    page = created.body.decode()
    assert shlex.split(re.findall(r"docker login [^<\"]*", html.unescape(page))[0])[-1] == name
    return str(re.findall(r'id="secret".*?<code[^>]*>([^<]+)', page, re.S)[0])
