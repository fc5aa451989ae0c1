"""A client of the REST API that checks every response against the node's own OpenAPI document."""

import json
import re
from typing import Any

import jsonschema  # type: ignore[import-untyped]

from .cluster import Node
from .logins import caller
from .registry import expect


class Api:
    def __init__(self, node: Node, authorization: str | None = None) -> None:
        self.registry = caller(authorization, node)
        self.document = expect(node.registry().request("GET", "/api/v1/openapi.json"), 200).json()

    def call(self, method: str, path: str, body: Any = None, status: int = 200) -> Any:
        headers = {} if body is None else {"Content-Type": "application/json"}
        payload = None if body is None else json.dumps(body).encode()
        response = expect(self.registry.request(method, f"/api/v1/{path}", headers, payload), status)
        responses = self.operation(method, path)["responses"]
        content = responses["default" if status >= 400 else str(status)].get("content")
        if content is None:
            return None
        schema = {**content["application/json"]["schema"], "components": self.document["components"]}
        jsonschema.Draft202012Validator(schema).validate(response.json())
        return response.json()

    def get(self, path: str, status: int = 200) -> Any:
        return self.call("GET", path, status=status)

    def operation(self, method: str, path: str) -> Any:
        for template, operations in self.document["paths"].items():
            pattern = re.sub(r"\{\w+\}", "[^/]+", template.replace("repositories/{name}", "repositories/((?!/-/).)+"))
            if re.fullmatch(pattern, f"/api/v1/{path.partition('?')[0]}"):
                return operations[method.lower()]
        raise AssertionError(f"{path} is not in the document")
