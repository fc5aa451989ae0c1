"""Who leads and who belongs, as an operator asks and decides."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

from faults import whole
from harness.cluster import Cluster, binary, wait_for
from harness.registry import check
from harness.shell import run
from leaving import SOON, grown, members
from operating import clusterctl, status
from scenarios import scenario


@scenario("leader-transfer", "clusterctl leader transfer: to whom it is asked for, from any node, while pushes go on")
def leader_transfer():
    # Nobody else shall lead because the machine is busy, or its disk. A node is suspect once the leader misses it.
    settings = ("[raft]\nelection_min_ms = 1000\nelection_max_ms = 2000\nsync_max_ms = 60000\n"
                "[repair]\ninterval_ms = 200\nsuspect_after_ms = 4000\n")
    with Cluster(3, settings) as cluster:
        first, second, third = cluster.nodes
        registry = cluster.registry()
        for number, (asked, wanted) in enumerate(zip((first, second, third, first), (3, 1, 2, 3))):
            said = clusterctl(asked, "leader", "transfer", str(wanted))
            check(said.strip() == f"node {wanted} is the leader", f"transfer to {wanted} said {said!r}")
            # Another node may have said so, before this one heard from the leader.
            wait_for(lambda: status(asked)["leader"] == wanted, f"node {asked.id} knows the leader {wanted}", 30)
            image = registry.image("team/app", f"v{number}")
            for node in cluster.nodes:
                whole(node.registry(), "team/app", image, f"v{number}")
        again = json.loads(clusterctl(first, "--output", "json", "leader", "transfer", "3"))
        check(again == {"leader": 3}, f"to the one that leads: {again}")
        other = json.loads(clusterctl(third, "--output", "json", "leader", "transfer"))["leader"]
        check(other in (1, 2), f"to anybody else: {other}")
        unknown = clusterctl(first, "leader", "transfer", "9", check=False)
        check(unknown.returncode == 1 and "node 9 is not a voter" in unknown.stderr, f"{unknown}")
        typed = clusterctl(first, "leader", "transfer", "0", check=False)
        check(typed.returncode == 2 and len(typed.stderr.strip()) > 0, f"{typed}")
        dead = cluster.nodes[2 - other]
        # Only whom the leader has heard it can miss.
        dead.registry().image("team/app", "before")
        dead.kill()
        # Before the leader misses it, the transfer begins, and ends in an election.
        wait_for(lambda: status(third)["nodes"][dead.id - 1]["state"] == "suspect", "the leader misses the dead node", 30)
        silent = clusterctl(third, "leader", "transfer", str(dead.id), "--timeout", "5", check=False)
        check(silent.returncode == 1 and len(silent.stderr.splitlines()) == 1, f"to a dead node: {silent}")
        check(status(third)["leader"] == other, "a transfer that was refused changed the leader")
        cluster.registry().image("team/app", "after")


@scenario("member-list", "clusterctl member list, status --watch, completions and manual pages")
def member_list():
    with Cluster() as cluster:
        first, _, third = cluster.nodes
        third.kill()
        wait_for(lambda: not status(first)["nodes"][2]["reachable"], "node 3 shown as unreachable", 20)

        def two_are_left():
            """Node 3 may have led: then it takes a moment."""
            members = json.loads(clusterctl(first, "--output", "json", "member", "list"))
            check([member["id"] for member in members] == [1, 2, 3], f"{members}")
            check(all(member["voter"] for member in members), f"{members}")
            check([member["ready"] for member in members] == [True, True, False], f"{members}")
            return check(sum(member["leader"] for member in members) == 1, f"{members}") is None

        wait_for(two_are_left, "nodes 1 and 2 are ready, and somebody leads", 30)
        table = clusterctl(first, "member", "list")
        check("unreachable" in table and all(node.grpc in table for node in cluster.nodes), table)
        command = [binary("clusterctl"), "--endpoints", first.grpc, "--output", "json", "status", "--watch", "1"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
            looks = [json.loads(watching.stdout.readline()) for _ in range(3)]
            watching.kill()
        check(all(look["cluster_id"] == looks[0]["cluster_id"] for look in looks), f"{looks}")
    for shell in ("bash", "zsh", "fish"):
        check("transfer" in run(binary("clusterctl"), "completions", shell), f"nothing for {shell}")
    with tempfile.TemporaryDirectory() as home:
        script = Path(home) / "clusterctl.bash"
        script.write_text(run(binary("clusterctl"), "completions", "bash"))
        half = 'source "$0"; COMP_WORDS=(clusterctl leader tr); COMP_CWORD=2; COMPREPLY=(); ' \
               '_clusterctl clusterctl tr leader; echo "${COMPREPLY[@]}"'
        completed = run("bash", "-c", half, script).strip()
        check(completed == "transfer", f"`clusterctl leader tr` became {completed!r}")
        run(binary("clusterctl"), "man", "--dir", f"{home}/man/man1")
        pages = sorted(page.name for page in Path(home).glob("man/man1/*.1"))
        check("clusterctl.1" in pages and "clusterctl-leader-transfer.1" in pages, f"{pages}")
    check(run(binary("clusterctl"), "man").startswith(".ie"), "no manual page")
    for arguments in (["man"], ["completions", "bash"], ["certs", "new"]):
        nobody, writer = os.pipe()
        os.close(nobody)
        with open(writer, "wb") as output:
            said = subprocess.run([binary("clusterctl"), *arguments], stdout=output, stderr=subprocess.PIPE)
        check((said.returncode, said.stderr) == (141, b""), f"{arguments} into a closed pipe: {said}")


@scenario("status-drain", "clusterctl status shows who drains, what is left of it, the copies being made, and an even number of voters")
def status_drain():
    # Each copy takes seconds, so that there is something to see.
    with Cluster(4, "[repair]\ninterval_ms = 200\nbytes_per_second = 300000\n") as cluster:
        first, *_, fourth = cluster.nodes
        for _ in range(6):
            fourth.registry().push_blob("team/app", os.urandom(400_000))
        clusterctl(first, "member", "drain", "4", "--no-wait")
        looks = []

        def look():
            facts = status(first)
            # The leader knew of the drain first.
            if looks or facts["nodes"][3]["state"] == "draining":
                looks.append(facts)
            return looks and looks[-1]["nodes"][3]["needed_blobs"] == 0

        wait_for(look, "node 4 holds nothing that others lack", 90)
        check(all(look["nodes"][3]["state"] == "draining" for look in looks), f"{looks[0]['nodes'][3]}")
        left = [(look["nodes"][3]["needed_blobs"], look["nodes"][3]["needed_bytes"]) for look in looks]
        check(left[0] > (0, 0) and left == sorted(left, reverse=True), f"left to copy: {left}")
        check(any(look["repairs_running"] for look in looks), "no copy was being made")
        table = clusterctl(first, "status")
        check("node 4 is draining: 0 blobs" in table and "4 voters survive" in table, table)
        check(looks[0]["even_voters"], f"{looks[0]}")
        # The last line is to be typed as it is printed.
        typed = table.splitlines()[-1].split("`")[1].split()
        check(typed[:3] == ["clusterctl", "--endpoints", first.grpc], f"{typed}")
        run(binary("clusterctl"), *typed[1:])
        wait_for(lambda: not status(first)["even_voters"], "an odd number of voters", 30)


@scenario("member-replace-learner", "the node in the place of a learner is one, also when the command is repeated")
def replace_learner():
    with Cluster(5, SOON, members=False, start=False) as cluster:
        first, *_, old, new = cluster.nodes
        grown(cluster, 3)
        for node in (old, new):
            node.start()
            node.wait_answers()
        clusterctl(first, "member", "add", "--learner", f"4={old.grpc}")
        for _ in range(2):
            clusterctl(first, "member", "replace", "4", f"5={new.grpc}")
            wait_for(lambda: members(first) == [1, 2, 3, 5], "node 5 in the place of node 4", 30)
            voters = [node["id"] for node in status(first)["nodes"] if node["voter"]]
            check(voters == [1, 2, 3], f"voters {voters}")
        strange = clusterctl(first, "member", "replace", "9", "10=127.0.0.1:9", check=False)
        check(strange.returncode == 1 and "node 9 is not a member" in strange.stderr, f"{strange}")
