"""Deltas in any order, filtered indexes, and names that match nothing."""

import json
import random
from pathlib import Path

import pytest

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.logins import add_user, bearer, caller
from harness.probes import admin
from harness.registry import OCI_INDEX, encode, expect
from harness.remotes import tap
from harness.shell import run

SIGNATURE = "application/vnd.dev.sigstore.bundle.v0.3+json"


def export(near, key, to, *words):
    return near.admin("snapshot", "export", "--key", key, "--to", to, *words)["id"]


def attempt(site, *words):
    return run(*site.command(*words), check=False)


def delete(site, name, reference):
    expect(site.registry.request("DELETE", f"/v2/{name}/manifests/{reference}"), 202)


def referrers(site, name, digest):
    return {one["digest"] for one in site.registry.referrer_list(name, digest)}


def tags_of(site, name):
    return expect(site.registry.tags(name), 200, 404).json().get("tags") or []


def content(site, name):
    """Each tag's digest and referrers. The image must be whole."""
    found = {}
    for tag in tags_of(site, name):
        response = expect(site.registry.manifest(name, tag), 200)
        for blob in [response.json()["config"], *response.json()["layers"]]:
            expect(site.registry.blob(name, blob["digest"], "HEAD"), 200)
        digest = response.header("Docker-Content-Digest")
        found[tag] = (digest, referrers(site, name, digest))
    return found


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 12))])
def test_lost_repeated_and_reordered_deltas_never_succeed_wrongly(near, far, key, name, seed):
    chance, images, sent, expired = random.Random(seed), [], [], set()

    def change():
        tags, kind = tags_of(near, name), chance.random()
        tag = chance.choice(tags) if tags else None
        if not tag or kind < 0.35:
            images.append(artifacts.image(near.registry, name, f"v{chance.randrange(6)}"))
        elif kind < 0.55:
            digest = content(near, name)[tag][0]
            artifacts.attach(near.registry, name, next(one for one in images if one["digest"] == digest), SIGNATURE)
        elif kind < 0.7:
            for referrer in sorted(content(near, name)[tag][1])[:1]:
                delete(near, name, referrer)
        elif kind < 0.85:
            near.registry.push_manifest(name, f"v{chance.randrange(6)}", near.registry.manifest(name, tag).body)
        else:
            near.admin("retention", "run", name)

    def send(base):
        file = f"{len(sent)}.tar"
        since = ["--since", base, "--layer-deltas"] if base else []
        sent.append((export(near, key, file, "--repos", name, *since), file, content(near, name)))

    def load(file, wanted):
        before, done = content(far, name), attempt(far, "snapshot", "import", file, "--prune", "--receipt", "r.json")
        now = content(far, name)
        if done.returncode:
            assert now == before, done.stderr
        else:
            # What its own retention has deleted stays deleted until the source changes it.
            assert now == {tag: image for tag, image in wanted.items() if tag in now or tag not in expired}, done
        return done.returncode == 0

    near.admin("retention", "add", name, "--keep-last", 3)
    far.admin("retention", "add", name, "--keep-last", 4)
    change()
    send(None)
    assert load(*sent[0][1:])
    for _ in range(14):
        for _ in range(chance.randrange(3)):
            change()
        send(chance.choice([sent[-1][0], chance.choice(sent)[0], "r.json"]))
        for _, file, wanted in chance.choices(sent[-4:], k=chance.randrange(3)):
            load(file, wanted)
        if chance.random() < 0.25:
            expired |= {one["tag"] for one in far.admin("retention", "run", name)["tags"] if one["is_deleted"]}
    for _ in range(3):
        send("r.json")
        if load(*sent[-1][1:]):
            return
    pytest.fail("the receipts did not lead to an import")


def test_a_late_delta_neither_revives_a_signature_nor_breaks_the_chain(near, far, key, name):
    image = artifacts.image(near.registry, name, "v1")
    first = export(near, key, "full.tar", "--repos", name)
    far.admin("snapshot", "import", "full.tar")
    delta = ["--same-selection", "--layer-deltas", "--since"]
    export(near, key, "empty.tar", *delta, first)
    artifacts.attach(near.registry, name, image, SIGNATURE)
    export(near, key, "signed.tar", *delta, first)
    delete(near, name, *referrers(near, name, image["digest"]))
    last = export(near, key, "withdrawn.tar", *delta, first)
    far.admin("snapshot", "import", "withdrawn.tar", "--prune")
    for late in ("signed.tar", "empty.tar"):
        assert "is older than" in far.refusal("snapshot", "import", late, "--prune")
    artifacts.attach(near.registry, name, image, "application/spdx+json")
    export(near, key, "next.tar", *delta, last)
    far.admin("snapshot", "import", "next.tar")
    assert content(far, name) == content(near, name)
    (referrer,) = referrers(far, name, image["digest"])
    events = [json.loads(line) for line in run(*far.command("--output=json", "events")).splitlines()]
    assert ("manifest.push", name, referrer) in {(one["action"], one["target"], one["digest"]) for one in events}


