"""Fixtures for the tests of regions and zones."""

import pytest

from harness.world import World


@pytest.fixture
def world(tmp_path, fleet_settings):
    with World(tmp_path) as world:
        yield world
