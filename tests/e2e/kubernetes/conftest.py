import itertools

import pytest

from e2e.kubernetes.release import Release
from harness.kubernetes import api_server, controller_manager

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with api_server(tmp_path_factory.mktemp("kubernetes")) as api, controller_manager(api):
        yield api


@pytest.fixture
def release(control_plane):
    """Not yet installed, in a namespace of its own."""
    return Release(control_plane.restricted_namespace(f"test-{next(NUMBERS)}"))
