"""Logins that come with every request, as after a Basic challenge."""

from harness.cluster import Cluster
from harness.logins import PASSWORD, add_user, basic, caller, set_password
from harness.probes import admin


def test_a_repeated_wrong_password_stays_401_and_the_name_in_a_grant_logs_a_robot_in():
    def ping(user, password):
        return caller(basic(user, password), node).request("GET", "/v2/").status

    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        add_user(node, "ann")
        admin(node, "auth", "enable")
        assert {ping("ann", "the next password") for _ in range(60)} == {401}
        assert ping("ann", PASSWORD) == 200
        set_password(node, "passwd", "ann", "the next password")
        assert ping("ann", "the next password") == 200

        token = admin(node, "robot", "add", "shop.ci")["token"]
        assert ping("robot:shop.ci", token) == ping("shop.ci", token) == 200
        assert ping("robot:shop.ci", token[:-4] + "aaaa") == 401
