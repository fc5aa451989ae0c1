"""`health` follows what becomes of real writes and downloads."""

import random
import time

import pytest

from harness.cluster import wait_for
from harness.contents import Contents
from harness.probes import readyz
from harness.registry import sha256
from harness.shell import run


@pytest.fixture
def node(fleet):
    node = fleet.init()
    node.start()
    node.wait_ready()
    return node


def push(fleet, node, size=1 << 20):
    data = random.randbytes(size)
    status, _ = Contents(fleet.ca, fleet.password).request(node, "POST", f"blobs/uploads/?digest={sha256(data)}", data)
    return status, sha256(data)


@pytest.mark.full
@pytest.mark.parametrize("name", ["sha256", "uploads"])
def test_a_directory_that_denies_a_write_is_named_until_it_is_mended(fleet, node, name):
    directory = node.directory / "data/blobs" / name
    directory.mkdir(exist_ok=True)
    # Root ignores a directory's mode.
    run("chattr", "+i", directory)
    try:
        assert push(fleet, node)[0] == 503
        node.says(f"check the owner and mode of {directory}", "health")
        assert readyz(node) == 503
    finally:
        run("chattr", "-i", directory)
    wait_for(lambda: readyz(node) == 200, "the node is ready without another push", 10)
    assert not list(directory.glob(".*"))
    assert push(fleet, node)[0] == 201


@pytest.mark.full
def test_downloads_that_break_off_fail_health(fleet, node):
    digests = [push(fleet, node, 8 << 20)[1] for _ in range(2)]
    for digest, pause in zip(digests, (10, 0), strict=True):
        with next(node.directory.glob(f"data/blobs/sha256/*/{digest[7:]}")).open("r+b") as file:
            file.seek(7 << 20)
            file.write(b"corrupt")
        assert Contents(fleet.ca, fleet.password).request(node, "GET", f"blobs/{digest}")[0] == 0
        time.sleep(pause)
    done = node.attempt("health")
    assert (done.returncode, "pulls fail on node 1" in done.stdout, "broke off after" in done.stdout) == (1, True, True)
