"""The cluster's settings outlive the machines on which they were made."""

import re
import threading

import pytest

from harness.cluster import wait_for
from harness.provider import provider


def holds_everything(fleet, node):
    login = ["-u", f"admin:{fleet.password}"]
    assert "/ui/login/sso" in fleet.curl(node, "/ui/login")
    assert "closed" in fleet.curl(node, "/v2/app/blobs/uploads/", "-X", "POST", *login)
    burst = fleet.curl(node, "/v2/?[1-200]", "-w", "status %{http_code}\n", *login)
    assert {"200", "429"} == set(re.findall(r"status (\d+)", burst))


@pytest.mark.full
def test_commands_and_old_files_hold_after_every_machine_is_replaced(fleet, tmp_path):
    first, store, stop = fleet.init(), tmp_path / "store", threading.Event()
    with first.config.open("a") as file:
        file.write(f'\n[backup]\nto = "{store}"\ninterval_ms = 2000\nkeep = 100\n')
    first.start()
    first.wait_ready()
    first.admin("autopilot", "enable", "--replace-after=2s")
    old = [first, fleet.join(), fleet.join()]
    first.wait_members({1, 2, 3})
    fleet.push(first)
    statuses = []

    def pull():
        while not stop.wait(0.1):
            statuses.append(fleet.status(old[1], "/v2/app/tags/list", "-u", f"admin:{fleet.password}"))

    load = threading.Thread(target=pull)
    load.start()
    with provider() as server:
        try:
            first.admin("config", "set", f"oidc.issuer={server.url}", "oidc.client_id=argosy")
            first.admin("config", "set", "auth.requests_per_second=20")
            first.admin("maintenance", "on", "--message", "closed")
        finally:
            stop.set()
            load.join()
        assert set(statuses) == {200}
        holds_everything(fleet, old[2])

        new, voters = [], {1, 2, 3}
        for gone, node in enumerate(old, 1):
            new.append(fleet.join())
            fleet.token = new[-1].admin("member", "token")["token"]
            node.kill()
            voters = voters - {gone} | {gone + 3}
            new[-1].wait_members(voters)
        for node in new:
            holds_everything(fleet, node)
    made = set(store.glob("backups/*/backup.json"))
    wait_for(lambda: set(store.glob("backups/*/backup.json")) - made, "another backup is made", 30)


def test_a_restored_cluster_has_the_settings_and_their_secrets(fleet, tmp_path):
    old, store = fleet.init(), tmp_path / "store"
    old.config.write_text(old.config.read_text().replace('read_level = "tags"', 'read_level = "linearizable"'))
    with old.config.open("a") as file:
        file.write('\n[mirror]\nurl = "http://127.0.0.1:1"\nusername = "ann"\npassword = "a password"\n')
    old.start()
    old.wait_ready()
    old.admin("config", "set", "gc.enabled=false")
    old.admin("backup", "create", "--to", store)
    old.kill()
    new = fleet.machine()
    new.set_up("init", "--host=a.test", "--restore", store, "--old-secret-file", old.config.with_suffix(".secret"))
    new.start()
    new.wait_ready()
    found = {one["key"]: (one["value"], one["origin"]) for one in new.admin("config", "list")}
    assert (found["gc.enabled"], found["mirror.password"]) == (("false", "command"), ("(hidden)", "kept"))
    assert found["registry.read_level"] == ("linearizable", "kept")
    assert "config unset mirror" in new.attempt("upstream", "remove", "mirror", "--yes").stderr
    plan = new.admin("config", "unset", "mirror", "--dry-run")["plan"]
    assert ("shared-setting", "mirror.url") in [(one["kind"], one["name"]) for one in plan["changes"]]
    assert [one["name"] for one in new.admin("upstream", "list")] == ["mirror"]
    new.admin("config", "unset", "mirror")
    assert new.admin("upstream", "list") == []
