"""Nodes restarted one after another behind HAProxy, as for an update, while images are pushed and pulled."""

import os
import random
import time

from balanced import balancer
from drivers import Skopeo, client
from faults import whole
from harness.background import Background
from harness.cluster import Cluster, wait_for
from harness.http_raw import Broken, Client
from harness.images import layout_digest, tar_of, write_layout
from harness.registry import Registry, Unexpected, check
from harness.shell import run
from scenarios import scenario

# As podman does, which says `--retry 3`; docker tries each layer five times.
RETRIES = 3
PUSHERS, PUSH_PAUSE_SECONDS = 4, 0.15
PULLERS, PULL_PAUSE_SECONDS = 6, 0.05


class Load(Background):
    """Pushes and pulls through a balancer until the end. A pull has one attempt for each request; a push that fails is
    begun again, as clients do."""

    def __init__(self, front):
        super().__init__([self.push] * PUSHERS + [self.pull] * PULLERS + [self.skopeo])
        self.front, self.images, self.pulls, self.retried, self.failures = front, [], 0, [], []
        self.images.append(("team/seed", "v0", self.registry().image("team/seed", "v0", layers=2)))
        self.started = time.monotonic()

    def registry(self):
        return Registry(Client([self.front.url], timeout=60))

    def __exit__(self, *_):
        super().__exit__()
        self.seconds = time.monotonic() - self.started

    def push(self, number):
        registry, name, count = self.registry(), f"team/app{number}", 0
        while not self.stopping.wait(PUSH_PAUSE_SECONDS):
            count += 1
            for attempt in range(RETRIES + 1):
                try:
                    image = registry.image(name, f"v{count}", layers=2)
                except (Unexpected, Broken, OSError) as error:
                    (self.retried if attempt < RETRIES else self.failures).append(f"push: {error}")
                    time.sleep(2 ** attempt)
                else:
                    self.images.append((name, f"v{count}", image))
                    break

    def pull(self, _number):
        registry = self.registry()
        while not self.stopping.wait(PULL_PAUSE_SECONDS):
            name, tag, image = random.choice(self.images)
            try:
                whole(registry, name, image, tag)
            except (Unexpected, Broken, OSError) as error:
                self.failures.append(f"pull: {error}")
            self.pulls += 1

    def skopeo(self, _number):
        """A real client with layers of some length: pushes with its own retries, pulls without."""
        with client(Skopeo) as one:
            while not self.stopping.is_set():
                layout, copied = one.fresh("layout"), one.fresh("pulled")
                digest = write_layout(layout, [tar_of({"bulk": os.urandom(4 << 20)}), tar_of({"x": b"x"})])
                reference = f"docker://{self.front.host}/team/skopeo:v1"
                try:
                    run("skopeo", "copy", "--retry-times", RETRIES, "--dest-tls-verify=false", f"oci:{layout}:v1", reference)
                    run("skopeo", "copy", "--src-tls-verify=false", reference, f"oci:{copied}:v1")
                    check(layout_digest(copied) == digest, "another image came back")
                except Unexpected as error:
                    self.failures.append(f"skopeo: {error}")
                self.pulls += 1

    def advance(self):
        """Waits for one restart's share of the load that `check` requires."""
        images, pulls = len(self.images), self.pulls
        wait_for(lambda: self.failures or (len(self.images) > images + 3 and self.pulls > pulls + 30), "more load", 60)

    def check(self, cluster, restarts):
        """Nothing failed meanwhile, and every node has everything."""
        pushes = len(self.images) - 1
        print(f"      {restarts} restarts in {self.seconds:.0f} s: {pushes} images pushed, {self.pulls} pulled, "
              f"{len(self.retried)} pushes begun again, {len(self.failures)} failures", flush=True)
        check(not self.failures, f"{len(self.failures)} failures: {self.failures[:3]}")
        check(pushes > 3 * restarts and self.pulls > 30 * restarts, "there was hardly any load")
        for node in cluster.nodes:
            for name, tag, image in self.images:
                whole(node.registry(), name, image, tag)


def restart(node, load):
    """It stops in order and comes back; returns when the balancer has it again."""
    code = node.stop()
    check(code == 0, f"exit code {code} of node {node.id}")
    node.start()
    node.wait_ready()
    wait_for(load.front.has_all, f"node {node.id} back in the balancer", 20)
    load.advance()


def rolling(rounds):
    """Each node in turn."""
    with Cluster() as cluster, balancer(cluster) as front:
        with Load(front) as load:
            load.advance()
            for _ in range(rounds):
                for node in cluster.nodes:
                    restart(node, load)
        load.check(cluster, 3 * rounds)


@scenario("rolling-restart", "two rounds of restarts behind HAProxy under load: no pull fails, no push that is retried (F-08)",
          slow=True)
def rolling_restart():
    rolling(2)


@scenario("rolling-ten-rounds", "the same ten times", slow=True, thorough=True)
def rolling_ten_rounds():
    rolling(10)
