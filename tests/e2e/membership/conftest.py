import pytest

from e2e.membership.fleet import Fleet
from harness import secret


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    for name in secret.VARIABLES:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ARGOSY__REPAIR__INTERVAL_MS", "500")
    fleet = Fleet(tmp_path)
    yield fleet
    for node in fleet.nodes:
        node.kill()
        if node.log.exists():
            print(f"machine {node.id}:\n{node.tail()}")
    assert not [line for node in fleet.nodes for line in node.forbidden_lines()]
