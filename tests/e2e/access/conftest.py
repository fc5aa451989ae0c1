import pytest

from harness import repeatable
from harness.cluster import Cluster
from harness.probes import admin

JSON_LOGS = '[telemetry]\nformat = "json"\n'


@pytest.fixture(scope="module")
def cluster():
    """Three nodes with authentication on, shared by a module's tests."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in repeatable.STABLE_LEADER.items():
            patch.setenv(name, value)
        with Cluster(settings=JSON_LOGS) as cluster:
            admin(cluster.nodes[0], "auth", "enable")
            yield cluster
