"""The development build has failpoints and mutants, but neither reaches a release or acts under deploy/local/up."""

import re
from pathlib import Path

from harness.cluster import binary
from harness.shell import run
from local import Local

ROOT = Path(__file__).resolve().parents[2]
FOR_TESTS = {"failpoints", "simulation", "doubles", "testing"}


def features_for_tests(selection):
    """Returns the test features that these arguments of cargo turn on in Argosy's crates."""
    script = f"source deploy/build/workspace.sh; cargo tree --locked --edges normal --format '{{p}}={{f}}' {selection}"
    lists = re.findall(rf"\({re.escape(str(ROOT))}.*\)=(\S*)", run("bash", "-c", script, cwd=ROOT))
    assert lists
    return FOR_TESTS & set(",".join(lists).split(","))


def test_a_release_has_no_feature_for_tests():
    (selection,) = re.findall(
        r"cargo build --release --target \S+ (.*) --bins", (ROOT / "deploy/build/static").read_text()
    )
    assert features_for_tests(selection) == set()
    assert features_for_tests('"${workspace[@]}"') >= {"failpoints", "simulation"}


def test_up_ignores_the_variables_of_failpoints(monkeypatch):
    monkeypatch.setenv("FAILPOINTS", "raft_before_sync=return(abort)")
    monkeypatch.setenv("FAILPOINTS_FEATURE_LEVEL", "4")
    with Local(1, "--nodes", "1", "--binaries", Path(binary()).parent) as cluster:
        cluster.up()
        cluster.check_image(cluster.registry.image("team/app", "v1"))
