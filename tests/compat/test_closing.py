"""Clusters of the last release upgrade by the changelog's steps, without a failed pull."""

import contextlib
import threading

import pytest

from harness import artifacts, pki
from harness.cluster import Cluster, binary
from harness.directory import Directory
from harness.http_raw import Broken
from harness.logins import add_robot, basic, caller
from harness.probes import admin, attempt
from harness.releases import binaries
from harness.shell import run
from harness.signatures import cosign, public_key

pytestmark = pytest.mark.full


@contextlib.contextmanager
def released(settings=""):
    with Cluster(3, settings, start=False) as cluster:
        for node in cluster.nodes:
            node.program, node.is_open = binaries() / "argosy", False
            node.environment["ARGOSY__HTTP__LISTEN"] = node.host.replace("127.0.0.1", "0.0.0.0")
        cluster.start()
        yield cluster


@contextlib.contextmanager
def pulling(cluster, login):
    """Pulls through each node in turn as a balancer would, which retries only when it gets no response."""
    statuses, stop = [], threading.Event()

    def pull():
        while not stop.wait(0.05):
            for node in cluster.nodes:
                with contextlib.suppress(Broken, OSError):
                    if node.registry().request("GET", "/readyz").status == 200:
                        proxy = {"X-Forwarded-For": "192.0.2.1"}
                        statuses.append(caller(login, node).manifest("prod/app", "v1", headers=proxy).status)

    thread = threading.Thread(target=pull)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert set(statuses) == {200}


def refusal(node):
    """Tries the new binary, and rolls back."""
    node.stop()
    config = node.directory / "config.toml"
    done = run(binary(), "serve", "--config", config, check=False, seconds=60, **node.environment)
    assert done.returncode != 0
    node.start()
    node.wait_ready()
    return done.stderr


def upgrade(cluster, **variables):
    for node in cluster.nodes:
        admin(cluster.nodes[0], "health", "--wait", "2m")
        node.program = None
        node.environment |= variables
        node.restart()
        node.wait_ready()


def test_an_open_cluster_halts_at_its_first_node_until_it_is_told_to_stay_open():
    with released() as cluster:
        artifacts.image(cluster.registry(), "prod/app", "v1")
        with pulling(cluster, None):
            message = refusal(cluster.nodes[0])
            assert all(way in message for way in ("auth enable", "--http 127.0.0.1:", "--open", "Roll back"))
            upgrade(cluster, ARGOSY__HTTP__OPEN="true")


def test_an_open_node_starts_on_loopback_for_auth_enable():
    with released() as cluster:
        node = cluster.nodes[0]
        everywhere = node.environment.pop("ARGOSY__HTTP__LISTEN")
        node.program = None
        node.restart()
        node.wait_ready()
        login = add_robot(node, "ci", "push")
        admin(node, "auth", "enable")
        node.environment["ARGOSY__HTTP__LISTEN"] = everywhere
        artifacts.image(caller(login, node), "prod/app", "v1")
        with pulling(cluster, login):
            upgrade(cluster)


@pytest.mark.parametrize("starttls", ["true", "false"])
def test_a_cluster_with_plain_ldap_halts_until_it_chooses(tmp_path, starttls):
    # This address reaches the machine itself, but is not known to be loopback.
    directory, ann = Directory(tmp_path, "ldap", "0.0.0.0"), basic("ann", "ann-secret")
    with directory.serving(needs_tls=False), released(directory.settings) as cluster:
        admin(cluster.nodes[0], "grant", "add", "user:ann", "push", "*")
        artifacts.image(caller(ann, cluster.nodes[0]), "prod/app", "v1")
        with pulling(cluster, ann):
            assert "ldap.starttls = true" in refusal(cluster.nodes[0])
            upgrade(cluster, ARGOSY__LDAP__STARTTLS=starttls)
        assert ("unencrypted" in attempt(cluster.nodes[0], "health").stdout) == (starttls == "false")


def test_a_cluster_that_requires_signatures_exempts_its_signer_first(tmp_path):
    key = pki.issue(tmp_path, "key")
    with released() as cluster:
        node = cluster.nodes[0]
        signer, reader = caller(add_robot(node, "signer", "create"), node), add_robot(node, "reader", "pull")
        admin(node, "auth", "enable")
        rule = ("signature", "set", "prod/*", "--key", public_key(key), "--require")
        admin(node, *rule)
        cosign(signer, "prod/app", artifacts.image(signer, "prod/app", "v1"), key)
        with pulling(cluster, reader):
            admin(node, *rule, "--exempt", "robot:signer")
            upgrade(cluster)
        artifacts.image(signer, "prod/app", "v2")
        assert [one.manifest("prod/app", "v2").status for one in (signer, caller(reader, node))] == [200, 403]
