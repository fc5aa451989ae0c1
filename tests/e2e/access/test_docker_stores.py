"""Docker on a cluster of `argosy init`, with the CA only in /etc/docker/certs.d.

The token requests of the containerd image store and of BuildKit ignore that CA, so those two need a Basic challenge.
"""

import base64
import json
import re
import secrets
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.daemons import round_robin
from harness.engine import INSTALLED, NAME, Engine, Machine, isolated_machine
from harness.fleet import Fleet, Member
from harness.images import tar_of, write_layout
from harness.logins import PASSWORD
from harness.ports import free_ports
from harness.remotes import distribution
from harness.shell import run

UPSTREAMS = Path(__file__).resolve().parents[3] / "deploy/docs/upstreams.md"
UNPACKED = {
    "trixie-classic": Engine("trixie"),
    "trixie-containerd": Engine("trixie", containerd_store=True),
    "sid-classic": Engine("sid"),
    "sid-containerd": Engine("sid", containerd_store=True),
    "conda-containerd": Engine("sid", containerd_store=True, conda_client=True),
}
ENGINES = [
    pytest.param(INSTALLED, id="installed-classic"),
    *(pytest.param(engine, id=name, marks=pytest.mark.full) for name, engine in UNPACKED.items()),
]

DAEMON = "docker/28.5.2 go/go1.24.4 git-commit/3ef3c07 kernel/6.1.0 os/linux arch/amd64"
UPSTREAM = r"UpstreamClient(Docker-Client/28.5.2 \(linux\))"
CHALLENGES = {
    f"{DAEMON} containerd-client/2.1.9+unknown storage-driver/overlayfs {UPSTREAM}": "Basic",
    "buildkit/v0.0-dev": "Basic",
    "buildkit/v0.11 moby/v24.0": "Basic",
    # The classic store, and `docker login` with either store.
    f"{DAEMON} {UPSTREAM}": "Bearer",
    "Docker-Client/28.5.2 (linux)": "Bearer",
    "containerd/1.7.24~ds1": "Bearer",
    "containerd/2.1.9+unknown": "Bearer",
}


@dataclass
class Site:
    fleet: Fleet
    node: Member
    machine: Machine
    host: str
    origin: str

    def plant(self, repository: str, *, upstream: bool = False) -> str:
        """Pushes a new image without Docker, and returns the digest of its uncompressed layer."""
        layout = self.fleet.directory / secrets.token_hex(8)
        write_layout(layout, [tar_of({"salt": layout.name.encode()})])
        source = f"oci:{layout}:v1"
        if upstream:
            target = f"docker://{self.origin.removeprefix('http://')}/{repository}"
            run("skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", source, target)
        else:
            self.fleet.copy("dest", source, f"docker://{self.node.host}/{repository}")
        return json.loads(run("skopeo", "inspect", "--config", source))["rootfs"]["diff_ids"][0]

    def layers(self, image: str) -> list[str]:
        return json.loads(self.machine.docker("inspect", "--format", "{{json .RootFS.Layers}}", image))

    def login(self, password: str = PASSWORD, **named):
        return self.machine.docker("login", "-u", "ann", "--password-stdin", self.host, stdin=password, **named)

    def pull(self, image: str) -> list[str]:
        self.machine.docker("pull", image)
        return self.layers(image)

    def build(self, base: str, *flags: str, **named):
        """Uses BuildKit, except with the installed Docker, whose default on Debian 12 is the legacy builder."""
        context = self.fleet.directory / secrets.token_hex(8)
        context.mkdir()
        (context / "Dockerfile").write_text(f"FROM {base}\nCOPY Dockerfile /{context.name}\n")
        buildkit = "1" if self.machine.engine.suite else "0"
        return self.machine.docker("build", *flags, context, DOCKER_BUILDKIT=buildkit, **named)

    def base_of_build(self, base: str) -> list[str]:
        self.build(base, "--tag", "built")
        return self.layers("built")[:-1]

    def refusals(self, image: str) -> list[str]:
        """The errors of a pull and of a build, which must both fail."""
        attempts = [self.machine.docker("pull", image, check=False), self.build(image, check=False)]
        assert all(done.returncode != 0 for done in attempts), attempts
        return [done.stderr.lower() for done in attempts]


