"""A revocation holds on every node when its command returns."""

import shutil

import pytest

from harness.cluster import Cluster, wait_for
from harness.http_raw import build_head
from harness.logins import add_robot, add_user, basic, bearer, caller, ping, set_password
from harness.network import Network
from harness.probes import admin, attempt
from harness.registry import OCI_MANIFEST, expect
from harness.secret import VARIABLES, write
from sick import roles

SCOPE = "repository:team/app:pull,push"


def pulls(authorization, nodes):
    return [caller(authorization, node).manifest("team/app", "v1").status for node in nodes]


@pytest.mark.parametrize("level", ["linearizable", "local"])
def test_every_kind_of_revocation(stable_leader, level):
    with Cluster(settings=f'[registry]\nread_level = "{level}"\n') as cluster:
        nodes, node = cluster.nodes, cluster.nodes[0]
        cluster.registry().image("team/app", "v1")
        assert admin(node, "auth", "enable")["unconfirmed_nodes"] == []
        assert pulls(None, nodes) == [401] * 3

        def revokes(login, status, revoke):
            both = [login, bearer(login, nodes[1], SCOPE)]
            assert [pulls(one, nodes) for one in both] == [[200] * 3] * 2
            revoke()
            assert [pulls(one, nodes[::-1]) for one in both] == [[status] * 3] * 2

        ann = add_user(node, "ann", "pull")
        revokes(ann, 403, lambda: admin(node, "grant", "remove", "user:ann", "pull", "*"))
        admin(node, "group", "add", "devs", "ann")
        admin(node, "grant", "add", "group:devs", "pull", "team/*")
        revokes(ann, 403, lambda: admin(node, "group", "remove", "devs", "ann"))
        admin(node, "grant", "add", "authenticated", "pull", "*")
        revokes(ann, 401, lambda: set_password(node, "passwd", "ann", "another password"))
        first, second = (admin(node, "token", "create", "ann") for _ in range(2))
        revokes(basic("ann", first["token"]), 401, lambda: admin(node, "token", "revoke", first["id"]))
        revokes(
            basic("ann", second["token"]), 401, lambda: (admin(node, "user", "remove", "ann"), add_user(node, "ann"))
        )
        revokes(add_robot(node, "ci", "pull"), 401, lambda: admin(node, "robot", "remove", "ci"))
        assert admin(node, "grant", "list", "robot:ci") == admin(node, "token", "list") == []

        token = bearer(ann, node, SCOPE)
        admin(node, "auth", "rotate-key")
        assert pulls(token, nodes) == pulls(bearer(ann, node, SCOPE), nodes) == [200] * 3
        admin(node, "auth", "rotate-key", "--revoke")
        assert pulls(token, nodes) == [401] * 3

        brief = add_robot(node, "brief", "pull", "*", "--expires", "1s")
        wait_for(lambda: pulls(brief, nodes) == [401] * 3, "the token expires", 10)
        admin(node, "auth", "disable")
        assert pulls(None, nodes) == [200] * 3


def test_a_slow_manifest_does_not_outlast_a_revocation(cluster):
    node = cluster.nodes[0]
    login = add_robot(node, "slow", "push")
    body = caller(login, node).image("team/app", push=False).body
    headers = {"Authorization": login, "Content-Type": OCI_MANIFEST, "Expect": "100-continue"}
    with node.registry().client.connect() as connection:
        connection.send(build_head("PUT", "/v2/team/app/manifests/v1", node.host, headers, body))
        assert connection.socket.recv(100).startswith(b"HTTP/1.1 100")
        admin(node, "grant", "remove", "robot:slow", "push", "*")
        connection.send(body)
        expect(connection.read("PUT"), 403)


def test_a_node_that_is_cut_off_ignores_a_header_for_weaker_reads():
    network = Network()
    try:
        with Cluster(settings="[limits]\nrequest_deadline_ms = 2000\n", network=network) as cluster:
            leader, (other, cut) = roles(cluster)
            cluster.registry().image("team/app", "v1")
            login = add_user(leader, "ann", "pull")
            admin(leader, "auth", "enable")
            assert pulls(login, [cut]) == [200]
            for node in (leader, other):
                network.cut_link(cut, node)
            assert admin(leader, "user", "remove", "ann")["unconfirmed_nodes"] == [cut.id]
            assert attempt(leader, "auth", "enable").returncode == 1
            expect(caller(login, cut).manifest("team/app", "v1", headers={"Argosy-Read": "local"}), 503)
    finally:
        network.close()


def test_logins_survive_a_new_secret_and_a_restore(stable_leader, tmp_path, monkeypatch):
    operator = write(tmp_path / "secret")
    monkeypatch.setenv(VARIABLES[1], str(operator))
    with Cluster(start=False) as cluster:
        for node in cluster.nodes:
            node.environment[VARIABLES[0]] = str(shutil.copy(operator, node.directory))
        cluster.start()
        node = cluster.nodes[0]
        cluster.registry().image("team/app", "v1")
        login, robot = add_user(node, "ann", "pull"), admin(node, "robot", "add", "ci")["token"]
        admin(node, "auth", "enable")
        token = bearer(login, node, SCOPE)
        admin(node, "certs", "rotate")
        assert pulls(token, cluster.nodes) == [200] * 3
        backup = admin(node, "backup", "create", "--to", tmp_path / "backup")["id"]
        stored = b"".join(path.read_bytes() for path in (tmp_path / "backup").rglob("*") if path.is_file())
        assert b"user:ann" in stored
        assert robot.encode() not in stored
        assert b"battery" not in stored

    another = str(write(tmp_path / "another"))
    for variable in VARIABLES:
        monkeypatch.setenv(variable, another)
    with Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as restored:
        (node,) = restored.nodes
        node.start()
        node.wait_answers()
        admin(node, "backup", "restore", "--from", tmp_path / "backup", backup)
        node.wait_ready()
        assert pulls(None, [node]) + pulls(login, [node]) == [401, 200]
        wait_for(lambda: pulls(bearer(login, node, SCOPE), [node]) == [200], "new token keys", 10)
        assert ping(token, node) == 401
        assert "backup.restore" in [event["action"] for event in admin(node, "audit", "list")]
        admin(node, "audit", "verify")
