"""What an original name reaches at a far site that has upstreams, rules and sets of its own."""

import contextlib
import json
import re
from pathlib import Path

import pytest

from harness.balancers import FORWARDS_TCP, SOURCE, balancer
from harness.cluster import Cluster, wait_for
from harness.engine import isolated_machine
from harness.fleet import Fleet
from harness.images import root_file_system, write_layout
from harness.logins import basic, caller
from harness.registry import expect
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

        def carry(*images):
            Path("images.txt").write_text("\n".join(images))
            near.admin("imageset", "apply", "plant", "-f", "images.txt", "--wait")
            near.admin("snapshot", "export", "--key", key, "--imageset", "plant", "--to", "set.tar")
            far.admin("snapshot", "import", "set.tar", "--prune", "--receipt", "r.json")

        yield public.registry(), near, far, carry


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
