"""Every way to install Argosy, tried by three strangers: another machine, a web page and another local user."""

import contextlib
import json
import os
import re
import secrets
import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from harness.cluster import Cluster, binary, wait_for
from harness.daemons import daemon
from harness.logins import set_password
from harness.machines import Machines, end_all
from harness.ports import free_ports
from harness.probes import admin
from harness.secret import NO_SECRET
from harness.shell import run

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
IMAGE = os.environ.get("ARGOSY_IMAGE", "argosy:latest")
HERE = "198.51.100.1"
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
ATTEMPTS = {
    "read": [("GET", "/v2/team/app/tags/list"), ("GET", "/api/v1/repositories"), ("GET", "/metrics")],
    "write": [("POST", "/v2/team/app/blobs/uploads/")],
    "delete": [("DELETE", "/v2/team/app/manifests/v1")],
}
EVERYTHING, NOTHING = set(ATTEMPTS), set()
# These files hold no secret and no image. `up` keeps its logs and settings beside the data.
PUBLIC = re.compile(r"\.(peers|yml|crt)$|/(log|pid|lock|shape|by-hand\.toml|node-\d/config\.toml)$")


@dataclass
class Site:
    """`near` and `far` are the commands that run a program on the registry's machine and on another."""

    home: Path
    near: tuple = ()
    far: tuple = ()
    near_url: str = "http://localhost:5000"
    far_url: str = f"http://{HERE}:5000"
    stack: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def argosy(self, *words):
        return run(*self.near, binary(), *words, cwd=self.home, **NO_SECRET)

    def serve(self, *words, **variables):
        command = (*self.near, "env", "--chdir", self.home, binary(), "serve", *words)
        socket = Path(tempfile.mkdtemp(dir=self.home), "socket")
        variables |= {"ARGOSY__GRPC__SOCKET_FILE": str(socket), "ARGOSY__LIMITS__STOP_NOTICE_MS": "0"}
        self.stack.enter_context(daemon(socket.with_name("log"), socket, *command, **variables, **NO_SECRET))

    def use_tls(self, port=5000):
        self.near_url, self.far_url = f"https://localhost:{port}", f"https://{HERE}:{port}"

    def set_up(self, name, *words):
        # Operators often create the data directory themselves, with the usual mode.
        (self.home / name).mkdir()
        report = self.argosy(*words, "--config", self.home / f"{name}.toml", "--data", self.home / name)
        self.serve("--config", self.home / f"{name}.toml")
        return report


def status(prefix, method, url, *headers):
    """Returns 0 if there is no connection."""
    curl = ["curl", "-qsk", "--max-time", "60", "-o", "/dev/null", "-w", "%{http_code}", "-X", method]
    return int(run(*prefix, *curl, *(f"-H{header}" for header in headers), url, check=False).stdout)


def allowed(prefix, url, *headers):
    def is_served(method, path):
        found = status(prefix, method, url + path, *headers)
        assert found < 500, (method, path, found)
        return found not in (0, 401, 403)

    return {name for name, requests in ATTEMPTS.items() if any(is_served(*one) for one in requests)}


def serve(site):
    site.serve()


def by_hand(site):
    (site.home / "by-hand.toml").write_text('[http]\nlisten = "0.0.0.0:5000"\n')
    site.serve("--config", "by-hand.toml")


def init(site, *flags):
    site.use_tls()
    return site.set_up("first", "init", "--host", "registry.test", "--grpc", f"{HERE}:5100", *flags)


def join(site):
    token = re.search(r"argosy join (\S+)", init(site))[1]
    site.set_up("second", "join", token, "--http", ":5001", "--grpc", f"{HERE}:5101")
    site.use_tls(5001)


def restore(site):
    with Cluster(1) as old:
        old.registry().image("team/app", "v1")
        admin(old.nodes[0], "backup", "create", "--to", site.home / "backups")
        password = re.search(r"Password: (\S+)", init(site, "--restore", site.home / "backups"))[1]
    url = f"https://admin:{password}@localhost:5000/v2/team/app/tags/list"
    wait_for(lambda: status(site.near, "GET", url) == 200, "admin pulls", 30)


def local_up(site, *flags):
    words = ("--nodes", 1, "--dir", site.home / "up", "--binaries", Path(binary()).parent, *flags)
    run(*site.near, DEPLOY / "local/up", *words, **NO_SECRET)
    site.near_url, site.far_url = "http://localhost:5001", f"http://{HERE}:5001"


