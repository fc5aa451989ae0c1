"""A command does what it says, and no harm besides."""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from harness import artifacts, pki
from harness.cluster import Cluster, binary, wait_for
from harness.governance import digest_of, refused
from harness.probes import admin, attempt, wait_for_level
from harness.receiver import receiver
from harness.signatures import public_key


@pytest.fixture(scope="module")
def sites():
    """Two clusters of one node. The first is in the region `eu`."""
    with Cluster(1, start=False) as near, Cluster(1) as far:
        near.nodes[0].environment["ARGOSY__NODE__REGION"] = "eu"
        near.start()
        for cluster in (near, far):
            wait_for_level(cluster.nodes[0], 8)
        yield near.nodes[0], far.nodes[0]


@pytest.fixture
def node(sites):
    return sites[0]


def push(node, name, tag):
    return artifacts.image(node.registry(), name, tag)["digest"]


def tags(node, name):
    return node.registry().request("GET", f"/v2/{name}/tags/list").json().get("tags") or []


def into_closed_pipe(*arguments):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as closed:
        return subprocess.run(arguments, stdout=closed, stderr=subprocess.PIPE, text=True, timeout=60, check=False)


def test_harm_stops_and_prints_the_line_that_goes_ahead(node, name):
    push(node, name, "v1")
    admin(node, "immutable", "add", name, "v*")
    rules = {"immutable": [{"repositories": f"{name}-other"}]}
    Path("rules.json").write_text(json.dumps(rules))
    stopped = attempt(node, "apply", "-f", "rules.json", "--prune")
    assert stopped.returncode == 1
    assert "immutable" in refused(node, "tag", "delete", f"{name}:v1", "--yes")
    line = re.search(r"clusterctl --endpoints .*--(yes|plan \w+)", stopped.stderr)
    assert attempt(node, *shlex.split(line[0])[3:]).returncode == 0
    admin(node, "tag", "delete", f"{name}:v1")


def test_an_omitted_option_stays_until_it_is_cleared(node, name, tmp_path):
    push(node, name, "v1")
    first, second = (public_key(pki.issue(tmp_path, key)) for key in ("first", "second"))
    admin(node, "signature", "set", name, "--key", first, "--require")
    admin(node, "signature", "set", name, "--key", first, "--key", second, "--yes")
    assert node.registry().manifest(name, "v1").status == 403
    admin(node, "signature", "set", name, "--no-require", "--yes")
    assert node.registry().manifest(name, "v1").status == 200


def test_retention_spares_what_a_client_has_pulled(node, name):
    _, deployed, _ = (push(node, name, tag) for tag in ("v1", "v2", "v3"))
    assert digest_of(node.registry(), name, deployed) == deployed
    admin(node, "retention", "add", name, "--keep-last", "1")
    wait_for(lambda: admin(node, "retention", "run", name, "--dry-run")["deleted_tags"] == 1, "the pull's record", 10)
    admin(node, "retention", "run", name)
    assert tags(node, name) == ["v2", "v3"]
    admin(node, "retention", "add", name, "--pulled-within", "0", "--yes")
    admin(node, "retention", "run", name, "--yes")
    assert tags(node, name) == ["v3"]


@pytest.mark.parametrize("direction", ["--from", "--to"])
def test_sync_never_sets_back_a_tag_of_the_destination(sites, name, direction):
    source, target = sites
    runner, peer = (target, source) if direction == "--from" else (source, target)
    push(source, name, "stable")
    push(source, name, "edge")
    admin(runner, "sync", "add", name, direction, peer.url, "--repos", name)
    admin(runner, "sync", "run", name)
    fix, edge = push(target, name, "stable"), push(source, name, "edge")
    for verb in ("run", "verify"):
        done = attempt(runner, "sync", verb, name)
        assert (done.returncode, f"{name}:stable" in done.stdout + done.stderr) == (1, True)
    assert [digest_of(target.registry(), name, tag) for tag in ("stable", "edge")] == [fix, edge]
    admin(runner, "sync", "add", name, direction, peer.url, "--replace", "--overwrite", "--yes")
    admin(runner, "sync", "run", name)
    assert digest_of(target.registry(), name, "stable") == digest_of(source.registry(), name, "stable")
    admin(runner, "sync", "remove", name)


def test_a_push_rule_leaves_out_blocked_and_confined_images(sites, name):
    near, far = sites
    for repository, tag in (("eu", "v1"), ("app", "v1"), ("app", "bad")):
        push(near, f"{name}/{repository}", tag)
    admin(near, "manifest", "block", f"{name}/app:bad", "--reason", "malware")
    Path("rules.toml").write_text(f'[[rule]]\nrepositories = "{name}/eu"\nregions = ["eu"]\n')
    admin(near, "placement", "set", "rules.toml")
    admin(near, "sync", "add", name, "--to", far.url, "--repos", f"{name}/*")
    attempt(near, "sync", "run", name)
    assert (tags(far, f"{name}/app"), tags(far, f"{name}/eu")) == (["v1"], [])
    assert "--ignore-residency" in attempt(near, "health").stdout
    admin(near, "manifest", "unblock", f"{name}/app:bad")
    wait_for(lambda: "bad" in tags(far, f"{name}/app"), "the unblocked image", 20)
    admin(near, "sync", "remove", name)
    assert "--ignore-residency" not in str(json.loads(attempt(near, "--output=json", "health").stdout))

    # Going from wide.toml back to rules.toml still confines every existing repository, but not later ones.
    Path("wide.toml").write_text(f'[[rule]]\nrepositories = "{name}/eu*"\nregions = ["eu"]\n')
    admin(near, "placement", "set", "wide.toml")
    assert f"{name}/eu* leave eu" in attempt(near, "placement", "set", "rules.toml", "--dry-run").stderr
    assert f"{name}/eu* leave eu" in refused(near, "placement", "set", "rules.toml")

    Path("rules.toml").write_text("")
    assert "--yes" in refused(near, "placement", "set", "rules.toml")
    assert f"{name}/eu" in attempt(near, "placement", "rules").stdout
    admin(near, "placement", "set", "rules.toml", "--yes")


