"""Sessions and tokens end with their account, and survive an outage of its source."""

import html
import re
import shlex
import time
from urllib.parse import urlencode

import pytest

from harness import clock
from harness.cluster import Cluster, wait_for
from harness.directory import Directory
from harness.governance import refused
from harness.logins import add_user, basic, caller, ping
from harness.probes import admin, attempt, wait_for_level
from harness.provider import cookies, own_token, provider

DAY = 86_400


@pytest.fixture
def timed(tmp_path):
    """Returns a function that starts one node, and a function that sets how far its clock is ahead, in seconds."""
    file = tmp_path / "clock"

    def shift(seconds):
        (tmp_path / "next").write_text(f"+{seconds}")
        (tmp_path / "next").replace(file)

    def cluster(settings):
        made = Cluster(1, settings, start=False)
        made.nodes[0].environment, made.starts_itself = clock.faked(file), True
        return made

    shift(0)
    return cluster, shift


def log_in(node, user, password):
    form = urlencode({"user": user, "password": password}).encode()
    return cookies(
        node.registry().request("POST", "/ui/login", {"Content-Type": "application/x-www-form-urlencoded"}, form)
    )


def becomes(node, session, status):
    def found():
        return node.registry().request("GET", "/ui/access/users", session).status

    wait_for(lambda: found() == status, f"the administrators' page gives {status}", 10)


def test_a_session_follows_its_ldap_entry_and_groups(tmp_path, timed):
    (start, shift), directory = timed, Directory(tmp_path)
    with start(directory.settings) as cluster:
        (node,) = cluster.nodes
        admin(node, "grant", "add", "group:build team", "admin", "*")
        with directory.serving():
            session = log_in(node, "ann", "ann-secret")
        becomes(node, session, 200)
        shift(310)
        becomes(node, session, 503)
        assert "last LDAP query" in str(admin(node, "health")["warnings"])
        for step, (without, status) in enumerate([((), 200), (("Build Team",), 403), (("Ann",), 303)], 1):
            with directory.serving(without):
                shift(310 * step)
                becomes(node, session, status)
                assert "last LDAP query" not in str(admin(node, "health")["warnings"])


def renew(node):
    """A new leader asks the provider at once."""
    node.restart()
    node.wait_ready()


def test_tokens_work_while_the_provider_confirms_their_user(timed):
    start, shift = timed
    with provider() as idp, start(idp.settings) as cluster:
        (node,), idp.refresh_tokens = cluster.nodes, set()
        wait_for_level(node, 8)
        admin(node, "grant", "add", "group:ops", "admin", "*")
        session = cookies(idp.sign_on(node, "1", "ann", "ops"))
        token = basic("ann", own_token(node, session, "ann", 30))

        def token_gives(status):
            wait_for(lambda: caller(token, node).request("GET", "/api/v1/users").status == status, f"{status}", 10)

        for _ in range(2):
            issued = set(idp.refresh_tokens)
            renew(node)
            wait_for(lambda issued=issued: idp.refresh_tokens - issued, "a refresh", 10)
            token_gives(200)

        def stored():
            return b"".join(path.read_bytes() for path in (node.directory / "data").rglob("*.log"))

        # The provider issues the refresh token a moment before the node stores it.
        wait_for(lambda: b"sso-login" in stored(), "the refresh is stored", 10)
        assert b"refresh-" not in stored()

        idp.is_down = True
        renew(node)
        wait_for(lambda: "sign-on-renewal" in attempt(node, "health").stdout, "a warning", 10)
        token_gives(200)
        shift(2 * DAY)
        token_gives(401)
        shift(0)
        idp.is_down, idp.claims["groups"] = False, []
        renew(node)
        token_gives(403)
        assert "sign-on-renewal" not in str(admin(node, "health")["warnings"])

        idp.refresh_tokens.clear()
        renew(node)
        token_gives(401)
        shift(310)
        becomes(node, session, 303)
        idp.sign_on(node, "1", "ann", "ops")
        token_gives(200)


def test_without_a_refresh_token_a_personal_token_lasts_a_day(timed):
    start, shift = timed
    with provider() as idp, start(idp.settings) as cluster:
        (node,) = cluster.nodes
        token = basic("ann", own_token(node, cookies(idp.sign_on(node, "1", "ann")), "ann", 30))
        assert ping(token, node) == 200
        shift(DAY + 60)
        wait_for(lambda: ping(token, node) == 401, "the token expires", 10)
        (listed,) = admin(node, "token", "list")
        assert listed["expires_unix_ms"] / 1000 <= time.time() + DAY


@pytest.mark.parametrize("claim", ["", 'user_claim = "preferred_username"\n'], ids=["default", "chosen"])
def test_a_first_sign_on_waits_for_a_name_that_somebody_has(tmp_path, claim):
    directory = Directory(tmp_path)
    with provider() as idp, directory.serving(), Cluster(1, directory.settings + idp.settings + claim) as cluster:
        (node,) = cluster.nodes
        admin(node, "grant", "add", "user:granted", "pull", "*")
        admin(node, "group", "add", "staff", "member")

        def advice(name):
            page = html.unescape(idp.sign_on(node, f"-{name}'s ID", name).body.decode())
            return re.findall("`clusterctl (user bind .*)`", page)

        waiting = {name: advice(name) for name in ("bob", "granted", "member", "newcomer")}
        assert [name for name in waiting if waiting[name]] == (["bob"] if claim else ["bob", "granted", "member"])
        admin(node, *shlex.split(waiting["bob"][0]))
        assert idp.sign_on(node, "-bob's ID", "bob").status == 303
        assert "user unbind bob" in refused(node, "user", "bind", "bob", "another")
        add_user(node, "local")
        assert "local" in refused(node, "user", "bind", "local", "1")
