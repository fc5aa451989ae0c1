"""Docker's registry, S3 servers, and a proxy that watches and disturbs what goes to them."""

import contextlib
import http.client
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3  # type: ignore[import-untyped]

from .cluster import wait_for
from .daemons import daemon
from .http_raw import Client
from .ports import free_ports
from .registry import Registry

KEY, SECRET, BUCKET = "minioadmin", "minioadmin123", "docker-registry"


def client(url: str) -> Registry:
    return Registry(Client([url]))


@contextlib.contextmanager
def distribution(directory: Path, **variables: str) -> Iterator[str]:
    """Debian's docker-registry, storing in `directory`/storage unless `variables` say otherwise. Yields its URL."""
    (port,), config = free_ports(1), directory / "distribution.yml"
    config.write_text(
        f"version: 0.1\nlog: {{level: error, accesslog: {{disabled: true}}}}\n"
        f"http: {{addr: '127.0.0.1:{port}', relativeurls: true}}\n"
        f"storage:\n  filesystem: {{rootdirectory: {directory}/storage}}\n  delete: {{enabled: true}}\n"
    )
    with daemon(directory / "distribution.log", ("127.0.0.1", port), "docker-registry", "serve", config, **variables):
        yield f"http://127.0.0.1:{port}"


@dataclass
class Store:
    url: str
    api: Any

    def names(self, prefix: str = "") -> list[str]:
        return [one["Key"] for one in self.api.list_objects_v2(Bucket=BUCKET, Prefix=prefix).get("Contents", [])]

    def contents(self, prefix: str) -> list[bytes]:
        """Leaves out the objects that a node deletes after they were listed."""
        found = []
        for key in self.names(prefix):
            with contextlib.suppress(self.api.exceptions.NoSuchKey):
                found.append(self.api.get_object(Bucket=BUCKET, Key=key)["Body"].read())
        return found

    def settings(self, endpoint: str = "", prefix: str = "") -> str:
        return (
            f'[bucket]\nurl = "s3://{BUCKET}/{prefix}"\nendpoint = "{endpoint or self.url}"\nregion = "us-east-1"\n'
            f'access_key_id = "{KEY}"\nsecret_access_key = "{SECRET}"\n'
        )

    def reach(self, endpoint: str = "") -> dict[str, str]:
        """For `clusterctl backup` and `argosy init --restore`."""
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        return keys | {"AWS_ENDPOINT_URL": endpoint or self.url, "AWS_REGION": "us-east-1"}

    def variables(self) -> dict[str, str]:
        """For Docker's registry."""
        given = {"ACCESSKEY": KEY, "SECRETKEY": SECRET, "REGION": "us-east-1", "BUCKET": BUCKET}
        given |= {"REGIONENDPOINT": self.url, "FORCEPATHSTYLE": "true"}
        return {"REGISTRY_STORAGE": "s3"} | {f"REGISTRY_STORAGE_S3_{name}": value for name, value in given.items()}


MINIO_VARIABLES = {f"MINIO_{name}": "off" for name in ("UPDATE", "BROWSER", "CALLHOME_ENABLE")}
MINIO_VARIABLES |= {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}


def new_store(url: str) -> Store:
    """Creates the bucket."""
    api = boto3.client("s3", "us-east-1", endpoint_url=url, aws_access_key_id=KEY, aws_secret_access_key=SECRET)
    api.create_bucket(Bucket=BUCKET)
    return Store(url, api)


@contextlib.contextmanager
def object_store(directory: Path, program: str, address: str = "127.0.0.1") -> Iterator[Store]:
    """`program` is moto or minio."""
    (port,) = free_ports(1)
    command = {
        "moto": ["moto_server", "-H", address, "-p", str(port)],
        "minio": ["minio", "server", "--address", f"{address}:{port}", str(directory / "minio")],
    }[program]
    with daemon(directory / "store.log", (address, port), *command, **MINIO_VARIABLES):
        url = f"http://{address}:{port}"
        if program == "minio":
            wait_for(lambda: client(url).request("GET", "/minio/health/cluster").status == 200, "MinIO", 30)
        yield new_store(url)


@dataclass
class Exchange:
    """A request, and the response that a fault may change before it is sent."""

    method: str
    path: str
    authorization: str | None
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    # The second half of the body waits for it.
    gate: threading.Event | None = None


@dataclass
class Tap:
    url: str = ""
    seen: list[Exchange] = field(default_factory=list)
    # Setting a status here keeps the request from the server.
    before: Callable[[Exchange], None] | None = None
    after: Callable[[Exchange], None] | None = None
    # As a store without conditional writes does.
    refuses_conditions: bool = False

    def count(self, method: str, part: str) -> int:
        return sum(one.method == method and part in one.path for one in self.seen)

    def fail(self, status: int, when: Callable[[Exchange], bool] = lambda _: True) -> None:
        def refuse(exchange: Exchange) -> None:
            if when(exchange):
                exchange.status, exchange.headers = status, {"Content-Length": "0", "Retry-After": "1"}

        self.before = refuse


@contextlib.contextmanager
def tap(target: str) -> Iterator[Tap]:
    """Forwards everything to `target`, also what it is sent as an HTTP proxy."""
    state = Tap()

    class Handler(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            exchange = Exchange(self.command, self.path, self.headers.get("Authorization"))
            state.seen.append(exchange)
            if state.refuses_conditions and ("If-Match" in self.headers or "If-None-Match" in self.headers):
                exchange.status, exchange.headers = 400, {"Content-Length": "0"}
            if state.before:
                state.before(exchange)
            if not exchange.status:
                with contextlib.closing(http.client.HTTPConnection(urlsplit(target).netloc)) as server:
                    server.request(self.command, self.path, body, dict(self.headers))
                    response = server.getresponse()
                    exchange.status, exchange.body = response.status, response.read()
                    kept = [one for one in response.getheaders() if one[0].lower() != "transfer-encoding"]
                    exchange.headers = dict(kept)
                if state.after:
                    state.after(exchange)
            with contextlib.suppress(ConnectionError):
                self.send_response_only(exchange.status)
                for name, value in exchange.headers.items():
                    self.send_header(name, value)
                self.end_headers()
                half = len(exchange.body) // 2
                self.wfile.write(exchange.body[:half])
                if exchange.gate:
                    exchange.gate.wait(120)
                self.wfile.write(exchange.body[half:])

    for method in ("GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"):
        setattr(Handler, f"do_{method}", Handler.forward)

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        state.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield state
        finally:
            server.shutdown()
