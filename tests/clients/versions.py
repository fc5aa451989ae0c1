"""Nodes of several versions in one cluster, as during an upgrade."""

from balanced import balancer
from faults import whole
from harness import releases
from harness.cluster import Cluster, wait_for
from harness.registry import check
from harness.shell import run
from operating import clusterctl, status
from recovering import configure
from rolling import Load, restart
from scenarios import scenario

# The feature level of the program under test.
LEVEL = 8
OLD_LEVEL = LEVEL - 1
OLD = {"FAILPOINTS_FEATURE_LEVEL": str(OLD_LEVEL)}


def level(node):
    return status(node)["feature_level"]


@scenario("versions", "an old node serves beside new ones and holds new features back, and is refused once they are in use")
def versions():
    with Cluster(4, start=False) as cluster:
        first, second, third, fourth = cluster.nodes
        configure(cluster, first, second, third)
        third.environment = OLD
        for node in (first, second, third):
            node.start()
        cluster.wait_ready()
        wait_for(lambda: status(first)["held_back_by"] == [3], "node 3 is named as the old one", 20)
        wait_for(lambda: level(first) == OLD_LEVEL, "the level of the old node is in force", 20)
        table = clusterctl(first, "status")
        check("once these are upgraded: node 3" in table, table)
        images = {f"v{node.id}": node.registry().image("team/app", f"v{node.id}") for node in cluster.running()}

        third.environment = {}
        third.restart()
        third.wait_ready()
        wait_for(lambda: level(third) == LEVEL, "the new features are in force", 20)
        check(status(third)["held_back_by"] == [], "somebody holds them back")
        for node in cluster.running():
            for tag, image in images.items():
                whole(node.registry(), "team/app", image, tag)

        third.stop()
        third.environment = OLD
        third.start()
        code, third.process = third.process.wait(120), None
        said = third.tail(3)
        known = f"this binary is too old: it supports feature level {OLD_LEVEL}, and the cluster uses {level(first)}"
        check(code == 1 and known in said and "fsck" not in said, f"exit code {code} of an old program:\n{said}")
        fourth.environment = OLD
        fourth.start()
        fourth.wait_answers()
        refused = clusterctl(first, "member", "add", f"4={fourth.grpc}", check=False)
        check(refused.returncode == 1 and "node 4 is too old" in refused.stderr, f"{refused}")
        fourth.environment, third.environment = {}, {}
        fourth.restart()
        fourth.wait_answers()
        third.start()
        third.wait_ready()
        clusterctl(first, "member", "add", f"4={fourth.grpc}")
        clusterctl(first, "check")


def upgrade(leader_last):
    """One after the other, and the first of them back and forth: an upgrade may be given up while it is under way."""
    previous, old_level = releases.binaries() / "argosy", releases.FEATURE_LEVEL
    with Cluster(start=False) as cluster:
        for node in cluster.nodes:
            node.program = previous
        cluster.start()
        wait_for(lambda: level(cluster.nodes[0]) == old_level, f"the old release reaches level {old_level}", 20)
        with balancer(cluster) as front:
            with Load(front) as load:
                leader = status(cluster.nodes[0])["leader"]
                order = sorted(cluster.nodes, key=lambda node: (node.id == leader) == leader_last)
                for node, program in ((order[0], None), (order[0], previous), *((node, None) for node in order)):
                    node.program = program
                    restart(node, load)
                wait_for(lambda: level(order[0]) == LEVEL, "the new features are in force", 20)
            load.check(cluster, 5)
        clusterctl(order[0], "check")
        run(previous.with_name("clusterctl"), "--endpoints", order[0].grpc, "check")


@scenario("previous-version", "from the last release to this one, a node at a time, the leader last and first: no pull fails, "
          "no push that is retried", slow=True)
def previous_version():
    for leader_last in (True, False):
        upgrade(leader_last)
