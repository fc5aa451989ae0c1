"""A link with a delay and a rate between two machines. It carries IP packets, so TCP runs from end to end."""

import collections
import contextlib
import fcntl
import multiprocessing
import os
import select
import struct
import time
from collections.abc import Iterator

from .machines import Machines
from .shell import run

NETWORK = "198.19.255"
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
# IFF_TUN | IFF_NO_PI | IFF_VNET_HDR, and TUN_F_CSUM | TUN_F_TSO4: segments come in batches, which Python keeps up with.
FLAGS, OFFLOADS = 0x5001, 0x3


def carry(source: int, target: int, delay_seconds: float, bytes_per_second: float) -> None:
    """One direction. Its queue holds a round trip of data, as routers are sized, and drops the rest."""
    packets: collections.deque[tuple[float, bytes]] = collections.deque()
    free = 0.0
    while True:
        now = time.monotonic()
        while packets and packets[0][0] <= now:
            os.write(target, packets.popleft()[1])
        if select.select([source], [], [], max(packets[0][0] - now, 0.001) if packets else None)[0]:
            packet, now = os.read(source, 1 << 17), time.monotonic()
            if free - now < 2 * delay_seconds:
                free = max(free, now) + len(packet) / bytes_per_second
                packets.append((free + delay_seconds, packet))


@contextlib.contextmanager
def long_link(
    machines: Machines, round_trip_seconds: float, bytes_per_second: float, congestion: str
) -> Iterator[None]:
    """Machine N has the address NETWORK.N on it."""
    with contextlib.ExitStack() as stack:
        ends = []
        for number, machine in machines.names.items():
            ends.append(os.open("/dev/net/tun", os.O_RDWR))
            stack.callback(os.close, ends[-1])
            name = f"far{os.getpid()}"
            fcntl.ioctl(ends[-1], TUNSETIFF, struct.pack("16sH22x", name.encode(), FLAGS))
            fcntl.ioctl(ends[-1], TUNSETOFFLOAD, OFFLOADS)
            run("ip", "link", "set", name, "netns", machine)
            run("ip", "-n", machine, "address", "add", f"{NETWORK}.{number}/32", "dev", name)
            run("ip", "-n", machine, "link", "set", name, "txqueuelen", 20000, "up")
            run("ip", "-n", machine, "route", "add", f"{NETWORK}.0/24", "dev", name, "congctl", congestion)
        for way in (ends, ends[::-1]):
            arguments = (*way, round_trip_seconds / 2, bytes_per_second)
            carrier = multiprocessing.get_context("fork").Process(target=carry, args=arguments, daemon=True)
            carrier.start()
            stack.callback(carrier.join)
            stack.callback(carrier.kill)
        yield
