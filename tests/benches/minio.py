"""Three MinIO nodes, on which Docker's registry survives the loss of a machine."""

from typing import Any

from benches.namespace import ADDRESS
from benches.servers import Server
from harness.ports import free_ports
from harness.remotes import MINIO_VARIABLES, Store, new_store


def start_cluster(home: str) -> tuple[Any, Store]:
    """Each node has one drive, and an object has two data shards and one of parity."""
    server = Server("minio", home)
    # MinIO otherwise refuses drives that are on the root file system.
    server.variables = MINIO_VARIABLES | {"MINIO_CI_CD": "on"}
    server.endpoints = [f"{ADDRESS}:{port}" for port in free_ports(3)]
    drives = [f"http://{endpoint}{home}/drive-{number}" for number, endpoint in enumerate(server.endpoints)]
    try:
        for endpoint in server.endpoints:
            server.spawn(["minio", "server", "--quiet", "--address", endpoint, *drives])
        server.wait("/minio/health/cluster")
        return server, new_store(f"http://{server.endpoints[0]}")
    except BaseException:
        server.stop()
        raise
