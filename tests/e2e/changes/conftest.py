import secrets

import pytest

from harness import repeatable, scanner
from harness.cluster import Cluster
from harness.logins import add_user
from harness.probes import admin, leader_of, wait_for_level


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A follower of three nodes with logins, which `root` administers."""
    with pytest.MonkeyPatch.context() as patch:
        for key, value in repeatable.STABLE_LEADER.items():
            patch.setenv(key, value)
        with Cluster(settings=scanner.settings(tmp_path_factory.mktemp("scanner"))) as cluster:
            patch.undo()
            wait_for_level(cluster.nodes[0], 7)
            node = next(one for one in cluster.nodes if one is not leader_of(cluster.nodes))
            add_user(node, "root", "admin", "*")
            admin(node, "auth", "enable")
            yield node


@pytest.fixture(scope="module")
def root(node):
    """A token of `root`."""
    return admin(node, "token", "create", "root")["token"]


@pytest.fixture
def name():
    return f"t{secrets.token_hex(4)}"


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
