"""What an original name reaches at a far site that has upstreams, rules and sets of its own."""

import contextlib
import json
import re
from pathlib import Path

import pytest

from harness import artifacts, pki, signatures
from harness.balancers import FORWARDS_TCP, SOURCE, balancer
from harness.cluster import Cluster, wait_for
from harness.engine import isolated_machine
from harness.fleet import Fleet
from harness.images import root_file_system, write_layout
from harness.logins import basic, caller
from harness.registry import expect, sha256
from harness.shell import run
from harness.sites import site

CHART = """\
kind: Deployment
spec:
  template:
    spec:
      containers:
      - image: acme/web:1.0
        args: ["--helper-image", "acme/helper:1.0"]
      - image: cache:7
"""


@pytest.fixture
def gap(key, name):
    """A stand-in for Docker Hub, a source that caches it, and a far side that does too, under another name."""
    with Cluster(1) as public, site(1) as near, site(1) as far:
        for one, upstream in ((near, "hub"), (far, "dockerhub")):
            one.admin("upstream", "add", upstream, public.nodes[0].url, "--namespace", "docker.io")
        far.admin("snapshot", "trust", "add", "hq", f"{key}.pub")

        def carry(*images, words=("--imageset", "plant")):
            Path("images.txt").write_text("\n".join(images))
            near.admin("imageset", "apply", "plant", "-f", "images.txt", "--wait")
            Path("set.tar").unlink(missing_ok=True)
            near.admin("snapshot", "export", "--key", key, *words, "--to", "set.tar")
            far.admin("snapshot", "import", "set.tar", "--prune", "--receipt", "r.json")

        yield public.registry(), near, far, carry


def url_of(registry):
    return f"http://127.0.0.1:{registry.client.endpoints[0][1]}"


def test_a_refusal_of_the_imported_image_is_final(gap):
    public, _, far, carry = gap
    old, imported = (public.image("library/nginx", tag) for tag in ("1.25", "1.27"))
    carry("nginx:1.27")
    public.image("library/nginx", "1.27")
    (node,) = far.cluster.nodes

    def robot(name, pattern):
        token = far.admin("robot", "add", name)["token"]
        far.admin("grant", "add", f"robot:{name}", "pull", pattern)
        return caller(basic(name, token), node)

    ann, bob = robot("ann", "dockerhub/*"), robot("bob", "*")
    far.admin("auth", "enable")
    names = [("library/nginx", "?ns=docker.io"), ("docker.io/library/nginx", "")]
    for repository, query in names:
        assert bob.manifest(repository, f"1.27{query}").body == imported.body
        assert ann.manifest(repository, f"1.25{query}").body == old.body
        expect(ann.manifest(repository, f"1.27{query}"), 403)
    assert bob.manifest("library/nginx", "1.27").body == imported.body
    assert bob.tag_names("docker.io/library/nginx") == ["1.25", "1.27"]


def test_the_default_upstream_does_not_answer_for_an_imported_registry(gap):
    public, _, far, carry = gap
    imported = public.image("library/nginx", "1.27")
    carry("nginx:1.27")
    far.admin("upstream", "remove", "dockerhub")
    far.admin("upstream", "add", "other", url_of(public), "--namespace", "other.example", "--default")
    for repository in ("docker.io/library/nginx", "docker.io/library/redis"):
        public.image(repository, "7")
        expect(far.registry.manifest(repository, "7"), 404)
    assert far.registry.manifest("docker.io/library/nginx", "1.27").body == imported.body
    nested = public.image("quay.io/a/b", "v1")
    assert far.registry.manifest("quay.io/a/b", "v1").body == nested.body


def test_a_removed_sets_image_in_an_upstreams_repository_is_served_until_it_is_deleted(gap):
    public, _, far, carry = gap
    far.admin("upstream", "remove", "dockerhub")
    far.admin("upstream", "add", "hub", url_of(public), "--namespace", "docker.io")
    imported = public.image("library/nginx", "1.27")
    carry("nginx:1.27")
    current = public.image("library/nginx", "1.27")
    removed = run(*far.command("imageset", "remove", "hq.plant"), check=False)
    assert "stay served until you delete them" in removed.stderr
    assert far.registry.manifest("library/nginx", "1.27?ns=docker.io").body == imported.body
    far.admin("manifest", "delete", f"hub/library/nginx@{imported.digest}")
    assert far.registry.manifest("library/nginx", "1.27?ns=docker.io").body == current.body


