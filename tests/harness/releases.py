"""The binaries of earlier releases, which the stage `releases` of tests/run has built."""

from pathlib import Path

from .cluster import build_directory

COMMITS = {"0.1.0": "8d152b1", "0.2.0": "f5bf4e7", "0.3.0": "c304a02", "0.4.0": "f708eef5", "0.5.0": "11d63306"}


def binaries(version: str) -> Path:
    """The directory with its argosy and clusterctl."""
    built: list[Path] = list(build_directory().glob(f"previous/{COMMITS[version]}*/argosy"))
    assert built, f"version {version} is not built; run tests/previous {COMMITS[version]}"
    return built[0].parent
