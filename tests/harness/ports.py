"""Ports on loopback for the programs under test."""

import random
import socket

# Below the ports that the kernel gives to outgoing connections: none of those can take the port of a node that is stopped
# for a moment. Above those of well-known servers, and below those of tests/faults.
RANGE = range(10_000, 26_000)

_claims = []


def claim(port):
    """Whether the port is free; it is then this process's own until it ends, also while no program listens there.

    The claim is a name in the kernel's table of abstract sockets, which tests that run side by side share.
    """
    name = socket.socket(socket.AF_UNIX)
    try:
        name.bind(f"\0argosy-test-port-{port}")
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
    except OSError:
        name.close()
        return False
    _claims.append(name)
    return True


def free_ports(count):
    """Distinct ports that nothing else uses until this process ends."""
    ports = []
    for port in random.SystemRandom().sample(RANGE, len(RANGE)):
        if len(ports) == count:
            return ports
        if claim(port):
            ports.append(port)
    raise AssertionError(f"no {count} free ports")
