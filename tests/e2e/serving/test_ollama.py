"""The real ollama pushes and pulls a model."""

import contextlib
import os
import struct
import subprocess

import pytest

from harness.cluster import wait_for
from harness.machines import Apart, Machines
from harness.shell import run

pytestmark = pytest.mark.full


def gguf():
    """The smallest model that ollama imports: an architecture and one tensor."""

    def text(value):
        return struct.pack("<Q", len(value)) + value

    head = (
        b"GGUF" + struct.pack("<IQQ", 3, 1, 1) + text(b"general.architecture") + struct.pack("<I", 8) + text(b"llama")
    )
    head += text(b"token_embd.weight") + struct.pack("<IQIQ", 1, 1 << 18, 0, 0)
    return head + bytes(-len(head) % 32) + bytes(4 << 18)


@contextlib.contextmanager
def ollama(namespace, home):
    """Its machine has no route to anything but the registry."""
    command = ["ip", "netns", "exec", namespace, "ollama"]
    variables = {"HOME": str(home), "OLLAMA_NO_CLOUD": "1"}
    home.mkdir()
    with open(home / "log", "wb") as log:
        server = subprocess.Popen(
            [*command, "serve"], env={"PATH": os.environ["PATH"], **variables}, stdout=log, stderr=log
        )
    try:
        wait_for(lambda: run(*command, "list", **variables), "ollama runs", 30)
        yield lambda *arguments: run(*command, *arguments, seconds=120, **variables)
    finally:
        server.terminate()
        server.wait(60)


def test_a_model_from_a_local_file_is_pushed_and_pulled(tmp_path):
    (tmp_path / "model.gguf").write_bytes(gguf())
    (tmp_path / "Modelfile").write_text("FROM ./model.gguf\n")
    with Machines("198.19.34", (1,)) as machines, Apart(machines) as cluster:
        machines.plug_this_process(254)
        (node,) = cluster.nodes
        cluster.start()
        model = f"{node.host}/team/tiny:v1"
        with ollama(machines.names[1], tmp_path / "pusher") as pusher:
            pusher("create", model, "--file", tmp_path / "Modelfile")
            pusher("push", "--insecure", model)
        with ollama(machines.names[1], tmp_path / "puller") as puller:
            puller("pull", "--insecure", model)

    def stored(home):
        return {path.name: path.read_bytes() for path in (tmp_path / home / ".ollama/models/blobs").iterdir()}

    assert gguf() in stored("puller").values()
    assert stored("puller").items() <= stored("pusher").items()