def test_pruning_documents_spares_an_imported_set(gap):
    public, _, far, carry = gap
    image = public.image("library/nginx", "1.27")
    carry("nginx:1.27")
    public.image("library/nginx", "1.27")
    Path("sets.toml").write_text('[[imageset]]\nname = "own"\nimages = ["nginx:1.27"]\n')
    far.admin("apply", "-f", "sets.toml", "--prune")
    assert [one["name"] for one in far.admin("imageset", "list")] == ["hq.plant", "own"]
    assert far.registry.manifest("docker.io/library/nginx", "1.27").body == image.body


def test_a_push_does_not_replace_a_sets_public_image(gap):
    public, near, far, carry = gap
    genuine = public.image("acme/agent", "2")
    carry("acme/agent:2")
    pushed = near.registry.image("acme/agent", "2")
    carry("acme/agent:2")
    assert far.registry.manifest("acme/agent", "2?ns=docker.io").body == genuine.body
    assert near.registry.manifest("acme/agent", "2").body == pushed.body
    (line,) = near.admin("imageset", "status", "plant")[0]["images"]
    assert (line["state"], line["digest"], "acme/agent" in line["detail"]) == ("ready", genuine.digest, True)


def test_a_withdrawn_signature_leaves_the_far_side(gap):
    public, _, far, carry = gap
    tag = f"{public.image('acme/tool', 'v1').digest.replace(':', '-')}.sig"
    signature = public.image("acme/tool", tag)
    carry("acme/tool:v1")
    assert far.registry.tag_names("hub/acme/tool") == [tag, "v1"]
    expect(public.request("DELETE", f"/v2/acme/tool/manifests/{signature.digest}"), 202)
    carry("acme/tool:v1")
    assert far.registry.tag_names("hub/acme/tool") == ["v1"]


def test_an_image_id_that_no_registry_has_only_warns(gap, key):
    public, near, *_ = gap
    public.image("library/nginx", "1.27")
    loaded = f"docker.io/library/import-2026-01-02@sha256:{'1' * 64}"
    pod = {"spec": {"containers": [{"image": "nginx:1.27"}]}, "status": {"containerStatuses": [{"imageID": loaded}]}}
    Path("pods.json").write_text(json.dumps({"items": [pod]}))
    status = near.admin("imageset", "apply", "pods", "-f", "pods.json", "--wait")
    assert {one["image"]: one["state"] for one in status["images"]} == {loaded: "skipped", "nginx:1.27": "ready"}
    done = run(*near.command("snapshot", "export", "--key", key, "--imageset", "pods", "--to", "a.tar"), check=False)
    assert (done.returncode, f"{loaded}, so the snapshot leaves out those optional images" in done.stderr) == (
        0,
        True,
    ), done


def test_a_withdrawn_referrer_goes_although_a_sync_rule_had_copied_it(near, far, key, name):
    image = artifacts.image(near.registry, name, "v1")
    artifacts.attach(near.registry, name, image, "application/vnd.dev.sigstore.bundle.v0.3+json")
    far.admin("sync", "add", name, "--from", near.cluster.nodes[0].url, "--repos", name)
    far.admin("sync", "run", name)
    far.admin("sync", "remove", name)
    own = near.registry.image(name, None, subject=image)
    for blob in (own.config, *own.layers):
        far.registry.push_blob(name, blob)
    far.registry.push_manifest(name, None, own.body)
    near.admin("snapshot", "export", "--key", key, "--repos", name, "--to", "full.tar")
    far.admin("snapshot", "import", "full.tar", "--prune", "--receipt", "r.json")
    for referrer in near.registry.referrer_list(name, image["digest"]):
        near.admin("manifest", "delete", f"{name}@{referrer['digest']}")
    near.admin("snapshot", "export", "--key", key, "--since", "r.json", "--same-selection", "--to", "delta.tar")
    assert "somebody else has stored it here" in str(far.admin("snapshot", "import", "delta.tar", "--prune"))
    assert [one["digest"] for one in far.registry.referrer_list(name, image["digest"])] == [own.digest]


