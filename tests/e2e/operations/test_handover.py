"""A terminating pod keeps running while the cluster needs it. These nodes act as pods, without Kubernetes."""

import contextlib
import signal

import pytest

from harness.cluster import Cluster, wait_for
from harness.probes import attempt, readyz

WAITS = "keeps running because the quorum needs its vote"


@contextlib.contextmanager
def pods():
    with Cluster(start=False) as cluster:
        for node in cluster.nodes:
            node.environment["ARGOSY__KUBERNETES__STATEFUL_SET"] = "argosy"
        cluster.start()
        cluster.wait_ready()
        yield cluster.nodes


def terminate(*nodes):
    for node in nodes:
        node.process.send_signal(signal.SIGTERM)


def wait_exit(node):
    wait_for(lambda: node.process.poll() is not None, f"node {node.id} has stopped", 30)
    assert node.process.returncode == 0


def test_of_two_terminating_pods_one_stops_and_the_other_waits_for_its_return():
    with pods() as (first, second, third):
        terminate(second, third)
        wait_exit(third)
        wait_for(lambda: WAITS in attempt(first, "health").stdout, "health says why the pod waits", 30)
        # Kubernetes uses a terminating pod that passes its probe only while no pod is ready.
        assert readyz(second, "?for=pull") == 200
        terminate(second)
        image = first.registry().image("app", "v1")
        assert second.process.poll() is None

        third.kill()
        third.start()
        wait_exit(second)
        wait_for(lambda: third.registry().manifest("app", "v1").body == image.body, "the others have a quorum", 30)


@pytest.mark.parametrize("others", ["terminate", "are dead"])
def test_a_pod_does_not_wait_if_all_pods_stop_or_the_quorum_is_lost(others):
    with pods() as nodes:
        stopping = nodes if others == "terminate" else nodes[:1]
        for node in nodes[len(stopping) :]:
            node.kill()
        terminate(*stopping)
        for node in stopping:
            wait_exit(node)
