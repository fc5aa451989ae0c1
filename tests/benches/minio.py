"""Three MinIO nodes, on which Docker's registry survives the loss of a machine."""

import ctypes
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benches.servers import Server
from harness.ports import free_ports
from harness.remotes import MINIO_VARIABLES, Store, new_store
from harness.shell import run

# MinIO forms no cluster on 127.0.0.1.
ADDRESS = "192.0.2.1"
CLONE_NEWNET = 0x40000000


def in_own_network(work: Callable[[], Any]) -> Any:
    """Runs `work` in a thread whose network has only a loopback device, with `ADDRESS` as its second address."""

    def enter() -> Any:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
            raise SystemExit(f"failed to make a network namespace ({os.strerror(ctypes.get_errno())}); run as root")
        run("ip", "link", "set", "lo", "up")
        run("ip", "address", "add", ADDRESS, "dev", "lo")
        return work()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter).result()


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
