"""What clients feel when the leader dies and when a node joins."""

import contextlib
import hashlib
import http.client
import os
import statistics
import threading
import time

from servers import argosy_config, free_ports
from tending import argosy, ask, say, until

from harness.network import Network

KILLS = 10
IMAGES_PER_SECOND, IMAGE_BYTES, SECONDS = 20, 16 * 1024, 20
# What a node that joins has to get.
BEFORE_IMAGES = 2000


def failover(bench):
    """With `--previous`, also as ratios to the last release."""
    now = kill_leaders(bench)
    if bench.options.previous:
        before = kill_leaders(bench, program=bench.options.previous)
        say("against the last release", f"outage {now[0] / before[0]:.2f}x, idle memory {now[1] - before[1]:+.0f} MiB")


def kill_leaders(bench, settings="", network=None, program=None):
    """Kills the leader again and again, and takes the time until the others have acknowledged a new write."""
    outages = []
    with argosy(bench, 3, settings, network, program) as server:
        idle_mib = server.memory_mib("VmRSS")
        for _ in range(KILLS):
            leader = ask(bench, server, "status")["leader"] - 1
            time.sleep(1)
            server.kill(leader)
            outages.append(write_outage(server, leader))
            server.revive(leader)
            until(lambda: all(node.get("ready") for node in ask(bench, server, "status")["nodes"]), "three nodes ready", 60)
    say(f"writes after the leader is killed, {KILLS} times",
        f"go on after {statistics.median(outages):.2f} s (median), {max(outages):.2f} s (max), {min(outages):.2f} s (min)")
    return statistics.median(outages), idle_mib


def failover_wide(bench):
    """The same with a round-trip time of 150 ms and the manual's timeouts for that."""
    with contextlib.closing(Network(0.075)) as network:
        kill_leaders(bench, "[raft]\nheartbeat_ms = 300\nelection_min_ms = 2000\nelection_max_ms = 4000\n", network)


def write_outage(server, dead):
    """Seconds from now until a push that began since was acknowledged through one of the nodes that are left."""
    killed, ends = time.monotonic(), []

    def write(endpoint):
        while not ends:
            if is_pushed(endpoint, os.urandom(512)):
                ends.append(time.monotonic())

    writers = [threading.Thread(target=write, args=(endpoint,))
               for number, endpoint in enumerate(server.endpoints) if number != dead]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    return min(ends) - killed


def is_pushed(endpoint, body):
    """Pushes a blob; whether that was acknowledged."""
    host, port = endpoint.split(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=60)
    connection.request("POST", "/v2/bench/failover/blobs/uploads/", headers={"Content-Length": "0"})
    started = connection.getresponse()
    started.read()
    if started.status != 202:
        return False
    location = started.headers["Location"]
    sign = "&" if "?" in location else "?"
    connection.request("PUT", f"{location}{sign}digest=sha256:{hashlib.sha256(body).hexdigest()}", body=body,
                       headers={"Content-Type": "application/octet-stream"})
    answer = connection.getresponse()
    answer.read()
    return answer.status == 201


def join(bench, launcher=()):
    """Pushes at a steady pace while a fourth node gets the state and its vote, against the same without that."""
    with argosy(bench, 3) as server:
        bench.load(server, "images", clients=16, count=BEFORE_IMAGES, size=IMAGE_BYTES, repository="bench/before")
        bench.load(server, "images", clients=4, count=100, size=IMAGE_BYTES, repository="bench/warm")
        without = paced(bench, server, "bench/without")
        joined = []

        def add():
            time.sleep(2)
            number = start_waiting(bench, server, launcher)
            started = time.monotonic()
            ask(bench, server, "member", "add", f"{number}={server.waiting}", "--timeout", "120")
            joined.append(time.monotonic() - started)

        adding = threading.Thread(target=add)
        adding.start()
        during = paced(bench, server, "bench/during")
        adding.join()
        after = paced(bench, server, "bench/after")
    say(f"a fourth node joins under {IMAGES_PER_SECOND} images/s", f"serves after {joined[0]:.1f} s; {BEFORE_IMAGES} images before")
    for title, run in (("without", without), ("during the join", during), ("with four nodes", after)):
        say(f"  push of an image, {title}", f"{run['p50']:.1f} ms (p50), {run['p99']:.1f} ms (p99), {run['ops']:.1f}/s")
    say("  p99 during the join against without", f"{during['p99'] / without['p99']:.2f}x")


def join_aside(bench):
    """The same with a new node that gets only the processor time which the others leave: on a machine of its own it would
    take none of theirs."""
    join(bench, ["nice", "-n", "19"])


def paced(bench, server, repository):
    """Images pushed through the first three nodes, at so many a second."""
    return bench.load(server, "images", clients=6, count=10_000, size=IMAGE_BYTES, repository=repository,
                      rate=IMAGES_PER_SECOND, seconds=SECONDS)


def start_waiting(bench, server, launcher=(), blobs=None):
    """Starts a node that waits to be added; its number."""
    number, (http_port, grpc_port) = len(server.processes) + 1, free_ports(2)
    server.waiting, server.waiting_http = f"127.0.0.1:{grpc_port}", f"127.0.0.1:{http_port}"
    config = os.path.join(server.home, f"node-{number}.toml")
    with open(config, "w") as file:
        file.write(argosy_config(server.home, number, server.waiting_http, server.waiting, blobs)
                   + "[cluster]\nwait_for_init = true\n")
    server.spawn([*launcher, os.path.join(bench.options.binaries, "argosy"), "serve", "--config", config])
    return number


PARTS = {"failover": failover, "failover-wide": failover_wide, "join": join, "join-aside": join_aside}
