"""What every pytest test gets: a fixed seed and no silent skip; on request, long election timeouts."""

import pytest

from harness import repeatable


def pytest_addoption(parser):
    parser.addoption("--endpoint", action="append", default=[], help="test the behaviours of the registry at this URL")


@pytest.fixture(autouse=True)
def _seed(request):
    repeatable.seed(request.node.name)


@pytest.fixture
def stable_leader(monkeypatch):
    for name, value in repeatable.STABLE_LEADER.items():
        monkeypatch.setenv(name, value)


def pytest_collection_modifyitems(items):
    # These take minutes each. Started last, they would leave the other workers idle.
    items.sort(key=lambda item: item.get_closest_marker("faults") is None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", f"a test that cannot run fails: {report.longrepr}"
    return report


def pytest_runtest_logreport(report):
    # pytest explains failures only at its end, which a run that is stopped never reaches.
    if report.failed:
        print(f"\nFAILED {report.nodeid}", *report.longreprtext.splitlines()[-20:], sep="\n", flush=True)


@pytest.fixture
def fleet_settings(monkeypatch):
    """Quick repairs, and no disk reserve for each of many machines."""
    monkeypatch.setenv("ARGOSY__REPAIR__INTERVAL_MS", "500")
    monkeypatch.setenv("ARGOSY__STORAGE__RESERVE_BYTES", "0")
