"""The event feed and webhooks. Signatures and CloudEvents are read by their own projects' libraries."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from standardwebhooks import Webhook

from harness import pki
from harness.cluster import Cluster, binary, wait_for
from harness.logins import add_user
from harness.probes import admin, attempt, leader_of, samples, wait_for_level
from harness.receiver import receiver
from harness.rest import Api


@pytest.fixture
def node():
    with Cluster(1) as cluster:
        wait_for_level(cluster.nodes[0], 3)
        yield cluster.nodes[0]


def hook(node):
    (status,) = admin(node, "webhook", "list")
    return status


def tags_of(posts):
    return [json.loads(post.body)["events"][0]["target"]["tag"] for post in posts]


@pytest.mark.full
def test_no_event_is_lost_when_the_leader_dies(tmp_path):
    with Cluster() as cluster, receiver() as endpoint, (tmp_path / "followed").open("w") as followed:
        leader = leader_of(cluster.nodes)
        other = next(node for node in cluster.nodes if node is not leader)
        secret = admin(other, "webhook", "add", "ci", f"{endpoint.url}/hidden?key=hidden", "--repos", "team/*")[
            "secret"
        ]
        follow = [
            "--endpoints",
            leader.grpc,
            "--output",
            "json",
            "events",
            "-f",
            "--since",
            "0",
            "--action",
            "manifest.*",
        ]
        follower = subprocess.Popen([binary("clusterctl"), *follow], stdout=followed)

        def lines():
            return (tmp_path / "followed").read_text().splitlines()

        try:
            image = other.registry().image("team/app", "v0")
            wait_for(lambda: hook(other)["delivered"] == 1 and lines(), "the first event", 30)
            endpoint.status = 302
            other.registry().image("elsewhere", "skipped")
            for number in range(1, 5):
                other.registry().push_manifest("team/app", f"v{number}", image.body)
            wait_for(lambda: hook(other)["failures"] > 1, "retries", 30)
            assert "302" in hook(other)["last_error"]
            assert samples(other)['argosy_webhook_backlog_events{webhook="ci"}'] == 4
            leader.kill()
            endpoint.status = 200
            wait_for(lambda: other.registry().push_manifest("team/app", "v5", image.body), "a new leader", 30)
            wait_for(lambda: "v5" in tags_of(endpoint.accepted()) and "v5" in lines()[-1], "all events", 30)
        finally:
            follower.kill()
            follower.wait()
        wanted = [f"v{number}" for number in range(6)]
        assert list(dict.fromkeys(tags_of(endpoint.accepted()))) == wanted
        sequences = [json.loads(line)["sequence"] for line in lines()]
        assert sequences == sorted(set(sequences))
        assert {json.loads(line)["tags"][0] for line in lines()} == {*wanted, "skipped"}
        assert {post.path for post in endpoint.posts} == {"/hidden?key=hidden"}
        assert len({post.headers["webhook-id"] for post in endpoint.posts if tags_of([post]) == ["v1"]}) == 1
        first = endpoint.posts[0]
        (event,) = Webhook(secret).verify(first.body, first.headers)["events"]
        assert event["action"] == "push"
        assert event["target"] == {
            "mediaType": image.media_type,
            "size": len(image.body),
            "length": len(image.body),
            "digest": image.digest,
            "repository": "team/app",
            "url": f"{leader.url}/v2/team/app/manifests/{image.digest}",
            "tag": "v0",
        }
        wait_for(lambda: hook(other)["backlog"] == hook(other)["failures"] == 0, "the cursor", 30)
        audit = json.dumps([admin(other, "audit", "list"), hook(other)])
        assert "hidden" not in audit
        assert "progress" not in audit


def test_cloud_events_over_tls_with_a_bounded_backlog(node, tmp_path):
    ca = pki.issue(tmp_path, "ca")
    (tmp_path / "headers").write_bytes(b"\xef\xbb\xbfAuthorization: Bearer abc\r\n\r\n")
    with receiver(pki.issue(tmp_path, "hook", ca, ("localhost",))) as endpoint:
        add = ["webhook", "add", "bus", endpoint.url, "--format", "CloudEvents", "--action", "manifest.*,robot.*"]
        add += ["--max-backlog", "5", "--header-file", tmp_path / "headers"]
        secret = admin(node, *add)["secret"]
        assert "already exists" in attempt(node, *add).stderr
        image = node.registry().image("app", "v0")
        wait_for(lambda: "UnknownIssuer" in hook(node)["last_error"], "the certificate is refused", 30)
        for number in range(1, 10):
            node.registry().push_manifest("app", f"v{number}", image.body)
        # This writes two events itself, which the webhook does not want, and which therefore displace none.
        assert admin(node, *add, "--ca-file", ca.file, "--replace")["secret"] is None
        wait_for(lambda: hook(node)["backlog"] == 0, "the backlog", 30)
        admin(node, "robot", "add", "ci")
        wait_for(lambda: len(endpoint.posts) == 6, "delivery", 30)
        events = [from_http_event(HTTPMessage(post.headers, post.body)) for post in endpoint.posts]
        assert [event.get_data()["tags"] for event in events] == [["v5"], ["v6"], ["v7"], ["v8"], ["v9"], []]
        assert (events[5].get_type(), events[5].get_subject()) == ("argosy.robot.put", "ci")
        assert hook(node)["dropped"] == 5
        assert Webhook(secret).verify(endpoint.posts[0].body, endpoint.posts[0].headers)
        assert endpoint.posts[0].headers["authorization"] == "Bearer abc"
    admin(node, "webhook", "remove", "bus")
    for bad in (["ftp://127.0.0.1"], [endpoint.url, "--header", "Host: x"], [endpoint.url, "--repos", "a b"]):
        assert attempt(node, "webhook", "add", "bad", *bad).returncode == 1
    assert admin(node, "webhook", "list") == []


def test_the_feed_waits_resumes_and_respects_permissions(node):
    api, registry = Api(node), node.registry()
    image = registry.image("team/app", push=False)
    start = api.get("events")["latest"]
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(api.get, f"events?since={start}&wait=30")
        registry.push_manifest("team/app", "v1", image.body)
        first, *_ = waiting.result()["events"]
    assert (first["sequence"], first["action"]) == (start + 1, "manifest.push")
    assert api.get("events")["events"] == [first]
    registry.image("private/app", "v1")
    page = api.get(f"events?since={start}&limit=1&action=manifest.push")
    assert [event["target"] for event in page["events"]] == ["team/app"]
    assert api.get(f"events?since={page['next']}&action=manifest.push")["events"][0]["target"] == "private/app"
    api.get("events?since=1000000", 400)

    guest, root = add_user(node, "guest", "pull", "team/*"), add_user(node, "root", "admin")
    assert {event["target"] for event in api.get("events")["events"]} == {"team/app", "private/app"}
    admin(node, "auth", "enable")
    assert {event["target"] for event in Api(node, guest).get("events")["events"]} == {"team/app"}
    admin(node, "audit", "retention", "--max-events", "2")
    api = Api(node, root)
    wait_for(lambda: len(api.get("events")["events"]) == 2, "retention", 30)
    assert api.get(f"events?since={start + 1}", 410)["errors"][0]["code"] == "GONE"
    assert "retention has removed" in attempt(node, "events", "--since", start + 1).stderr