@pytest.fixture(scope="module", params=ENGINES)
def shared_site(request, tmp_path_factory):
    directory, (port,) = tmp_path_factory.mktemp("docker"), free_ports(1)
    host = f"{NAME}:{port}"
    with (
        distribution(directory) as origin,
        Fleet(directory) as fleet,
        isolated_machine(f"https://{host}", request.param) as machine,
    ):
        node = fleet.init()
        node.start()
        node.wait_ready()
        node.admin("user", "add", "ann", "--password-stdin", stdin=PASSWORD)
        node.admin("grant", "add", "user:ann", "push", "team/*")
        node.admin("grant", "add", "anonymous", "pull", "team/public")
        node.admin("upstream", "add", "hub", origin, "--default")
        node.admin("grant", "add", "anonymous", "pull", "hub/*")
        shutil.copy(fleet.ca, machine.ca.file)
        machine.trust(host)
        status = machine.docker("info", "--format", "{{json .DriverStatus}}")
        assert ("io.containerd.snapshotter" in status) == request.param.containerd_store, status
        with round_robin(directory, (machine.address, port), [node.host]):
            yield Site(fleet, node, machine, host, origin)


@pytest.fixture
def site(shared_site):
    """Docker is logged out. Every test plants new images, so that no cache can stand in for the registry."""
    (shared_site.machine.directory / "client/config.json").unlink(missing_ok=True)
    return shared_site


def test_login_push_and_pull(site):
    site.login()
    site.machine.docker_round_trip(f"{site.host}/team/app:v1")
    layer = site.plant("team/pulled")
    assert site.pull(f"{site.host}/team/pulled") == [layer]

    # The first push mounts the layer. In the second, the first request that is challenged is the manifest's PUT.
    for tag in ("mounted", "retagged"):
        site.machine.docker("tag", f"{site.host}/team/pulled", f"{site.host}/team/public:{tag}")
        site.machine.docker("push", f"{site.host}/team/public:{tag}")
        assert site.fleet.anonymous(site.node, f"/v2/team/public/manifests/{tag}") == 200


def test_build_from_a_private_image_and_push(site):
    layer, image = site.plant("team/base"), f"{site.host}/team/built"
    site.login()
    if site.machine.engine.suite:
        site.build(f"{site.host}/team/base", "--tag", image, "--push")
    else:
        site.build(f"{site.host}/team/base", "--tag", image)
        site.machine.docker("push", image)
    built = site.layers(image)
    assert built[:-1] == [layer]
    site.machine.docker("rmi", image)
    assert site.pull(image) == built


@pytest.mark.parametrize("user", ["anonymous", "ann"])
def test_public_image(site, user):
    if user == "ann":
        site.login()
    pulled, base = site.plant(f"team/public:{user}"), site.plant(f"team/public:{user}-base")
    assert site.pull(f"{site.host}/team/public:{user}") == [pulled]
    assert site.base_of_build(f"{site.host}/team/public:{user}-base") == [base]


def test_private_image_needs_a_login_and_a_grant(site):
    site.plant("secret")
    for error in site.refusals(f"{site.host}/secret"):
        assert "unauthorized" in error or "no basic auth credentials" in error, error
    site.login()
    for error in site.refusals(f"{site.host}/secret"):
        assert "403 forbidden" in error or "needs the role pull" in error, error


def test_wrong_password(site):
    site.plant("team/guarded")
    assert "unauthorized" in site.login("wrong", check=False).stderr
    # As after a change of the password: `docker login` would not store this one.
    stale = {"auths": {site.host: {"auth": base64.b64encode(b"ann:wrong").decode()}}}
    config = site.machine.directory / "client/config.json"
    config.parent.mkdir(exist_ok=True)
    config.write_text(json.dumps(stale))
    for error in site.refusals(f"{site.host}/team/guarded"):
        assert "unauthorized" in error, error


def test_registry_mirror(site):
    (recipe,) = re.findall(r"(?s)```toml\n(# /etc/docker/certs.d/docker.io/.*?)```", UPSTREAMS.read_text())
    hosts = site.machine.directory / "etc/certs.d/docker.io/hosts.toml"
    hosts.parent.mkdir()
    hosts.write_text(recipe.replace("registry.example.com", site.host))
    pulled, base = (site.plant(f"library/{name}", upstream=True) for name in ("nginx", "alpine"))
    assert site.pull("nginx") == [pulled]
    assert site.base_of_build("alpine") == [base]


@pytest.mark.parametrize("shared_site", ENGINES[:1], indirect=True)
def test_only_the_containerd_store_and_buildkit_get_basic(site):
    site.plant("secret")
    curl = ["curl", "-sS", "-o", "/dev/null", "-w", "%{http_code} %header{www-authenticate}", "--cacert", site.fleet.ca]
    for path in ("/v2/", "/v2/secret/manifests/latest"):
        for login in ([], ["--user", "admin:wrong"]):
            command = [*curl, *login, f"https://{site.host}{path}", "--user-agent"]
            found = {agent: site.machine.run(*command, agent).split()[:2] for agent in CHALLENGES}
            assert found == {agent: ["401", scheme] for agent, scheme in CHALLENGES.items()}, (path, login)
