"""Replication from and to Docker's registry, which has no referrers API."""

import itertools
import json
import subprocess
import threading

from harness import artifacts
from harness.cluster import Cluster, binary, wait_for
from harness.logins import PASSWORD, add_user, basic, caller
from harness.probes import admin, attempt, leader_of
from harness.registry import expect, sha256
from harness.remotes import client, tap
from harness.shell import run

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
    broken, down = sha256(images[4].layers[0]), threading.Event()

    def disturb(exchange):
        if (down.is_set() or exchange.path.endswith("/manifests/v2")) and not reached.is_set():
            # An outage makes the leader save its position.
            down.set()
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
                done = json.loads(waiting.communicate(timeout=120)[0])
            finally:
                waiting.kill()
        assert (waiting.returncode, done["copied_tags"], done["failed_tags"]) == (1, 5, 1)
        assert done["failures"][0].startswith("app:v4: ")
        assert source.count("HEAD", "/manifests/v0") == 1
        assert node.registry().tag_names("app") == ["v0", "v1", "v2", "v3", "v5"]
        expect(node.registry().blob("app", sha256(images[5].layers[0])), 200)


def test_a_source_that_refuses_probes_hides_signatures_and_limits_requests(origin):
    far, requests = client(origin), itertools.count()
    index = artifacts.index(far, "app", "v1")
    signature = index["digest"].replace(":", "-") + ".sig"
    artifacts.image(far, "app", signature)

    def limit(exchange):
        if next(requests) % 12 == 11:
            exchange.status, exchange.headers = 429, {"Content-Length": "0", "Retry-After": "0"}
        elif exchange.method == "HEAD":
            exchange.status, exchange.headers = 405, {"Content-Length": "0"}

    def disguise(exchange):
        if exchange.status == 404:
            exchange.status = 401 if "/referrers/" in exchange.path else 403
        elif exchange.path.endswith("/tags/list"):
            exchange.body = b'{"tags": ["v1", "not a tag"]}'
            exchange.headers["Content-Length"] = str(len(exchange.body))

    with Cluster(1) as cluster, tap(origin) as source:
        node, source.before, source.after = cluster.nodes[0], limit, disguise
        admin(node, "sync", "add", "in", "--from", source.url, "--repos", "app")
        # A new rule asks once which registry the source is, and every run asks again.
        wait_for(lambda: source.seen, "the rule has identified its source", 30)
        done = json.loads(attempt(node, "--output", "json", "sync", "run", "in").stdout)
        assert (done["copied_tags"], done["failed_tags"]) == (1, 1)
        assert done["failures"][0].startswith("app:not a tag: ")
        assert done["warnings"][0].startswith("app may have signatures or referrers that are not copied")
        assert node.registry().tag_names("app") == [signature, "v1"]
        served = [one.path for one in source.seen[1:] if one.status == 200]
        assert len(served) == len(set(served))
        admin(node, "skipped", "dismiss", "sync:in")
        assert attempt(node, "sync", "run", "in").returncode == 1
        assert admin(node, "health")["healthy"]


def test_a_login_is_used_where_strangers_get_less_and_a_failed_event_stays_in_health():
    with Cluster(1) as far, Cluster(1) as cluster:
        other, node = far.nodes[0], cluster.nodes[0]
        for name in ("public/base", "team/app"):
            other.registry().image(name, "v1")
        add_user(other, "mover", "push")
        admin(other, "immutable", "add", "*", "v1")
        admin(other, "grant", "add", "anonymous", "pull", "public/*")
        admin(other, "auth", "enable")
        add = [binary("clusterctl"), "--endpoints", node.grpc, "sync", "add", "--username", "mover", "--password-stdin"]
        run(*add, "in", "--from", other.url, "--repos", "*", stdin=PASSWORD)
        assert admin(node, "sync", "run", "in")["copied_tags"] == 2

        run(*add, "out", "--to", other.url, "--repos", "team/*", stdin=PASSWORD)
        admin(node, "sync", "run", "out")
        node.registry().image("team/app", "v1")
        later = node.registry().image("team/app", "v2")
        there = caller(basic("mover"), other)
        wait_for(lambda: digest_of(there, "team/app", "v2") == later.digest, "the next push", 30)
        wait_for(
            lambda: "sync:out skipped 1 image, such as team/app:v1" in attempt(node, "health").stdout, "health", 30
        )
        admin(other, "immutable", "remove", "*", "v1", "--yes")
        admin(node, "sync", "run", "out")
        wait_for(lambda: "sync:out skipped" not in str(admin(node, "health")), "the finding ends", 10)


