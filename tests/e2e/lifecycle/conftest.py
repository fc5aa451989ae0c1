import pytest

from harness.fleet import Fleet


@pytest.fixture
def fleet(tmp_path, fleet_settings):
    with Fleet(tmp_path) as fleet:
        yield fleet
