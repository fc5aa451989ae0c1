import secrets

import pytest

from harness.cluster import binary
from harness.repeatable import STABLE_LEADER
from harness.shell import run
from harness.sites import site


@pytest.fixture(scope="session")
def key(tmp_path_factory):
    path = tmp_path_factory.mktemp("keys") / "hq"
    run(binary("clusterctl"), "snapshot", "keygen", "--out", path)
    return path


@pytest.fixture(scope="module")
def near():
    with site(1, **STABLE_LEADER) as near:
        yield near


@pytest.fixture(scope="module")
def far(key):
    with site(1, **STABLE_LEADER) as far:
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        yield far


@pytest.fixture
def name(tmp_path, monkeypatch):
    """A name of this test alone, which runs in its own directory."""
    monkeypatch.chdir(tmp_path)
    return f"t{secrets.token_hex(4)}"
