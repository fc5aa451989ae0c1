"""Other servers that a test needs."""

import contextlib
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from .cluster import wait_for
from .shell import environment


def listens(address: tuple[str, int] | Path) -> bool:
    with socket.socket(socket.AF_UNIX if isinstance(address, Path) else socket.AF_INET) as probe:
        return probe.connect_ex(str(address) if isinstance(address, Path) else address) == 0


@contextlib.contextmanager
def daemon(
    log: Path, address: tuple[str, int] | Path, *command: object, **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server from when it listens at `address` until the block ends."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            [str(word) for word in command],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment(**variables),
        )
    try:
        wait_for(lambda: process.poll() is not None or listens(address), f"{command[0]} listens", 30)
        assert process.poll() is None, f"{command[0]} exited"
        yield process
    except BaseException:
        print(f"{log}:\n{log.read_text(errors='replace')[-3000:]}")
        raise
    finally:
        process.terminate()
        process.wait(120)


@contextlib.contextmanager
def round_robin(directory: Path, address: tuple[str, int], backends: list[str]) -> Iterator[None]:
    """HAProxy in TCP mode: each connection goes to the next backend."""
    servers = "".join(f"  server node{number} {backend}\n" for number, backend in enumerate(backends))
    path = directory / f"haproxy-{address[1]}.cfg"
    path.write_text(
        "defaults\n  mode tcp\n  timeout connect 30s\n  timeout client 5m\n  timeout server 5m\n"
        f"listen registry\n  bind {address[0]}:{address[1]}\n  balance roundrobin\n{servers}"
    )
    with daemon(path.with_suffix(".log"), address, "haproxy", "-db", "-f", path):
        yield
