"""An image that exhausts the scanner's memory, or the node's, fails only its own scan."""

from pathlib import Path

from harness import artifacts
from harness.cluster import Cluster, wait_for
from harness.governance import refused
from harness.probes import admin, attempt

SCANNER = """\
#!/bin/sh
has() {{ grep -qs "$1" image/blobs/sha256/*; }}
case " $* " in *" convert "*) echo '{{}}' > sbom.json; exit;; esac
if has kills-the-node; then echo run >> {runs}; kill -9 $PPID; exit 1; fi
if has too-large; then exit 2; fi
if has large-in-parallel; then
    case " $* " in *" --parallel=1 "*) ulimit -d > {runs};; *) exit 2;; esac
fi
echo '{{"SchemaVersion":2,"Results":[]}}' > report.json
"""


def scanned_node():
    program = Path("scanner").absolute()
    program.write_text(SCANNER.format(runs=Path("runs").absolute()))
    program.chmod(0o755)
    return Cluster(1, f'[scan]\ntrivy = "{program}"\n')


def result(node, image):
    return admin(node, "scan", "show", image)["scans"][0]


def test_a_scanner_that_crashes_is_run_again_with_one_thread():
    with scanned_node() as cluster:
        (node,) = cluster.nodes
        for tag in ("too-large", "large-in-parallel"):
            artifacts.image(node.registry(), "app", tag, 100, tag)
        assert "the scan failed" in refused(node, "scan", "run", "app:too-large")
        assert "of memory" in result(node, "app:too-large")["error"]
        admin(node, "scan", "run", "app:large-in-parallel")
        assert Path("runs").read_text().strip().isdigit(), "the scanner has a memory limit"
        assert attempt(node, "health").returncode == 0


def test_an_image_that_killed_its_node_waits_for_its_back_off():
    with scanned_node() as cluster:
        (node,) = cluster.nodes
        artifacts.image(node.registry(), "app", "v1", 100, "kills-the-node")
        attempt(node, "scan", "set", "app")
        wait_for(lambda: node.process.poll() is not None, "the scan kills the node", 20)
        node.kill()
        cluster.start()
        wait_for(lambda: "a node failed" in result(node, "app:v1")["error"], "the attempt counts", 20)
        artifacts.image(node.registry(), "app", "v2")
        admin(node, "scan", "wait", "app:v2")
        assert Path("runs").read_text() == "run\n"
