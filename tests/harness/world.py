"""A fleet in several regions. Peers reach each machine through a proxy, which tells by the socket who is calling."""

import asyncio
import contextlib
import json
import os
import re
import socket
import struct
from pathlib import Path
from typing import Any

from .cluster import wait_for
from .contents import Contents
from .fleet import Fleet, Member
from .network import Network
from .shell import run

ROUND_TRIPS = {"eu us": 0.09, "asia us": 0.15, "asia eu": 0.25}
# The caller when it is no machine. Its link is never cut.
OPERATOR = 0


def socket_inode(source: int, target: int) -> int:
    """Of a loopback connection, by sock_diag(7); 0 if it has ended. Reading /proc/net/tcp would stall the proxies."""
    loopback, sock_diag, by_family, everything = socket.inet_aton("127.0.0.1"), 4, 20, 0xFFFFFFFF
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, everything)
    request += struct.pack("!HH16s16sIII", source, target, loopback, loopback, 0, everything, everything)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, sock_diag) as kernel:
        kernel.send(struct.pack("=IHHII", 16 + len(request), by_family, 1, 0, 0) + request)
        reply = kernel.recv(4096)
    return int(struct.unpack_from("=I", reply, 84)[0]) if struct.unpack_from("=H", reply, 4)[0] == by_family else 0


class Routes(Network):
    def __init__(self, world: "World") -> None:
        super().__init__()
        self.world, self.is_far = world, False

    def delay(self, pair: tuple[int, int]) -> float:
        regions = " ".join(sorted(self.world.regions.get(number, "") for number in pair))
        return ROUND_TRIPS.get(regions, 0) / 2 if self.is_far else 0

    def open_route(self, node: Member) -> None:
        """From the address that `node` advertises to the one it listens on."""

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(asyncio.CancelledError):
                caller = self.caller(writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1])
                await self._connect((caller, node.id), ("127.0.0.1", int(node.listen.split(":")[1])), reader, writer)

        server = self.call(asyncio.start_server(accept, "127.0.0.1", 0))
        self.servers.append(server)
        node.grpc = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def caller(self, source: int, target: int) -> int:
        name = f"socket:[{socket_inode(source, target)}]"
        for node in self.world.nodes:
            process = node.process
            with contextlib.suppress(OSError):
                for descriptor in os.scandir(f"/proc/{process.pid}/fd") if process else ():
                    with contextlib.suppress(OSError):
                        if os.readlink(descriptor.path) == name:
                            return int(node.id)
        return OPERATOR


class World(Fleet):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.regions: dict[int, str] = {}
        self.routes = Routes(self)

    def __exit__(self, *error: object) -> None:
        try:
            super().__exit__(*error)
        finally:
            self.routes.close()

    def machine(self) -> Member:
        node = super().machine()
        self.routes.open_route(node)
        return node

    def place(self, place: str) -> list[str]:
        """The flags that put the next machine into `region/zone`, or into a zone of its own in `region`."""
        number = len(self.nodes) + 1
        region, _, zone = place.partition("/")
        self.regions[number] = region
        return [f"--region={region}", f"--zone={zone or f'{region}-{number}'}"]

    def grow(self, regions: str) -> list[Member]:
        """One machine a word. `asia?` is a witness."""
        for word in regions.split():
            flags = self.place(word.rstrip("?"))
            if self.nodes:
                node = self.machine()
                node.set_up("join", self.token, *flags)
            else:
                node = self.init(*flags)
            node.environment = {"ARGOSY__NODE__BLOBS": "none"} if word.endswith("?") else {}
            node.start()
            node.wait_ready()
        return self.nodes[-len(regions.split()) :]

    def found(self, place: str, replace_after: str = "2s") -> tuple[Member, Contents]:
        """Starts the cluster's first node. Returns it with a client that may push."""
        (first,) = self.grow(place)
        first.admin("autopilot", "enable", f"--replace-after={replace_after}")
        return first, Contents(self.ca, first.admin("token", "create", "admin")["token"])

    def risks(self, node: Member, domain: str) -> dict[str, int]:
        """Returns the node's metric of the risks of losing a `region` or a `zone`, by kind."""
        page = run(
            "curl", "-sS", "--cacert", self.ca, "--user", f"admin:{self.password}", f"https://{node.host}/metrics"
        )
        samples = re.findall(rf'^argosy_{domain}_risks.kind="(\w+)". (\d+)', page, re.M)
        return {kind: int(count) for kind, count in samples}

    def of(self, region: str) -> list[Member]:
        return [node for node in self.nodes if self.regions.get(node.id) == region]

    def cut(self, region: str, *others: str) -> None:
        for far in (node for other in others for node in self.of(other)):
            for near in self.of(region):
                self.routes.cut_link(near, far)

    def received(self, region: str) -> int:
        """The bytes between this region and the others, in both directions."""
        total = 0
        for pair, count in list(self.routes.carried_bytes.items()):
            ends = [self.regions.get(number) for number in pair]
            total += count if None not in ends and ends.count(region) == 1 else 0
        return int(total)


def health(node: Member) -> Any:
    """Returns the report of `clusterctl health`, whether it passes or not."""
    return json.loads(node.attempt("--output=json", "health").stdout)


def wait_votes(asked: Member, regions: str) -> Any:
    """Waits until every node is stable and the voters are in these regions. Returns the status of autopilot."""
    found: dict[str, Any] = {}

    def is_settled() -> bool:
        found.update(asked.admin("autopilot", "status"))
        votes = sorted(node["region"] for node in found["nodes"] if node["role"] in ("leader", "voter"))
        assert votes == sorted(regions.split()), found
        assert {node["health"] for node in found["nodes"]} == {"stable"}, found
        return True

    wait_for(is_settled, f"the votes are in {regions}", 40, pause=0.5)
    return found


def wait_survives(asked: Member) -> None:
    def survives() -> bool:
        status = asked.admin("status")
        assert status["survival"]["can_lose_any_region"], status["survival"]
        return not status["missing_copies"]

    wait_for(survives, "any region can be lost, and no copy is missing", 40, pause=0.5)
