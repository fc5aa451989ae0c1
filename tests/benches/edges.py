"""What an edge is worth: pulls of what it has, the first pull over a long link, and many clients at once."""

import contextlib
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from harness.http_raw import Client  # noqa: E402
from harness.network import Network  # noqa: E402
from harness.registry import Registry  # noqa: E402
from servers import Place, argosy_config, free_ports  # noqa: E402
from tending import argosy, ask, metric, say, until  # noqa: E402

MIB = 1 << 20
# 50 ms there and back, as between continents.
DELAY_MS = 25
LINK_BYTES_PER_SECOND = 40 * MIB
BLOB_BYTES = 64 * MIB
TOGETHER = 100
TOGETHER_BYTES = 8 * MIB


def edge(bench):
    """An edge against a single node, against the link alone, and against one client."""
    with argosy(bench, 1) as server:
        path = pushed(server.endpoints[0], BLOB_BYTES)
        single = warm(bench, server, server.endpoints[0], path)
    with contextlib.closing(Network(DELAY_MS / 1000, LINK_BYTES_PER_SECOND)) as network, argosy(bench, 3) as server:
        far = start_edge(bench, server, network)
        path, many = pushed(server.endpoints[0], BLOB_BYTES), pushed(server.endpoints[0], TOGETHER_BYTES)
        link = network.link(Place(4, ""), Place(9, server.endpoints[0]))
        plain = bench.load(server, "pull", clients=1, count=1, endpoints=link, path=path)
        first = bench.load(server, "pull", clients=1, count=1, endpoints=far, path=path)
        say(f"first pull of {BLOB_BYTES // MIB} MiB, {2 * DELAY_MS} ms away",
            f"{first['mbs']:.1f} MB/s; the link alone {plain['mbs']:.1f} MB/s: {plain['mbs'] / first['mbs']:.2f}x the time")
        until(lambda: metric(far, "argosy_cache_blobs") == 1, "the blob in the cache", 60)
        cached = warm(bench, server, far, path)
        say("the next pulls, 8 clients", f"{cached['mbs']:,.0f} MB/s; a single node {single['mbs']:,.0f} MB/s: "
                                         f"{cached['mbs'] / single['mbs']:.2f}x")
        before = metric(far, "argosy_replication_transfers")
        bench.load(server, "pull", clients=TOGETHER, count=TOGETHER, endpoints=far, path=many)
        transfers = metric(far, "argosy_replication_transfers") - before
        say(f"{TOGETHER} clients pull another blob at once", f"{transfers} transfer(s) over the link")


def pushed(endpoint, size):
    """Where a new blob can be pulled."""
    return f"/v2/bench/edge/blobs/{Registry(Client([f'http://{endpoint}'])).push_blob('bench/edge', os.urandom(size))}"


def warm(bench, server, endpoint, path):
    """Pulls of a blob that is there, after some that nobody counts."""
    for count in (8, 64):
        result = bench.load(server, "pull", clients=8, count=count, endpoints=endpoint, path=path)
    return result


def start_edge(bench, server, network):
    """Adds an edge that reaches the others, and is reached, over the link; its HTTP endpoint."""
    http, grpc = (f"127.0.0.1:{port}" for port in free_ports(2))
    far, near = Place(4, grpc), [Place(number, address) for number, address in enumerate(server.grpc, 1)]
    members = ",".join(f'{{id={one.id},grpc="{network.link(far, one)}"}}' for one in near)
    config = os.path.join(server.home, "edge.toml")
    with open(config, "w") as file:
        file.write(argosy_config(server.home, 4, http, grpc, "cache")
                   + f'[cluster]\nwait_for_init = true\nmembers = [{members},{{id=4,grpc="{grpc}"}}]\n')
    server.spawn([os.path.join(bench.options.binaries, "argosy"), "serve", "--config", config])
    time.sleep(1)
    ask(bench, server, "member", "add", f"4={network.link(near[0], far)}", "--timeout", "60")
    return http


PARTS = {"edge": edge}
