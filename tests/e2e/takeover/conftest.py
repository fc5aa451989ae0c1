import pytest

from harness.remotes import distribution, object_store


@pytest.fixture
def origin(tmp_path):
    with distribution(tmp_path) as url:
        yield url


@pytest.fixture(params=["moto", pytest.param("minio", marks=pytest.mark.full)])
def store(request, tmp_path):
    with object_store(tmp_path, request.param) as store:
        yield store
