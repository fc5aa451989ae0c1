"""Replication from and to Docker's registry, which has no referrers API."""

import json
import subprocess
import threading

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.probes import admin, attempt, leader_of
from harness.registry import expect, sha256
from harness.remotes import client, tap

SBOM = "application/spdx+json"


def digest_of(registry, name, tag):
    response = registry.manifest(name, tag)
    return sha256(response.body) if response.status == 200 else None


def test_images_go_out_and_come_back_with_what_refers_to_them(origin):
    far = client(origin)
    with Cluster(1) as cluster:
        node, here = cluster.nodes[0], cluster.registry()
        old = artifacts.index(here, "team/app", "v1")
        artifacts.attach(here, "team/app", old, SBOM)
        artifacts.image(here, "team/app", "dev")
        artifacts.image(here, "private", "v1")
        admin(node, "sync", "add", "out", "--to", origin, "--repos", "team/*", "--tags", "v*", "--prefix", "copy/")
        wait_for(lambda: digest_of(far, "copy/team/app", "v1") == old["digest"], "the first run", 30)

        new = artifacts.image(here, "team/app", "v2")
        wait_for(lambda: digest_of(far, "copy/team/app", "v2") == new["digest"], "a push on an event", 30)
        artifacts.attach(here, "team/app", new, SBOM)
        signature = new["digest"].replace(":", "-") + ".sig"
        signed = artifacts.image(here, "team/app", signature)["digest"]
        wait_for(lambda: digest_of(far, "copy/team/app", signature) == signed, "a later signature", 30)
        assert far.request("GET", "/v2/_catalog").json()["repositories"] == ["copy/team/app"]
        assert "dev" not in far.tag_names("copy/team/app")

        back = [
            "--from",
            origin,
            "--repos",
            "copy/*",
            "--tags",
            "v*",
            "--strip-prefix",
            "copy/team",
            "--prefix",
            "back",
        ]
        admin(node, "sync", "add", "in", *back)
        assert admin(node, "sync", "run", "in")["copied_tags"] == 2
        assert here.tag_names("back/app") == [signature, "v1", "v2"]
        for subject in (old, new):
            assert (
                here.referrer_list("back/app", subject["digest"])
                == here.referrer_list("team/app", subject["digest"])
                != []
            )
        again = admin(node, "sync", "run", "in")
        assert (again["copied_tags"], again["unchanged_tags"], again["copied_bytes"]) == (0, 2, 0)

        mine = artifacts.image(here, "back/app", "v1")["digest"]
        admin(node, "sync", "add", "in", *back, "--no-overwrite", "--every", "1s", "--replace")
        artifacts.image(far, "copy/team/app", "v3")
        wait_for(lambda: digest_of(here, "back/app", "v3"), "a scheduled run", 30)
        assert digest_of(here, "back/app", "v1") == mine
        admin(node, "sync", "remove", "in")
        assert [rule["name"] for rule in admin(node, "sync", "status")] == ["out"]
        assert "invalid repository pattern" in attempt(node, "sync", "add", "x", "--to", origin, "--repos", "A").stderr


def test_the_next_leader_resumes_and_a_broken_image_holds_up_no_other(origin):
    far, reached, resume = client(origin), threading.Event(), threading.Event()
    images = [far.image("app", f"v{number}") for number in range(6)]
    broken = sha256(images[4].layers[0])

    def disturb(exchange):
        if exchange.path.endswith("/manifests/v2") and not reached.is_set():
            # An outage makes the leader save its position.
            exchange.status = 503
        elif exchange.path.endswith("/manifests/v2"):
            resume.wait(120)
        elif exchange.path.endswith(broken):
            exchange.status = 500

    with Cluster() as cluster, tap(origin) as source:
        source.before, leader = disturb, leader_of(cluster.nodes)
        node = next(one for one in cluster.nodes if one is not leader)
        admin(node, "sync", "add", "in", "--from", source.url, "--repos", "app")
        command = [binary("clusterctl"), "--endpoints", node.grpc, "--output", "json", "sync", "run", "in"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as waiting:
            try:
                wait_for(lambda: "503" in admin(node, "sync", "status")[0]["progress"]["error"], "the outage shows", 30)
                reached.set()
                leader.kill()
                resume.set()
                run = json.loads(waiting.communicate(timeout=120)[0])
            finally:
                waiting.kill()
        assert (waiting.returncode, run["copied_tags"], run["failed_tags"]) == (1, 5, 1)
        assert run["failures"][0].startswith("app:v4: ")
        assert source.count("HEAD", "/manifests/v0") == 1
        assert node.registry().tag_names("app") == ["v0", "v1", "v2", "v3", "v5"]
        expect(node.registry().blob("app", sha256(images[5].layers[0])), 200)