def test_a_delta_carries_no_more_than_its_base(sites, name):
    near, far = sites
    push(near, f"{name}/app", "v1")
    push(near, f"{name}-private", "v1")
    attempt(near, "snapshot", "keygen", "--out", "key")
    attempt(near, "snapshot", "keygen", "--encryption", "--out", "site")
    admin(far, "snapshot", "trust", "add", name, "key.pub")
    export = ("snapshot", "export", "--key", "key")
    base = admin(near, *export, "--repos", f"{name}/*", "--recipient", "site.pub", "--to", "1.tar")["id"]
    push(near, f"{name}/app", "v2")
    push(near, f"{name}/app", "bad")
    admin(near, "manifest", "block", f"{name}/app:bad", "--reason", "malware")
    assert "blocked" in refused(near, *export, "--repos", f"{name}/app", "--tags", "bad", "--to", "2.tar")
    assert "--recipient" in refused(near, *export, "--since", base, "--to", "2.tar")
    delta = attempt(near, *export, "--since", base, "--recipient", "site.pub", "--to", "2.tar")
    assert f"{name}/app:bad" in delta.stdout + delta.stderr

    admin(far, "snapshot", "import", "1.tar", "--decrypt-with", "site")
    importing = ("snapshot", "import", "2.tar", "--decrypt-with", "site", "--receipt", "receipt.json")
    assert into_closed_pipe(binary("clusterctl"), "--endpoints", far.grpc, *importing).returncode == 141
    assert json.loads(Path("receipt.json").read_text())
    assert (tags(far, f"{name}/app"), tags(far, f"{name}-private")) == (["v1", "v2"], [])


@pytest.mark.parametrize("selection", ["--repos", "--imageset"])
def test_pruning_does_not_take_a_blocked_image_for_a_deleted_one(sites, name, selection):
    near, far = sites
    push(near, name, "v1")
    push(near, name, "v2")
    Path("images.txt").write_text(f"{name}:v1\n{name}:v2\n")
    apply = ("imageset", "apply", name, "-f", "images.txt", "--wait")
    admin(near, *apply)
    attempt(near, "snapshot", "keygen", "--out", "key")
    admin(far, "snapshot", "trust", "add", name, "key.pub")
    export = ("snapshot", "export", "--key", "key", selection, name)
    base = admin(near, *export, "--to", "1.tar")["id"]
    admin(far, "snapshot", "import", "1.tar")
    admin(near, "manifest", "block", f"{name}:v1", "--reason", "malware")
    for file, flags in (("delta.tar", ["--since", base]), ("full.tar", [])):
        admin(near, *export, *flags, "--to", file)
        done = attempt(far, "snapshot", "import", file, "--prune")
        assert (done.returncode, tags(far, name)) == (0, ["v1", "v2"])
    assert f"nothing is pruned in {name}" in done.stdout + done.stderr
    status = attempt(near, "imageset", "status", name)
    assert "has blocked the image" in status.stdout
    assert attempt(near, *apply).returncode == 1
    admin(near, "imageset", "remove", name)


def test_a_block_that_can_refuse_no_pull_fails(node, name):
    push(node, name, "v1")
    image_id = node.registry().manifest(name, "v1").json()["config"]["digest"]
    assert "clusterctl find" in refused(node, "manifest", "block", image_id, "--reason", "malware")


def test_a_restored_cluster_calls_no_webhook_until_it_is_resumed(name):
    with receiver() as hook, Cluster(1, "[cluster]\nwait_for_init = true\n", start=False) as drill:
        with Cluster(1) as production:
            wait_for_level(production.nodes[0], 8)
            admin(production.nodes[0], "webhook", "add", "deploy", hook.url)
            admin(production.nodes[0], "backup", "schedule", "set", "--to", Path("store").absolute())
        node = drill.nodes[0]
        node.start()
        node.wait_answers()
        admin(node, "backup", "restore", "latest", "--from", "store")
        node.wait_ready()
        assert "backup schedule resume" in refused(node, "backup", "schedule", "set", "--keep", "1")
        admin(node, "webhook", "add", "deploy", hook.url, "--replace")
        push(node, name, "v1")
        assert "webhook resume" in attempt(node, "health").stdout
        assert not any(name.encode() in post.body for post in hook.posts)
        admin(node, "webhook", "resume")
        assert "webhook resume" not in str(admin(node, "health"))
        wait_for(lambda: any(name.encode() in post.body for post in hook.posts), "the delivery", 20)


def test_init_fails_if_nobody_gets_the_password():
    done = into_closed_pipe(
        binary(),
        "init",
        "--host=localhost",
        "--config=argosy.toml",
        "--data=data",
        "--http=127.0.0.1:1",
        "--grpc=127.0.0.1:2",
    )
    assert (done.returncode, "clusterctl user passwd admin" in done.stderr) == (1, True), done.stderr
