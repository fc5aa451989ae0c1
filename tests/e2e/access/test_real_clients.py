"""Real clients log in, push and pull over TLS that they verify."""

import json

import pytest

from harness import pki
from harness.cluster import Cluster
from harness.daemons import daemon, round_robin
from harness.engine import NAME, isolated_machine
from harness.images import layout_digest
from harness.logins import PASSWORD, add_user
from harness.ports import free_ports
from harness.probes import admin
from harness.shell import run

NGINX = """\
daemon off; pid {directory}/nginx.pid; error_log stderr; user root; events {{}}
http {{
    access_log off; client_body_temp_path {directory}/body; proxy_temp_path {directory}/proxy;
    server {{
        listen {address}:{port} ssl; ssl_certificate {server.file}; ssl_certificate_key {server.key_file};
        client_max_body_size 2G;
        location /v2/ {{
            proxy_pass {node.url};
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header X-Forwarded-Proto $scheme;
        }}
    }}
}}
"""


@pytest.fixture(scope="module")
def machine():
    with isolated_machine() as machine:
        yield machine


def test_through_a_round_robin_balancer(stable_leader, machine):
    directory, (port,) = machine.directory, free_ports(1)
    host = f"{NAME}:{port}"
    with (
        Cluster(settings=pki.tls_settings(machine.server)) as cluster,
        round_robin(directory, (machine.address, port), [node.host for node in cluster.nodes]),
    ):
        node = cluster.nodes[0]
        add_user(node, "ann", "maintain", "team/*")
        robot = admin(node, "robot", "add", "ci")["token"]
        admin(node, "grant", "add", "robot:ci", "push", "team/*")
        admin(node, "grant", "add", "anonymous", "pull", "team/public")
        admin(node, "auth", "enable")

        login = ["login", "-u", "ann", "--password-stdin", host]
        assert "x509" in machine.docker(*login, stdin=PASSWORD, check=False).stderr
        machine.trust(host)
        assert "unauthorized" in machine.docker(*login, stdin="wrong", check=False).stderr
        machine.docker(*login, stdin=PASSWORD)
        machine.docker_round_trip(f"{host}/team/docker")
        machine.docker("tag", f"{host}/team/docker", f"{host}/other")
        assert "needs the role create on other" in machine.docker("push", f"{host}/other", check=False).stderr
        machine.docker("logout", host)
        assert machine.docker("pull", f"{host}/team/docker", check=False).returncode != 0

        podman = ["podman", f"--root={directory}/podman", f"--runroot={directory}/run", "--storage-driver=vfs"]
        podman += ["--cgroup-manager=cgroupfs", "--events-backend=file"]
        machine.run(*podman, "login", "-u", "ci", "--password-stdin", host, stdin=robot)
        machine.run(*podman, "pull", f"{host}/team/docker")
        machine.run(*podman, "push", f"{host}/team/docker", f"{host}/team/podman")
        machine.run(*podman, "logout", host)

        machine.run("skopeo", *login, stdin=PASSWORD)
        machine.run("skopeo", "copy", f"docker://{host}/team/podman", f"oci:{directory}/layout:v1")
        machine.run("skopeo", "copy", f"oci:{directory}/layout:v1", f"docker://{host}/team/skopeo")
        machine.run("skopeo", "delete", f"docker://{host}/team/podman")

        ctr = ["ctr", "--address", directory / "containerd.sock"]
        flags = ["--user", f"ci:{robot}", "--tlscacert", machine.ca.file]
        machine.run(*ctr, "content", "fetch", *flags, f"{host}/team/skopeo:latest")
        machine.run(*ctr, "images", "push", *flags, f"{host}/team/public:latest", f"{host}/team/skopeo:latest")

        machine.docker("pull", f"{host}/team/public")
        shown = json.loads(machine.run("skopeo", "inspect", "--no-creds", f"docker://{host}/team/public"))
        assert shown["Digest"] == layout_digest(directory / "layout")
        pushes = admin(node, "audit", "list", "--action", "manifest.push")
        assert [event["principal"] for event in pushes[::-1]] == ["user:ann", "robot:ci"] * 2
        assert all("access_log" in one.log.read_text() for one in cluster.nodes)


@pytest.mark.parametrize("challenge", ["bearer", "basic"])
def test_nginx_with_htpasswd(machine, tmp_path, challenge):
    (port,), users = free_ports(1), tmp_path / "htpasswd"
    host = f"{NAME}:{port}"
    users.write_text(run("htpasswd", "-Bbn", "admin", "S3cur3P@ssw0rd"))
    settings = f'[auth]\nhtpasswd_file = "{users}"\nhtpasswd_role = "maintain"\nchallenge = "{challenge}"\n'
    with Cluster(1, settings) as cluster:
        config = tmp_path / "nginx.conf"
        config.write_text(
            NGINX.format(
                directory=tmp_path, address=machine.address, port=port, server=machine.server, node=cluster.nodes[0]
            )
        )
        with daemon(tmp_path / "log", (machine.address, port), "nginx", "-c", config):
            machine.trust(host)
            machine.docker("login", "-u", "admin", "--password-stdin", host, stdin="S3cur3P@ssw0rd")
            machine.docker_round_trip(f"{host}/backend/api:v1")
