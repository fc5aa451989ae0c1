"""The last release, whose binaries the stage `releases` of tests/run builds."""

from pathlib import Path

from .cluster import build_directory

COMMIT = "a8581cf2"
VERSION = "0.6.0"
FEATURE_LEVEL = 7
# The lowest feature level at which this version accepts pushes.
FLOOR = 6


def binaries() -> Path:
    """The directory with its argosy and clusterctl. Those of `tests/previous --release` serve too."""
    built: list[Path] = sorted(build_directory().glob(f"previous*/{COMMIT}*/argosy"))
    assert built, f"version {VERSION} is not built; run tests/previous"
    return built[0].parent
