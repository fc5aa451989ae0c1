"""New nodes without the secret: a join token lets one of them in."""

import tempfile
from pathlib import Path

from faults import whole
from harness.cluster import Cluster
from harness.registry import check
from leaving import grown
from operating import clusterctl
from scenarios import scenario
from trusting import refused_start


@scenario("join-token-once", "a join token is good for one data directory: it may ask again after a crash, and nobody else")
def join_token_once():
    with Cluster(4, members=False, start=False) as cluster, tempfile.TemporaryDirectory() as home:
        first, second, _, new = cluster.nodes
        grown(cluster, 3)
        image = first.registry().image("team/app", "v1")
        token = Path(home) / "token"
        token.touch(0o600)
        token.write_text(clusterctl(first, "member", "token", "4"))
        new.environment = {"ARGOSY__CLUSTER__SECRET_FILE": "", "ARGOSY__CLUSTER__JOIN_TOKEN_FILE": str(token)}
        secret, own, other = (new.directory / name for name in ("data/secret", "own", "other"))
        # Any node takes it.
        first.kill()
        new.start()
        new.wait_answers()
        first.start()
        first.wait_ready()
        # It dies after the cluster gave the secret, and before it is on its disk.
        new.kill()
        secret.unlink()
        (new.directory / "data").rename(own)
        # Somebody else has the token, too, and asks a node that did not take it before.
        (new.directory / "data").mkdir()
        refused_start(new, 1, "this join token was already used by 127.0.0.1")
        check(not secret.exists(), "the secret was given twice")
        (new.directory / "data").rename(other)
        own.rename(new.directory / "data")
        new.start()
        new.wait_answers()
        check(secret.exists(), "a node that had the token first was not given the secret again")
        clusterctl(second, "member", "add", f"4={new.grpc}")
        whole(new.registry(), "team/app", image, "v1")