def local_up_secure(site):
    local_up(site, "--secure")
    site.use_tls(5001)


def drop_in(site):
    text = f"version: 0.1\nhttp:\n  addr: :5000\nstorage:\n  filesystem:\n    rootdirectory: {site.home}/root\n"
    (site.home / "config.yml").write_text(text)
    site.serve("config.yml")


def chart(site):
    """The pods get their settings about logins from these variables."""
    rendered = yaml.safe_load_all(run("helm", "template", "argosy", DEPLOY / "helm/argosy", "--set=image.repository=x"))
    (pods,) = (one["spec"]["template"]["spec"] for one in rendered if one and one["kind"] == "StatefulSet")
    names = {one["name"] for one in pods["containers"][0]["env"] if re.search("__(AUTH__|HTTP__OPEN)", one["name"])}
    (site.home / "password").write_text("a first password")
    (site.home / "password").chmod(0o600)
    site.serve(**dict.fromkeys(names, str(site.home / "password")))


def bridge_address(field, name):
    template = "{{range .NetworkSettings.Networks}}{{." + field + "}}{{end}}"
    return run("docker", "inspect", "--format", template, name)


def container(site, image):
    """To a container, its host is another machine."""
    (port,), name = free_ports(1), f"argosy-test-{secrets.token_hex(4)}"
    site.stack.callback(run, "docker", "rm", "--force", "--volumes", name, check=False)
    run("docker", "run", "--pull=never", "--detach", "--name", name, "--publish", f"127.0.0.1:{port}:5000", image)
    site.near, site.far = (), ()
    site.near_url, site.far_url = f"http://localhost:{port}", f"http://{bridge_address('IPAddress', name)}:5000"
    return name


def passwords(name):
    return re.findall(r"Password: (\S+)", run("docker", "logs", name, check=False).stderr)


def image(site):
    name = container(site, IMAGE)
    wait_for(lambda: passwords(name), "a password", 60)
    url = site.near_url.replace("//", f"//admin:{passwords(name)[0]}@") + "/api/v1/users"
    for _ in range(2):
        wait_for(lambda: status((), "GET", url) == 200, "admin logs in", 60)
        run("docker", "restart", "--time=200", name)
    site.far_url = f"http://{bridge_address('IPAddress', name)}:5000"
    wait_for(lambda: status((), "GET", url) == 200, "admin logs in", 60)
    reset = ("docker", "exec", "--interactive", name, "clusterctl", "user", "passwd", "admin", "--password-stdin")
    run(*reset, stdin="a second password")
    site.stack.callback(lambda: len(passwords(name)) == 1 or pytest.fail("the password was shown again"))


def registry_image(site):
    name = container(site, f"{IMAGE}-registry")
    site.stack.callback(lambda: not passwords(name) or pytest.fail("the replacement made a password"))


def compose(site):
    # Compose would look for a missing image in a public registry.
    run("docker", "image", "inspect", IMAGE)
    ports, project = free_ports(3), f"argosy-test-{secrets.token_hex(4)}"
    variables = {f"ARGOSY_PORT_{number}": str(port) for number, port in enumerate(ports, 1)}
    has_plug_in = run("docker", "compose", "version", check=False).returncode == 0
    command = ["docker", "compose"] if has_plug_in else ["docker-compose"]
    command += ["--project-name", project, "--file", DEPLOY / "compose.yaml"]
    site.stack.callback(run, *command, "down", "--volumes", "--timeout", "0", check=False, **variables)
    run(*command, "up", "--detach", **variables)
    # The gateway is an address of the host that is not loopback.
    gateway = bridge_address("Gateway", run(*command, "ps", "--quiet", "node1", **variables))
    site.near, site.far = (), ()
    site.near_url, site.far_url = f"http://localhost:{ports[0]}", f"http://{gateway}:{ports[0]}"


