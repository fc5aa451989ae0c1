"""Every row on one node and on three, or on the registry that `--endpoint` names.

With several endpoints each request goes to the next one, so a cluster has to behave as one registry does.
"""

import importlib
from contextlib import ExitStack
from pathlib import Path

import pytest
from rows import TABLE

from harness.cluster import Cluster
from harness.http_raw import Client
from harness.registry import Registry
from harness.repeatable import STABLE_LEADER

for path in sorted(Path(__file__).parent.glob("*.py")):
    if "@row(" in path.read_text() and path != Path(__file__):
        # The scenarios have a module `mounts`, too.
        importlib.import_module("behaviours.mounts" if path.stem == "mounts" else path.stem)


def pytest_generate_tests(metafunc):
    given = metafunc.config.getoption("endpoint")
    cases = []
    for nodes in [len(given)] if given else (1, 3):
        marks = [pytest.mark.xdist_group(f"nodes-{nodes}"), *([pytest.mark.smoke] if nodes == 3 else [])]
        rows = (row for row in TABLE.values() if row.endpoints <= nodes)
        cases += [pytest.param(nodes, row, id=f"{nodes}-{row.id}", marks=marks) for row in rows]
    metafunc.parametrize(("nodes", "row"), cases)


@pytest.fixture(scope="module")
def clients(request):
    """Returns the client for a number of nodes, and starts them on first use."""
    given, started = request.config.getoption("endpoint"), {}
    failed_before = request.session.testsfailed

    def client(nodes):
        if nodes not in started:
            urls = given or [node.url for node in start(nodes).nodes]
            started[nodes] = Client(urls)
        return started[nodes]

    def start(nodes):
        cluster = Cluster(nodes)
        for node in cluster.nodes:
            node.environment = dict(STABLE_LEADER)
        stack.enter_context(cluster)
        stack.callback(lambda: request.session.testsfailed > failed_before and cluster.keep_logs())
        return cluster

    with ExitStack() as stack:
        yield client


def test_behaviour(clients, nodes, row):
    print(row.level, row.sentence)
    client = clients(nodes)
    client.answers = []
    row.function(Registry(client))
    for method, target, response in client.answers:
        assert response.status < 500 or row.server_errors, f"{method} {target[:80]} answered {response}"
