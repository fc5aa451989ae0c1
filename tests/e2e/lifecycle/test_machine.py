"""A node checks its machine and its data before it serves."""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from harness import disks
from harness.cluster import Cluster, binary, wait_for
from harness.fleet import Fleet
from harness.probes import attempt, readyz
from harness.shell import run

NOBODY = 65534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]


def put_copy_in_place(data):
    shutil.copytree(data, data.with_name("copy"))
    shutil.rmtree(data)
    data.with_name("copy").rename(data)


def refusal(node):
    return run(*node.wrapper, node.program or binary(), "serve", "--config", node.directory / "config.toml",
               check=False, seconds=60).stderr  # fmt: skip


@pytest.mark.parametrize("part", ["data", "data/blobs"])
def test_a_node_waits_for_its_volume_instead_of_serving_what_lies_below(tmp_path, part):
    with contextlib.ExitStack() as mounts, Fleet(tmp_path) as fleet:
        node, volume = fleet.init(), tmp_path / "volume"
        place = node.directory / part
        node.start()
        node.wait_ready()
        node.stop()
        mounts.enter_context(disks.tmpfs(volume, "1g"))
        shutil.copytree(place, volume, dirs_exist_ok=True)
        run("mount", "--bind", volume, place)
        mounts.callback(run, "umount", "--lazy", place, check=False)
        run(binary(), "accept-copy", "--moved", "--data", node.directory / "data")
        node.start()
        node.wait_ready()
        fleet.push(node)
        wait_for(lambda: str(place) in node.config.with_suffix(".peers").read_text(), "the volume is recorded", 10)
        node.stop()

        run("umount", place)
        node.start()
        wait_for(lambda: f"not mounted at {place}" in node.log.read_text(), "the node says why it waits", 20)
        node.wait_answers()
        assert readyz(node) == 503
        run("mount", "--bind", volume, place)
        node.wait_ready()
        fleet.pull_all(node)


def test_files_of_root_are_refused_and_offline_commands_leave_none():
    with Cluster(nodes=1, start=False) as cluster, tempfile.TemporaryDirectory() as programs:
        (node,), data = cluster.nodes, cluster.nodes[0].directory / "data"
        # The service user can read neither the build directory nor the harness's secret.
        node.program, node.wrapper = shutil.copy(binary(), programs), AS_NOBODY
        secret = shutil.copy(os.environ["ARGOSY__CLUSTER__SECRET_FILE"], programs)
        node.wrapper = [*AS_NOBODY, "env", f"ARGOSY__CLUSTER__SECRET_FILE={secret}"]
        run("chown", "-R", f"{NOBODY}:{NOBODY}", cluster.directory, programs)
        node.start()
        node.wait_ready()
        node.stop()

        run(binary(), "accept-copy", "--data", data)
        run(binary(), "recover", "--config", node.directory / "config.toml", "--without", "2")
        assert [file for file in data.rglob("*") if file.stat().st_uid != NOBODY] == []

        table = next(Path(data / "state").rglob("*.sst"))
        os.chown(table, 0, 0)
        assert f"cannot write {table}" in (said := refusal(node))
        assert f"chown -R {NOBODY}:{NOBODY} {data}" in said
        # A pod gets its access from a group.
        os.chown(table, 0, NOBODY)
        table.chmod(0o660)
        node.start()
        node.wait_ready()


def test_old_copies_of_two_voters_do_not_outvote_the_third():
    with Cluster() as cluster:
        first, *others = cluster.nodes
        for node in others:
            node.stop()
            shutil.copytree(node.directory / "data", node.directory / "backup")
            node.start()
            cluster.wait_ready()
        image = first.registry().image("app", "after-the-backup")
        for node in cluster.nodes:
            node.kill()
        for node in others:
            data = node.directory / "data"
            shutil.rmtree(data)
            (node.directory / "backup").rename(data)
            assert "is a copy of" in (said := refusal(node))
            assert "accept-copy" not in said
            assert "accept-copy" not in run(binary(), "fsck", "--data", data, check=False).stdout
            run(binary(), "accept-copy", "--data", data)
            node.start()
        for node in others:
            wait_for(
                lambda node=node: b"until these voters respond: 1." in node.registry().request("GET", "/readyz").body,
                "the copy says what it waits for",
                20,
            )
        assert "argosy recover --config FILE --without 1," in attempt(others[0], "recover").stdout
        first.start()
        cluster.wait_ready()
        assert {node.registry().manifest("app", "after-the-backup").body for node in cluster.nodes} == {image.body}


def test_the_copy_of_a_single_voter_is_told_how_to_be_accepted():
    with Cluster(nodes=1) as cluster:
        (node,) = cluster.nodes
        node.stop()
        put_copy_in_place(node.directory / "data")
        assert f"argosy accept-copy --data {node.directory}/data " in refusal(node)


@pytest.mark.full
def test_an_empty_node_is_not_ready_until_one_more_node_may_stop(tmp_path):
    def restart_all(**environment):
        for node in fleet.nodes:
            node.stop()
        for node in fleet.nodes:
            node.environment = environment
            node.start()

    def replace(node):
        node.wipe()
        node.start()

    with Fleet(tmp_path) as fleet:
        first, second, third = fleet.three()
        for _ in range(12):
            fleet.push(third)
        wait_for(lambda: first.admin("status")["missing_copies"] == 0, "every blob has three copies", 30)
        restart_all(ARGOSY__REPAIR__BYTES_PER_SECOND="1", ARGOSY__REPAIR__BUSY_BYTES_PER_SECOND="1")
        first.admin("health", "--wait", "2m")

        # Two copies are left, so this node is ready. The next one must not count the copies that were wiped here.
        replace(third)
        third.wait_ready()
        replace(second)
        first.says("is refilling", "health")
        first.wait_members({1, 4, 5}, learners=(2, 3))
        assert readyz(second) == 503
        assert first.attempt("health", "--wait", "2s").returncode == 1
        second.restart()
        first.says("is refilling", "health")

        # Without the limit on repair, the check soon passes, and the last old machine may go.
        restart_all()
        second.wait_ready()
        first.wipe()
        assert fleet.pull_all(second)
        second.restart()
        second.wait_ready()