CLOSED, TRUSTS_LOCAL_USERS, OPEN = (NOTHING,) * 3, (NOTHING, NOTHING, EVERYTHING), (EVERYTHING,) * 3
# Each row has the files of deploy/ that it covers, and what another machine, a web page and a local user may do.
ROWS = {
    serve: ((), TRUSTS_LOCAL_USERS),
    by_hand: (("config.example.toml",), TRUSTS_LOCAL_USERS),
    init: (("argosy.service", "debian", "rpm"), CLOSED),
    join: ((), CLOSED),
    restore: ((), CLOSED),
    local_up: (("local",), TRUSTS_LOCAL_USERS),
    local_up_secure: ((), CLOSED),
    drop_in: ((), OPEN),
    chart: (("helm",), CLOSED),
    image: (("Dockerfile",), CLOSED),
    registry_image: (("Dockerfile.registry",), OPEN),
    compose: (("compose.yaml",), TRUSTS_LOCAL_USERS),
}


def test_every_way_to_install_has_a_row():
    others = {"README.md", "build", "docs", "monitoring", "keepalived.conf", "nginx.conf"}
    found = {path.name for path in DEPLOY.iterdir() if not path.name.startswith("haproxy")}
    assert found - others == {name for names, _ in ROWS.values() for name in names}


@pytest.fixture
def site():
    home, umask = Path(tempfile.mkdtemp(prefix="argosy-strangers-")), os.umask(0o022)
    home.chmod(0o755)
    with Machines(HERE.rpartition(".")[0], [1, 2]) as machines:
        site = Site(home, *(("ip", "netns", "exec", name) for name in machines.names.values()))
        with site.stack:
            site.stack.callback(os.umask, umask)
            site.stack.callback(shutil.rmtree, home)
            site.stack.callback(end_all, machines.names[1])
            yield site


@pytest.mark.parametrize(
    "install",
    [pytest.param(row, id=row.__name__, marks=[pytest.mark.full] * (row is chart)) for row in ROWS],
)
def test_strangers_may_do_only_what_the_table_says(site, install):
    install(site)
    wait_for(lambda: status(site.near, "GET", f"{site.near_url}/readyz") == 200, "the node is ready", 60)
    # This page has made its own name resolve to 127.0.0.1.
    page = ("Host: page.example:5000", "Origin: http://page.example:5000")
    found = (
        allowed(site.far, site.far_url),
        allowed(site.near, site.near_url, *page),
        allowed((*site.near, *NOBODY), site.near_url),
    )
    assert found == ROWS[install][1]
    cross_site = ("Origin: https://page.example", "Sec-Fetch-Site: cross-site")
    assert allowed(site.near, site.near_url, *cross_site) <= {"read"}
    assert status(site.far, "GET", f"{site.far_url}/readyz") in (0, 200)

    files = run(*NOBODY, "find", site.home, "-type", "f", "(", "-readable", "-o", "-writable", ")", check=False)
    assert [path for path in files.stdout.splitlines() if not PUBLIC.search(path)] == []


def test_a_refusal_names_both_ways_out_and_each_works(site):
    site.serve()
    wait_for(lambda: status(site.far, "GET", f"{site.far_url}/readyz") == 200, "probes are public", 60)
    (error,) = json.loads(run(*site.far, "curl", "-sS", f"{site.far_url}/v2/"))["errors"]
    assert re.search("clusterctl auth enable.*--open", error["message"])
    assert allowed(site.near, site.near_url, "X-Forwarded-For: 192.0.2.1") == NOTHING

    def warns_after(words):
        run(*site.near, binary("clusterctl"), *words.split(), cwd=site.home, **NO_SECRET)
        health = run(*site.near, binary("clusterctl"), "health", cwd=site.home, check=False, **NO_SECRET)
        return "has refused a request from" in health.stdout + health.stderr

    assert [warns_after(words) for words in ("grant add anonymous maintain *", "auth enable")] == [True, False]
    assert allowed(site.far, site.far_url) == EVERYTHING

    site.serve("--open", "--data=open", "--http=:5001", "--grpc=127.0.0.1:5101")
    wait_for(lambda: allowed(site.far, f"http://{HERE}:5001") == EVERYTHING, "the open node serves", 60)


def test_a_restore_says_that_the_old_admin_is_disabled(site):
    with Cluster(1) as old:
        set_password(old.nodes[0], "add", "admin", "an old password")
        admin(old.nodes[0], "user", "disable", "admin")
        admin(old.nodes[0], "backup", "create", "--to", site.home / "backups")
        assert "clusterctl user enable admin" in init(site, "--restore", site.home / "backups")