def cache_first(far, public, tag):
    """The far side pulls an image through an upstream that has the source's name."""
    far.admin("upstream", "remove", "dockerhub")
    far.admin("upstream", "add", "hub", url_of(public), "--namespace", "docker.io")
    Path("own.txt").write_text(f"nginx:{tag}")
    far.admin("imageset", "apply", "own", "-f", "own.txt", "--wait")
    far.admin("imageset", "remove", "own")


def test_an_imported_image_outlasts_the_upstream_that_had_cached_it(gap):
    public, _, far, carry = gap
    image = public.image("library/nginx", "1.27")
    cache_first(far, public, "1.27")
    carry("nginx:1.27")
    far.admin("upstream", "remove", "hub", "--yes")
    assert far.registry.manifest("library/nginx", "1.27?ns=docker.io").body == image.body
    assert far.registry.blob("docker.io/library/nginx", sha256(image.config)).body == image.config

    far.admin("manifest", "delete", f"hub/library/nginx@{image.digest}", "--yes")
    far.admin("snapshot", "import", "set.tar", "--on-conflict", "overwrite")
    assert far.registry.manifest("library/nginx", "1.27?ns=docker.io").body == image.body


def test_a_verdict_agrees_with_a_pull_once_a_cached_signature_is_withdrawn(gap):
    public, _, far, carry = gap
    signer, image = pki.issue(Path.cwd(), "cosign"), artifacts.image(public, "library/nginx", "1.27")
    signatures.cosign(public, "library/nginx", image, signer)
    cache_first(far, public, "1.27")
    carry("nginx:1.27")
    far.admin("signature", "set", "hub/*", "--key", signatures.public_key(signer), "--require")
    far.admin("signature", "verify", "hub/library/nginx:1.27")
    expect(public.request("DELETE", f"/v2/library/nginx/manifests/{image['digest'].replace(':', '-')}.sig"), 202)
    carry("nginx:1.27", words=("--since", "r.json", "--same-selection"))
    expect(far.registry.manifest("hub/library/nginx", "1.27"), 403)
    far.refusal("signature", "verify", "hub/library/nginx:1.27")


def test_an_import_is_not_served_as_another_registrys_image(gap):
    public, _, far, carry = gap
    image = public.image("acme/agent", "2")
    far.admin("upstream", "add", "hub", "http://127.0.0.1:1", "--namespace", "other.test")
    with pytest.raises(AssertionError, match=re.escape("--map hub=docker.io")):
        carry("acme/agent:2")
    far.admin("snapshot", "import", "set.tar", "--map", "hub=docker.io")
    assert far.registry.manifest("acme/agent", "2?ns=docker.io").body == image.body
    words = ["upstream", "add", "docker.io", "http://127.0.0.1:1", "--namespace", "third.test"]
    assert "would be served as those of third.test" in far.refusal(*words)


def test_a_pattern_is_not_served_as_another_registrys_image(gap, key):
    public, near, far, _ = gap
    public.image("library/nginx", "1.27")
    Path("own.txt").write_text("nginx:1.27")
    near.admin("imageset", "apply", "plant", "-f", "own.txt", "--wait")
    far.admin("upstream", "add", "hub", "http://127.0.0.1:1", "--namespace", "other.test")
    near.admin("snapshot", "export", "--key", key, "--repos", "hub/*", "--to", "pattern.tar")
    assert "--map hub=docker.io" in far.refusal("snapshot", "import", "pattern.tar")
    far.admin("snapshot", "import", "pattern.tar", "--map", "hub=docker.io")
    assert far.registry.manifest("library/nginx", "1.27?ns=other.test").status != 200


def test_a_pattern_does_not_replace_a_cached_tag(gap, key):
    public, near, far, _ = gap
    cached = public.image("library/nginx", "1.27")
    cache_first(far, public, "1.27")
    public.image("library/nginx", "1.27")
    near.admin("imageset", "apply", "plant", "-f", "own.txt", "--wait")
    near.admin("snapshot", "export", "--key", key, "--repos", "hub/*", "--to", "pattern.tar")
    assert "conflict" in far.refusal("snapshot", "import", "pattern.tar")
    assert far.admin("tag", "list", "hub/library/nginx")[0]["digest"] == cached.digest


def test_a_line_whose_tag_was_set_at_the_far_side_is_not_ready(gap):
    _, near, far, carry = gap
    near.registry.image("shop/web", "v7")
    carry("shop/web:v7")
    far.registry.image("shop/web", "v7")
    assert [one["state"] for one in far.admin("imageset", "status", "hq.plant")[0]["images"]] == ["shadowed"]


