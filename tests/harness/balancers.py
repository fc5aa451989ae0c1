"""The load balancers of the manual, from the shipped files, in front of nodes that serve TLS."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

from .daemons import daemon
from .engine import NAME, Machine
from .fleet import Fleet, Member
from .ports import free_ports

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
FORWARDS_TCP, TERMINATE_TLS = "haproxy-tcp.cfg", ("haproxy.cfg", "nginx.conf")
# The nodes see a balancer at this address, and so can tell it from its clients.
SOURCE = "127.0.0.9"


def edits(file: str, listen: str, machine: Machine, fleet: Fleet) -> dict[str, str]:
    """The changes that load-balancing.md and tls.md ask for."""
    server, own = machine.server, machine.directory
    if file == FORWARDS_TCP:
        return {
            "bind :443,:5000,[::]:443,[::]:5000 v6only": f"bind {listen}",
            "retries 3": f"retries 3\n    source {SOURCE}",
        }
    if file == "haproxy.cfg":
        (own / "registry.pem").write_text(server.file.read_text() + server.key_file.read_text())
        return {
            "bind :5000,[::]:5000 v6only": f"bind {listen} ssl crt {own}/registry.pem",
            "retries 3": f"retries 3\n    source {SOURCE}",
            "rise 2 maxconn 2048": f"rise 2 maxconn 2048 ssl verify required ca-file {fleet.ca}",
        }
    tls = f"ssl_certificate {server.file}; ssl_certificate_key {server.key_file};"
    tls += f" proxy_ssl_verify on; proxy_ssl_name {NAME}; proxy_ssl_trusted_certificate {fleet.ca};"
    return {
        "pid /run/nginx.pid;": f"pid {own}/nginx.pid; daemon off; user root;",
        "access_log off;": f"access_log off; client_body_temp_path {own}/body; proxy_temp_path {own}/proxy;",
        "listen [::]:5000;": "",
        "listen 5000;": f"listen {listen} ssl; proxy_bind {SOURCE}; {tls}",
        "proxy_pass http://nodes": "proxy_pass https://nodes",
    }


@contextlib.contextmanager
def balancer(file: str, machine: Machine, fleet: Fleet, nodes: list[Member]) -> Iterator[str]:
    """Yields the host under which the machine reaches it. One that terminates TLS shows the machine's certificate."""
    (port,), path = free_ports(1), machine.directory / file
    text = (DEPLOY / file).read_text()
    for old, new in edits(file, f"{machine.address}:{port}", machine, fleet).items():
        assert old in text, f"{file} lacks {old!r}"
        text = text.replace(old, new)
    path.write_text(re.sub(r"127\.0\.0\.1:500([123])\b", lambda found: nodes[int(found[1]) % len(nodes)].host, text))
    command = ["nginx", "-e", "stderr", "-c"] if file == "nginx.conf" else ["haproxy", "-db", "-f"]
    with daemon(machine.directory / f"{file}.log", (machine.address, port), *command, path):
        yield f"{NAME}:{port}"
