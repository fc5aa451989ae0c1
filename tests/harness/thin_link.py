"""A line whose rate all connections share, and that can break. It needs no network namespace."""

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

from .regions import Regions, form

PIECE_BYTES = 1 << 14


class ThinLink:
    """Also stands in for `Network`. Its settings may change while it runs; a rate of 0 is no limit."""

    def __init__(self) -> None:
        self.bytes_per_second, self.round_trip_seconds = 0.0, 0.0
        # It breaks for `outage_seconds` each time it has carried so much; 0: never.
        self.breaks_after_bytes, self.outage_seconds = 0, 1.0
        self.carried, self.breaks, self.down_until, self.broke_at = 0, 0, 0.0, 0
        self.lock, self.free = threading.Lock(), [0.0, 0.0]
        self.connections: set[socket.socket] = set()
        self.listeners: dict[tuple[str, int], socket.socket] = {}

    def forward(self, target: str, side: int = 0) -> str:
        """The address at which `host:port` is reached from one of the two sides."""
        if (target, side) not in self.listeners:
            self.listeners[target, side] = socket.create_server(("127.0.0.1", 0))
            threading.Thread(target=self._accept, args=(target, side), daemon=True).start()
        return f"127.0.0.1:{self.listeners[target, side].getsockname()[1]}"

    def link(self, source: Any, target: Any) -> str:
        return self.forward(target.grpc, int(source.id < target.id))

    def down(self, seconds: float = float("inf")) -> None:
        self.down_until = time.monotonic() + seconds
        for connection in list(self.connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def up(self) -> None:
        self.down_until = 0

    def close(self) -> None:
        self.down()
        for listener in self.listeners.values():
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, target: str, side: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self.listeners[target, side].accept()
                threading.Thread(target=self._connect, args=(near, target, side), daemon=True).start()

    def _connect(self, near: socket.socket, target: str, side: int) -> None:
        host, port = target.rsplit(":", 1)
        time.sleep(self.round_trip_seconds)
        with contextlib.suppress(OSError), near, socket.create_connection((host, int(port))) as far:
            for end in (near, far):
                # A backlog then stays with its sender, as on a real line.
                end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.connections.add(end)
            if time.monotonic() >= self.down_until:
                back = threading.Thread(target=self._carry, args=(far, near, 1 - side), daemon=True)
                back.start()
                self._carry(near, far, side)
                back.join()
            self.connections -= {near, far}

    def _carry(self, source: socket.socket, target: socket.socket, side: int) -> None:
        under_way: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        deliverer = threading.Thread(target=self._deliver, args=(under_way, target), daemon=True)
        deliverer.start()
        with contextlib.suppress(OSError):
            while (data := source.recv(PIECE_BYTES)) and time.monotonic() >= self.down_until:
                time.sleep(max(0, self._book(side, len(data)) - time.monotonic()))
                under_way.put((time.monotonic() + self.round_trip_seconds / 2, data))
        under_way.put((0, b""))
        deliverer.join()

    def _book(self, side: int, size: int) -> float:
        """When the line has sent these bytes."""
        with self.lock:
            self.carried += size
            if self.breaks_after_bytes and self.carried - self.broke_at >= self.breaks_after_bytes:
                self.broke_at, self.breaks = self.carried, self.breaks + 1
                self.down(self.outage_seconds)
            if self.bytes_per_second:
                self.free[side] = max(self.free[side], time.monotonic() - 0.05) + size / self.bytes_per_second
            return self.free[side]

    @staticmethod
    def _deliver(under_way: "queue.SimpleQueue[tuple[float, bytes]]", target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (item := under_way.get())[1]:
                time.sleep(max(0, item[0] - time.monotonic()))
                target.sendall(item[1])
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def thin_link() -> Iterator[ThinLink]:
    with contextlib.closing(ThinLink()) as link:
        yield link


@contextlib.contextmanager
def far_edge(settings: str = "", round_trip_seconds: float = 0) -> Iterator[tuple[Any, Any, ThinLink]]:
    """A node of the region `hub`, an edge of the region `far`, and the line between them."""
    with thin_link() as link, Regions(["hub", "far"], settings, link) as cluster:  # type: ignore[arg-type]
        link.round_trip_seconds = round_trip_seconds
        form(cluster, ["hub"], ["far"])
        yield cluster.nodes[0], cluster.nodes[1], link
