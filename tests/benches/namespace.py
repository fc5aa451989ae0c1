"""A network namespace for one benchmark."""

import ctypes
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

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
