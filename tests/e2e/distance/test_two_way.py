"""Two clusters that sync one pattern to each other."""

import json

import pytest

from harness.cluster import wait_for
from harness.remotes import tap
from harness.sites import site
from harness.thin_link import thin_link

NAME = "team/app"
FOLLOW = ("--from", "--follow")
PUSH = ("--to",)


def digest(one, tag="latest"):
    return one.registry.manifest(NAME, tag, "HEAD").header("Docker-Content-Digest")


def add(owner, other, link, kind, *more):
    url = f"http://{link.forward(other.cluster.nodes[0].host)}"
    name = kind[0].removeprefix("--")
    owner.admin("sync", "add", name, kind[0], url, "--repos", "team/*", *kind[1:], *more)


def warnings(*sites):
    return [line for one in sites for line in one.admin("health")["warnings"] if "has stopped copying" in line]


def agree(sites, image):
    wait_for(lambda: [digest(one) for one in sites] == [image.digest] * 2, "both have the image", 60, 0.2)
    wait_for(lambda: not warnings(*sites), "the warning ends", 60, 0.2)


def split(sites, link):
    """Moves the tag on both sides during an outage, and returns both images once every rule reports the conflict."""
    link.down()
    images = [one.registry.image(NAME, "latest") for one in sites]
    link.up()
    wait_for(lambda: len(warnings(*sites)) == 2, "the warnings", 60, 0.2)
    assert all(image.digest in line for image in images for line in warnings(*sites))
    assert [digest(one) for one in sites] == [image.digest for image in images]
    return images


@pytest.mark.parametrize(
    "rules",
    [
        pytest.param(((0, FOLLOW), (1, FOLLOW)), id="both-pull"),
        pytest.param(((0, PUSH), (1, PUSH)), id="both-push", marks=pytest.mark.full),
        pytest.param(((0, FOLLOW), (0, PUSH)), id="one-has-both", marks=pytest.mark.full),
    ],
)
def test_a_tag_that_both_have_moved_rests_until_one_side_gets_the_others_image(rules):
    with site(1) as first, site(1) as second, thin_link() as link:
        sites = (first, second)
        for owner, kind in rules:
            add(sites[owner], sites[1 - owner], link, kind)
        earlier = first.registry.image(NAME, "latest")
        agree(sites, earlier)
        agree(sites, second.registry.image(NAME, "latest"))
        first.registry.push_manifest(NAME, "latest", earlier.body)
        agree(sites, earlier)

        for winner in (0, 1):
            image = split(sites, link)[winner]
            source, target = sites[winner].registry, sites[1 - winner].registry
            manifest = json.loads(image.body)
            for blob in (manifest["config"], *manifest["layers"]):
                target.push_blob(NAME, source.request("GET", f"/v2/{NAME}/blobs/{blob['digest']}").body)
            target.push_manifest(NAME, "latest", image.body)
            agree(sites, image)
        agree(sites, first.registry.image(NAME, "latest"))


def test_a_one_way_rule_may_overwrite():
    with site(1) as source, site(1) as copy, thin_link() as link:
        add(copy, source, link, ("--from",), "--overwrite")
        # This rule runs in the opposite direction, but not for the same tag.
        add(source, copy, link, ("--from",), "--tags", "other")
        own, image = (one.registry.image(NAME, "latest") for one in (copy, source))
        for one in (source, copy):
            one.admin("sync", "run", "from")
        assert digest(copy) == image.digest != own.digest


def test_a_rule_that_has_never_run_counts_as_the_opposite_direction():
    with site(1) as first, site(1) as second, thin_link() as link:
        sites = (first, second)
        images = [one.registry.image(NAME, "latest") for one in sites]
        add(first, second, link, ("--from",))
        add(second, first, link, ("--from",))
        wait_for(lambda: second.admin("sync", "status")[0]["progress"]["peer_fingerprint"], "the first contact", 30)
        assert "conflict" in first.refusal("sync", "run", "from")
        assert [digest(one) for one in sites] == [image.digest for image in images]
        assert len(warnings(first)) == 1


def test_a_peer_that_did_not_identify_itself_is_asked_again():
    with site(1) as source, site(1) as copy, tap(copy.cluster.nodes[0].url) as link:
        link.fail(404, lambda exchange: exchange.path == "/v2/")
        source.admin("sync", "add", "to", "--to", link.url, "--repos", "team/*")
        source.admin("sync", "run", "to")
        assert not source.admin("sync", "status")[0]["progress"]["peer_fingerprint"]
        link.before = None
        image = source.registry.image(NAME, "latest")
        wait_for(lambda: digest(copy) == image.digest, "the event is handled", 30)
        assert source.admin("sync", "status")[0]["progress"]["peer_fingerprint"]
