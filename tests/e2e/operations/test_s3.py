"""Backups to an S3 server behind a proxy that is slow, or that throttles."""

import contextlib
import http.client
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from backups import create, verify
from buckets import s3
from harness.cluster import Cluster
from harness.ports import free_ports

pytestmark = pytest.mark.full
STORE = "s3://backups/ours"
SLOW_DOWN = b"<Error><Code>SlowDown</Code></Error>"


@contextlib.contextmanager
def proxy(reach, bytes_per_second=float("inf"), refusals=0):
    """Reads request bodies at that rate, and refuses the first uploads of blobs."""
    left = iter(range(refusals))

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            body, size = b"", int(self.headers.get("Content-Length", 0))
            while piece := self.rfile.read(min(size - len(body), 1 << 16)):
                body += piece
                time.sleep(len(piece) / bytes_per_second)
            if self.command == "PUT" and "/blobs/sha256/" in self.path and next(left, None) is not None:
                return self.respond(503, [("Content-Length", len(SLOW_DOWN))], SLOW_DOWN)
            server = http.client.HTTPConnection(reach["AWS_ENDPOINT_URL"].removeprefix("http://"))
            with contextlib.closing(server):
                server.request(self.command, self.path, body, dict(self.headers))
                response = server.getresponse()
                return self.respond(response.status, response.getheaders(), response.read())

        def respond(self, status, headers, body):
            self.send_response_only(status)
            for name, value in headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {**reach, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}"}
        finally:
            server.shutdown()


# The first is the share of one of eight uploads at 10 Mbit/s: a part takes longer than the read timeout.
@pytest.mark.parametrize("fault", [{"bytes_per_second": 200_000}, {"refusals": 6}], ids=["slow", "throttled"])
def test_a_backup_gets_through(fault):
    with Cluster(1) as cluster, s3() as reach, proxy(reach, **fault) as through:
        cluster.registry().push_blob("team/app", random.randbytes(7 << 20))
        assert create(cluster.nodes[0], STORE, **through)["written_blobs"] == 1
        assert verify(STORE, **reach)[0] == 0


def test_an_error_names_its_cause():
    (port,) = free_ports(1)
    keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
    with Cluster(1) as cluster:
        done = create(cluster.nodes[0], STORE, check=False, AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}", **keys)
    assert "Connection refused" in done.stderr