def test_a_replaced_image_goes_with_the_set_that_had_spared_it(gap):
    _, near, far, carry = gap
    old = near.registry.image("shop/web", "v7")
    carry("shop/web:v7")
    Path("own.txt").write_text(f"shop/web@{old.digest}")
    far.admin("imageset", "apply", "own", "-f", "own.txt", "--wait")
    near.registry.image("shop/web", "v7")
    carry("shop/web:v7")
    expect(far.registry.manifest("shop/web", old.digest), 200)
    far.admin("imageset", "remove", "own")
    wait_for(lambda: far.registry.manifest("shop/web", old.digest).status == 404, "the image goes", 10, 0.2)


def push_program(public, repository, tag):
    word = repository.rpartition("/")[2]
    run("tar", "-C", root_file_system(Path(word), word), "-cf", f"{word}.layer", ".")
    write_layout(f"{word}.layout", [Path(f"{word}.layer").read_bytes()])
    target = f"docker://{public.host}/{repository}:{tag}"
    run("skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", f"oci:{word}.layout:v1", target)
    return f"docker.io/{repository}:{tag}", word


@pytest.mark.full
def test_a_chart_runs_behind_haproxy_with_a_route_and_an_upstream(key, name, tmp_path):
    with contextlib.ExitStack() as stack:
        (public,) = stack.enter_context(Cluster(1)).nodes
        names = [("acme/web", "1.0"), ("acme/helper", "1.0"), ("library/cache", "7"), ("library/cache", "6")]
        images = [push_program(public, *one) for one in names[:3]]
        with site(1) as hq:
            hq.admin("upstream", "add", "hub", public.url, "--namespace", "docker.io")
            run(*hq.command("imageset", "apply", "plant", "-f", "-", "--include-likely", "--wait"), stdin=CHART)
            hq.admin("snapshot", "export", "--key", key, "--imageset", "plant", "--to", "plant.tar")
        # The far side's own upstream has only another tag of one of them.
        (own,) = stack.enter_context(Cluster(1)).nodes
        Path("own").mkdir()
        with contextlib.chdir("own"):
            images.append(push_program(own, *names[3]))

        machine = stack.enter_context(isolated_machine())
        fleet = stack.enter_context(Fleet(tmp_path, address=machine.address))
        hub = fleet.init("--region", "main", "--load-balancer", SOURCE)
        hub.start()
        hub.wait_ready()
        edge = fleet.join("--edge", "--region", "hall")
        host = stack.enter_context(balancer(FORWARDS_TCP, machine, fleet, [hub]))
        hub.admin("upstream", "add", "dockerhub", own.url, "--namespace", "docker.io", "--default")
        hub.admin("route", "add", machine.address, "--region", "hall")
        hub.admin("snapshot", "trust", "add", "hq", f"{key}.pub")
        hub.admin("snapshot", "import", "plant.tar")
        assert {one["state"] for one in hub.admin("imageset", "status", "hq.plant")[0]["images"]} == {"ready"}
        hub.admin("mirror-config", "containerd", "--url", host)
        notes = hub.attempt("mirror-config", "docker", "--url", host, "--to", machine.directory / "etc").stderr
        for pattern in re.findall(r"grant add anonymous pull '(.*?)'", notes):
            hub.admin("grant", "add", "anonymous", "pull", pattern)
        machine.reload_docker(f"https://{host}")
        layer = json.loads(fleet.curl(hub, "/v2/acme/web/manifests/1.0"))["layers"][0]["digest"]
        wait_for(lambda: fleet.status(hub, f"/v2/acme/web/blobs/{layer}") == 307, "a redirect", 20)

        ctr = ["ctr", "--address", machine.directory / "containerd.sock"]
        pull = ["images", "pull", "--snapshotter=native", "--hosts-dir", tmp_path / "mirror-config"]
        for number, (image, word) in enumerate(images):
            machine.run(*ctr, *pull, image)
            assert word in machine.run(*ctr, "run", "--rm", "--snapshotter=native", image, number, "cat", "/salt")
            assert word in machine.docker("run", "--rm", "--network=none", image)
        assert len(re.findall(r'method="GET" path="/v2/hub/\S*/blobs/\S* status=200', edge.log.read_text())) == 6
        assert hub.admin("health")["warnings"] == []