def test_a_filtered_index_is_promoted_and_tagged_unless_it_lacks_a_wanted_platform(near, far, key, name):
    staging, prod = f"{name}/staging", f"{name}/prod"
    amd = artifacts.image(near.registry, staging, None)

    def push_index(tag):
        arm = artifacts.image(near.registry, staging, None, architecture="arm64", text=tag)
        body = encode({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [amd, arm]})
        near.registry.push_manifest(staging, tag, body, OCI_INDEX)
        return body

    index = push_index("v1")
    export(near, key, "1.tar", "--repos", staging, "--platform", "linux/amd64")
    far.admin("snapshot", "import", "1.tar", "--receipt", "r.json")
    Path("r.toml").write_text(f'name = "{name}"\n[[tag]]\nsource = "{staging}:v1"\ntarget = "{prod}:v1"\n')
    far.admin("release", "apply", "r.toml")
    for repository in (staging, prod):
        expect(far.registry.put_manifest(repository, "tested", index, OCI_INDEX), 201)
    delete(far, staging, amd["digest"])
    expect(far.registry.put_manifest(staging, "again", index, OCI_INDEX), 400)
    Path("r.toml").write_text(f'name = "{name}.2"\n[[tag]]\nsource = "{staging}:v1"\ntarget = "{name}/other:v1"\n')
    assert f"lacks {amd['digest']}" in far.refusal("release", "apply", "r.toml")
    push_index("v2")
    export(near, key, "2.tar", "--since", "r.json", "--same-selection")
    far.admin("snapshot", "import", "2.tar")
    expect(far.registry.manifest(staging, amd["digest"]), 200)


def test_names_that_match_nothing_are_named(near, far, key, name):
    artifacts.image(near.registry, name, "v1")
    done = attempt(near, "snapshot", "export", "--key", key, "--dry-run", "--repos", f"{name},typo", "--tags", "v1,1.0")
    assert done.returncode == 0
    assert "no image is selected by these patterns: --repos typo, --tags 1.0" in done.stderr
    far.admin("sync", "add", name, "--from", near.cluster.nodes[0].url, "--repos", name, "--tags", "v1,1.0")
    done = attempt(far, "sync", "run", name)
    assert done.returncode == 0
    assert "the tag 1.0" in done.stdout + done.stderr
    far.admin("sync", "remove", name)


def test_an_exported_cache_warns_and_is_served_under_its_namespace(near, far, key, name):
    with Cluster(1) as outside:
        image = outside.registry().image("org/tool", "v1")
        for site in (near, far):
            site.admin("upstream", "add", name, outside.nodes[0].url, "--namespace", f"{name}.test")
        expect(near.registry.manifest(f"{name}/org/tool", "v1"), 200)
        wait_for(lambda: near.admin("repo", "list", name) and near.admin("tag", "list", f"{name}/org/tool"), "it", 20)
    done = attempt(near, "snapshot", "export", "--key", key, "--to", "1.tar", "--repos", f"{name}/*")
    assert "are evicted" in done.stderr
    far.admin("snapshot", "import", "1.tar")
    assert far.registry.manifest("org/tool", f"v1?ns={name}.test").body == image.body


def test_a_first_push_does_not_need_the_default_upstream(near, far, name):
    with tap(near.cluster.nodes[0].url) as upstream:
        upstream.fail(503)
        far.admin("upstream", "add", name, upstream.url, "--default")
        assert [far.registry.manifest("local/web", "v1", method).status for method in ("HEAD", "GET")] == [404, 503]
        artifacts.chart(far.registry, "local/web", "1.0.0")
        far.admin("upstream", "remove", name)


def test_a_first_push_may_probe_with_a_token_for_pulls_as_helm_does(near, name):
    with Cluster(1) as cluster, tap(near.cluster.nodes[0].url) as upstream:
        (node,) = cluster.nodes
        upstream.fail(503)
        admin(node, "upstream", "add", name, upstream.url, "--default")
        logins = add_user(node, "ann", "push"), add_user(node, "bob", "pull")
        admin(node, "auth", "enable")
        clients = [caller(bearer(login, node, "repository:local/web:pull"), node) for login in logins]
        assert [client.manifest("local/web", "v1", "HEAD").status for client in clients] == [404, 503]
