"""The way from a node to a neighbour that is slow, stalls, or has a dead first address."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

# The node sees these as the addresses of localhost, so that plain HTTP is allowed everywhere.
DEAD, ALIVE = "127.0.0.2", "127.0.0.3"


class Way:
    """A TCP relay. Its settings may change while it runs."""

    def __init__(self, directory: Path, has_dead_address: bool) -> None:
        self.listener = socket.create_server((ALIVE, 0))
        self.port, self.target = self.listener.getsockname()[1], ("", 0)
        self.host = f"localhost:{self.port}"
        # Each connection's first bytes wait this long.
        self.delay_seconds = 0.0
        # All traffic stops once for `stall_seconds`, after so many more bytes.
        self.stall_seconds, self.stall_after_bytes, self.stalled_until = 0.0, 0, 0.0
        self.connections = 0
        self.sockets = [self.listener]
        if has_dead_address:
            # The kernel ignores connections to a listener whose queue is full, as a machine that is off does.
            self.sockets.append(socket.create_server((DEAD, self.port), backlog=0))
            self.sockets.append(socket.create_connection((DEAD, self.port)))
        (directory / "hosts").write_text(f"{DEAD} localhost\n" * has_dead_address + f"{ALIVE} localhost\n")
        (directory / "host.conf").write_text("multi on\n")
        mounts = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/host.conf" /etc/host.conf && exec "$@"'
        self.wrapper = ["unshare", "--mount", "sh", "-c", mounts, str(directory)]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._connect, args=(self.listener.accept()[0],), daemon=True).start()

    def _connect(self, near: socket.socket) -> None:
        self.connections += 1
        time.sleep(self.delay_seconds)
        with contextlib.suppress(OSError), near, socket.create_connection(self.target) as far:
            back = threading.Thread(target=self._carry, args=(far, near), daemon=True)
            back.start()
            self._carry(near, far)
            back.join()

    def _carry(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                self.stall_after_bytes -= len(data)
                if self.stall_seconds and self.stall_after_bytes < 0:
                    self.stalled_until, self.stall_seconds = time.monotonic() + self.stall_seconds, 0
                time.sleep(max(0, self.stalled_until - time.monotonic()))
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def way(directory: Path, has_dead_address: bool = False) -> Iterator[Way]:
    made = Way(directory, has_dead_address)
    try:
        yield made
    finally:
        made.listener.shutdown(socket.SHUT_RDWR)
        for one in made.sockets:
            one.close()
