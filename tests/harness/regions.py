"""Clusters whose regions are far apart."""

import contextlib
from collections.abc import Iterator

from .cluster import Cluster, Node
from .network import Network
from .probes import admin, samples

FAR_APART = "[raft]\nheartbeat_ms = 300\nelection_min_ms = 3000\nelection_max_ms = 5000\n"
FAR_APART += '[registry]\nread_level = "tags"\n'


def form(cluster: Cluster, voters: list[str], edges: list[str], spares: int = 0) -> None:
    """Starts the voters and then the edges, in these regions. The last `spares` edges are not added."""
    for node, region in zip(cluster.nodes, voters + edges, strict=True):
        node.environment |= {
            "ARGOSY__CLUSTER__WAIT_FOR_INIT": "true",
            "ARGOSY__NODE__REGION": region,
            "ARGOSY__NODE__BLOBS": "cache" if node.id > len(voters) else "hold",
        }
        node.start()
    for node in cluster.nodes:
        node.wait_answers()
    first = cluster.nodes[0]
    admin(first, "init", *[f"--member={node.id}={node.grpc}" for node in cluster.nodes[: len(voters)]])
    first.wait_ready()
    members = cluster.nodes[: len(cluster.nodes) - spares]
    for edge in members[len(voters) :]:
        admin(first, "member", "add", f"{edge.id}={edge.grpc}")
    for node in members:
        node.wait_ready()


class Regions(Cluster):
    """Nodes of different regions reach each other through the network's proxies."""

    def __init__(self, regions: list[str], settings: str, network: Network) -> None:
        self.regions = regions
        super().__init__(len(regions), FAR_APART + settings, start=False, network=network)

    def way(self, node: Node, other: Node) -> str:
        is_near = self.regions[node.id - 1] == self.regions[other.id - 1]
        return str(other.grpc if is_near else super().way(node, other))

    def crossed(self) -> int:
        """The bytes between all regions so far."""
        return int(sum(list(self.network.carried_bytes.values())))


@contextlib.contextmanager
def regions(voters: list[str], edges: list[str], settings: str = "", spares: int = 0) -> Iterator[Regions]:
    with contextlib.closing(Network()) as network, Regions(voters + edges, settings, network) as cluster:
        form(cluster, voters, edges, spares)
        yield cluster


def fetched(node: Node, source: str) -> float:
    return samples(node)[f'argosy_replication_fetched_bytes_total{{source="{source}"}}']
