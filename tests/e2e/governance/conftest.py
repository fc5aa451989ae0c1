import secrets

import pytest

from harness import repeatable
from harness.cluster import Cluster
from harness.probes import wait_for_level


@pytest.fixture(scope="module")
def cluster():
    """Three nodes that tests share; each keeps its rules to its own `name`."""
    with pytest.MonkeyPatch.context() as patch:
        for key, value in repeatable.STABLE_LEADER.items():
            patch.setenv(key, value)
        with Cluster(settings="[retention]\npull_interval_ms = 100\n") as cluster:
            patch.undo()
            wait_for_level(cluster.nodes[0], 3)
            yield cluster


@pytest.fixture
def name():
    return f"t{secrets.token_hex(4)}"


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
