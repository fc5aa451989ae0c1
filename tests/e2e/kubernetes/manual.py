"""The steps that the Kubernetes tests take from the manual."""

from pathlib import Path

from harness.manual import sections

ROOT = Path(__file__).resolve().parents[3]


def blocks(title: str, page: str = "kubernetes.md") -> list[str]:
    """Returns the blocks between the heading `title` and the next heading."""
    found = sections(page).get((page, title))
    assert found, f"{page} has no code blocks under {title!r}"
    return [block for _, block in found]
