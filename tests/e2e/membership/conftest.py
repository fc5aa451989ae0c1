import pytest

from harness.fleet import Fleet


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.setenv("ARGOSY__REPAIR__INTERVAL_MS", "500")
    with Fleet(tmp_path) as fleet:
        yield fleet
