"""Names and addresses that lead clients to a node: one that moves, and one that depends on who asks."""

import contextlib
import re
import subprocess
import tempfile
import time
from pathlib import Path

from faults import whole
from harness.cluster import STOP_SECONDS, wait_for
from harness.http_raw import Client, build_head
from harness.machines import INTERFACE, Apart, Machines
from harness.ports import free_ports
from harness.registry import Registry, check, sha256
from harness.shell import run
from scenarios import scenario

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
KEEPALIVED = DEPLOY / "keepalived.conf"
# As in the shipped file, so that it is used as it is.
NETWORK, MOVING, PORT = "198.51.100", "198.51.100.10", 5000
# The notice is what the shipped file asks for. The time for requests in flight is for `stopped_late`.
SLOW_STOP = "[limits]\nstop_notice_ms = 3000\ndrain_ms = 60000\n"


class Switched(Machines):
    """Three machines, and this process beside them."""

    def __init__(self):
        super().__init__(NETWORK, (1, 2, 3))

    def make(self):
        super().make()
        self.plug_this_process(254)

    def holders(self):
        """The machines that have the moving address."""
        return [number for number, name in self.names.items()
                if f" {MOVING}/" in run("ip", "-n", name, "-4", "address", "show", "dev", INTERFACE)]


@contextlib.contextmanager
def keepalived(machines, directory):
    """keepalived on every machine, with the shipped file."""
    running = []
    try:
        for name in machines.names.values():
            own = Path(directory) / name
            own.mkdir()
            with open(own / "log", "wb") as log:
                running.append(subprocess.Popen(
                    ["ip", "netns", "exec", name, "keepalived", "--dont-fork", "--log-console", "--vrrp", "-f", KEEPALIVED,
                     "--pid", own / "pid", "--vrrp_pid", own / "vrrp"], stdout=log, stderr=log))
        yield
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.wait(60)


@scenario("virtual-address", "keepalived moves one address between three machines: a node dies or stops, a cable is pulled",
          slow=True)
def virtual_address():
    with Switched() as machines, Apart(machines, SLOW_STOP) as cluster, tempfile.TemporaryDirectory() as directory:
        for name in machines.names.values():
            run("ip", "netns", "exec", name, "keepalived", "--config-test", "-f", KEEPALIVED)
        for node in cluster.nodes:
            node.environment = {"ARGOSY__HTTP__LISTEN": f"0.0.0.0:{PORT}", "ARGOSY__HTTP__ADVERTISE": node.host}
        cluster.start()
        moving = Registry(Client([f"http://{MOVING}:{PORT}"], timeout=5))
        with keepalived(machines, directory):
            wait_for(lambda: holder(machines) and moving.request("GET", "/readyz").status == 200, "somebody has the address", 30)
            image = pushed(moving, "v1")
            first = holder(machines)
            cluster.nodes[first - 1].kill()
            second = on_another(machines, moving, image, first, "its node was killed")
            cluster.nodes[first - 1].start()
            cluster.wait_ready()
            code = stopped_late(cluster.nodes[second - 1], lambda: second not in machines.holders())
            check(code == 0 and holder(machines) != second, f"exit code {code}, and the address is at {machines.holders()}")
            third = on_another(machines, moving, image, second, "its node stopped in order")
            cluster.nodes[second - 1].start()
            cluster.wait_ready()
            machines.cable(third, "down")
            last = on_another(machines, moving, image, third, "its cable was pulled")
            machines.cable(third, "up")
            cluster.wait_ready()
            wait_for(lambda: machines.holders() == [last], "one machine has the address, and keeps it", 20)
            wait_for(lambda: whole(moving, "team/app", image, "v1") is None, "the image is whole", 20)


def holder(machines):
    """The one machine that has the address and is on the network."""
    holders = machines.holders()
    return holders[0] if len(holders) == 1 else None


def stopped_late(node, has_moved):
    """Stops a node that has a request in flight until the address has moved: a busy machine may look at it too seldom for that
    in the time of the notice. Gives the exit code."""
    with node.registry().client.connect() as connection:
        connection.send(build_head("POST", f"/v2/team/app/blobs/uploads/?digest={sha256(b'x')}", "x", {"Content-Length": "1"}))
        node.process.terminate()
        wait_for(has_moved, f"the address away from machine {node.id}, which stops", 30)
        connection.abort()
    code, node.process = node.process.wait(STOP_SECONDS), None
    return code


def pushed(moving, tag):
    """An image, pushed again when an answer takes too long, as clients do: the address may just move."""
    images = []
    wait_for(lambda: images.append(moving.image("team/app", tag, layers=2)) is None, f"{tag} is pushed", 30)
    return images[0]


def on_another(machines, moving, image, before, why):
    """The address has moved and leads to what was pushed; says where it is now."""
    started = time.monotonic()

    def served():
        whole(moving, "team/app", image, "v1")
        return set(machines.holders()) - {before}

    wait_for(served, f"the address away from machine {before}, when {why}", 30)
    print(f"      another machine serves {time.monotonic() - started:.1f} s after {why}", flush=True)
    pushed(moving, f"after{before}")
    return (set(machines.holders()) - {before}).pop()


def name_server_blocks():
    """The configuration and the zone of the manual."""
    section = (DEPLOY / "docs/load-balancing.md").read_text().split("## Route by region", 1)[1].split("\n## ", 1)[0]
    return re.findall(r"```(?:text|dns)\n(.*?)```", section, re.S)


@scenario("near-node", "BIND with the views of the manual gives clients of two regions two addresses")
def near_node():
    port, = free_ports(1)
    views, zone = name_server_blocks()
    with tempfile.TemporaryDirectory(prefix="argosy-named-") as directory:
        home = Path(directory)
        check("192.0.2.0/24" in views and "10.0.0.1" in zone, "the manual has other addresses")
        (home / "registry.europe").write_text(zone)
        (home / "registry.america").write_text(zone.replace("10.0.0.1", "10.1.0.1"))
        (home / "named.conf").write_text(
            f'options {{ directory "{home}"; listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};'
            f' pid-file none; session-keyfile none; recursion no; }};\ncontrols {{ }};\n'
            + views.replace("192.0.2.0/24", "127.0.0.2/32"))
        run("named-checkconf", "-z", home / "named.conf")
        with open(home / "log", "wb") as log:
            process = subprocess.Popen(["named", "-f", "-c", home / "named.conf"], stdout=log, stderr=log)
        try:
            def asked(client):
                return run("dig", "+short", "+time=1", "+tries=1", "-p", port, "-b", client, "@127.0.0.1",
                           "registry.example.com", check=False).stdout.strip()

            wait_for(lambda: asked("127.0.0.2") == "10.0.0.1", "clients in Europe get the node in Europe", 20)
            wait_for(lambda: asked("127.0.0.3") == "10.1.0.1", "others get the other node", 20)
        finally:
            process.terminate()
            process.wait(60)
