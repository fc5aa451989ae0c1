"""An administrative call at work does not hold up pulls or Raft, even on a node with one worker thread."""

import re
import subprocess
from pathlib import Path

import pytest

from harness import repeatable
from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, leader_of
from harness.registry import expect
from harness.shell import environment, run
from sick import sicken

POINT = "admin_call_at_work"
CALLS = re.findall(r'row\("(\S+)"', (Path(__file__).parents[3] / "proto/src/operations.rs").read_text())


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2, start=False) as cluster:
        for node in cluster.nodes:
            points = str(node.directory / "failpoints")
            node.environment = {**repeatable.STABLE_LEADER, "TOKIO_WORKER_THREADS": "1", "FAILPOINTS_FILE": points}
        cluster.start()
        yield cluster


def hold(node, *curl):
    """Starts a request, and returns once it blocks its thread."""

    def held():
        return node.log.read_text(errors="replace").count(f"failpoint {POINT} fired")

    before = held()
    client = subprocess.Popen(["curl", "-sk", "-o", "/dev/null", *curl], env=environment())
    wait_for(lambda: held() > before, f"{curl[-1]} is at work", 30, 0.005)
    return client


def test_a_pull_and_a_commit_complete_beside_each_call(cluster, tmp_path):
    identity, message = tmp_path / "operator.pem", tmp_path / "empty"
    run(binary("clusterctl"), "certs", "operator", "--out", identity)
    message.write_bytes(bytes(5))
    leader = leader_of(cluster.nodes)
    (follower,) = (node for node in cluster.nodes if node is not leader)
    image, term = leader.registry().image("app", "v1"), admin(leader, "status")["term"]
    grpc = ["--http2", "--cert", identity, "-H", "content-type: application/grpc", "--data-binary", f"@{message}"]
    assert len(CALLS) > 100
    for call in CALLS:
        # The change lets the call before this one fail, so that none of them runs with an empty request.
        sicken(leader, f"{POINT}=return(hold)")
        client = hold(leader, *grpc, f"https://{leader.grpc}/argosy.admin.v1.{call}")
        try:
            assert expect(leader.registry(20).manifest("app", "v1"), 200).body == image.body, call
            expect(follower.registry(20).put_manifest("app", "v2", image.body), 201)
            assert client.poll() is None, call
        finally:
            client.kill()
            client.wait()
    sicken(leader)
    assert admin(leader, "status")["term"] == term
