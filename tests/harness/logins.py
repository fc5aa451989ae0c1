"""Clients that log in, and the commands that let them."""

import base64
from typing import Any
from urllib.parse import urlencode

from .cluster import Node, binary
from .http_raw import Client, Response
from .probes import admin
from .registry import Registry, expect
from .secret import NO_SECRET
from .shell import run

PASSWORD = "correct: hörse battery"


def basic(user: str, password: str = PASSWORD) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class AuthorizedClient(Client):
    def __init__(self, urls: list[str], authorization: str | None) -> None:
        super().__init__(urls)
        self.extra = [("Authorization", authorization)] if authorization else []

    def request(self, method: str, target: str, headers: Any = (), *arguments: Any, **named: Any) -> Any:
        return super().request(method, target, [*dict(headers).items(), *self.extra], *arguments, **named)


def caller(authorization: str | None, *nodes: Node) -> Registry:
    """Sends this Authorization header to the nodes in turn."""
    return Registry(AuthorizedClient([node.url for node in nodes], authorization))


def ping(authorization: str | None, node: Node) -> int:
    return int(caller(authorization, node).request("GET", "/v2/").status)


def token_response(authorization: str | None, node: Node, *scopes: str) -> Response:
    query = urlencode([("service", "argosy"), *(("scope", scope) for scope in scopes)])
    response: Response = caller(authorization, node).request("GET", f"/v2/token?{query}")
    return response


def bearer(authorization: str | None, node: Node, *scopes: str) -> str:
    return f"Bearer {expect(token_response(authorization, node, *scopes), 200).json()['token']}"


def set_password(node: Node, verb: str, name: str, password: str = PASSWORD) -> None:
    run(binary("clusterctl"), "--endpoints", node.grpc, "user", verb, name, "--password-stdin", stdin=f"{password}\n")


def add_user(node: Node, name: str, role: str | None = None, pattern: str = "*") -> str:
    """Returns the user's Authorization header."""
    set_password(node, "add", name)
    if role:
        admin(node, "grant", "add", f"user:{name}", role, pattern)
    return basic(name)


def add_robot(node: Node, name: str, role: str, pattern: str = "*", *flags: str) -> str:
    token = admin(node, "robot", "add", name, *flags)["token"]
    admin(node, "grant", "add", f"robot:{name}", role, pattern)
    return basic(name, token)


def remote(url: str | None, token: str | None, *arguments: object, stdin: str = "") -> Any:
    """The process of clusterctl without an operator's credentials. Without a URL, it uses the stored login."""
    variables = {"CLUSTERCTL_SERVER": url, "CLUSTERCTL_TOKEN": token, **NO_SECRET}
    return run(binary("clusterctl"), *arguments, check=False, stdin=stdin, **variables)