def test_a_recovery_pauses_the_rules(origin):
    with Cluster(2) as cluster:
        node = cluster.nodes[0]
        admin(node, "sync", "add", "out", "--to", origin, "--repos", "*", "--every", "1s")
        for one in cluster.nodes:
            one.stop()
        said = run(binary(), "recover", "--config", node.directory / "config.toml", "--without", "2")
        assert "the sync rule out is paused" in said
        node.start()
        node.wait_ready()
        assert admin(node, "sync", "status")[0]["progress"] is None
        assert "sync:out is paused" in attempt(node, "health").stdout
        admin(node, "sync", "run", "out")
        wait_for(lambda: "sync:out is paused" not in str(admin(node, "health")), "the warning ends", 10)


def test_a_tag_list_whose_next_page_is_missing_fails_the_run(origin):
    client(origin).image("app", "v1")

    def link(exchange):
        if exchange.path.endswith("/tags/list"):
            exchange.headers["Link"] = '</elsewhere>; rel="next"'

    with Cluster(1) as cluster, tap(origin) as source:
        node, source.after = cluster.nodes[0], link
        admin(node, "sync", "add", "in", "--from", source.url, "--repos", "*")
        done = attempt(node, "sync", "run", "in")
        assert (done.returncode, "a further page" in done.stdout) == (1, True)


def test_a_push_rule_does_not_make_a_restored_tag_the_newest():
    with Cluster(1) as near, Cluster(1) as far:
        (node,), (other,) = near.nodes, far.nodes
        for tag in ("v1", "v2"):
            node.registry().image("app", tag)
        admin(node, "sync", "add", "out", "--to", other.url, "--repos", "app", "--tags", "v2")
        admin(node, "sync", "run", "out")
        admin(node, "tag", "delete", "app:v1")
        admin(node, "tag", "restore", "app:v1")
        admin(node, "sync", "add", "all", "--to", other.url, "--repos", "app")
        admin(node, "sync", "run", "all")
        admin(other, "retention", "add", "app", "--keep-last", "1")
        admin(other, "retention", "run")
        assert other.registry().tag_names("app") == ["v1", "v2"]


def test_odd_lists_and_one_broken_tag_hide_nothing(origin, tmp_path):
    far = client(origin)
    for tag in ("a", "broken", "c"):
        far.image("app", tag)
    far.image("other", "v1")
    next(tmp_path.glob("**/tags/broken/current/link")).write_text("")

    def distort(exchange):
        if exchange.path.endswith("/app/tags/list"):
            exchange.body, exchange.headers["Link"] = b'{"tags": ["a"]}', '/v2/app/tags/list?last=a; rel="next"'
        elif exchange.path.endswith("/other/tags/list"):
            exchange.body = b'{"message": "try later"}'
        else:
            return
        exchange.headers["Content-Length"] = str(len(exchange.body))

    with Cluster(1) as cluster, tap(origin) as source:
        node, source.after = cluster.nodes[0], distort
        admin(node, "sync", "add", "in", "--from", source.url, "--repos", "*")
        assert attempt(node, "sync", "run", "in").returncode == 1
        assert [one["name"] for one in admin(node, "skipped", "list")[0]["images"]] == ["app:broken", "other"]
        assert node.registry().tag_names("app") == ["a", "c"]


def test_signatures_made_at_the_destination_stay(origin):
    far = client(origin)
    tag = far.image("app", "v1").digest.replace(":", "-") + ".sig"
    far.image("app", tag, [b"vendor"])
    with Cluster(1) as cluster:
        node, registry = cluster.nodes[0], cluster.registry()
        admin(node, "sync", "add", "in", "--from", origin, "--repos", "app")
        admin(node, "sync", "run", "in")
        own = registry.image("app", tag, [b"vendor", b"ours"])
        admin(node, "sync", "run", "in")
        admin(node, "sync", "verify", "in")
        far.image("app", tag, [b"vendor", b"second"])
        assert "each side has signatures" in attempt(node, "sync", "run", "in").stdout
        assert digest_of(registry, "app", tag) == own.digest
