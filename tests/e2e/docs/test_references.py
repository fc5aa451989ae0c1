"""The reference pages agree with the code."""

import re
from pathlib import Path

from e2e.docs import cli_reference
from harness import interface

ROOT = Path(__file__).resolve().parents[3]


def page(name):
    return (ROOT / "deploy/docs" / name).read_text()


def test_cli_reference_is_current():
    assert page("cli.md") == cli_reference.render(), "regenerate it: see node/docs/testing.md"


def test_configuration_reference_lists_every_key():
    assert set(re.findall(r"^\| `(\w+\.\w+)`", page("configuration.md"), re.M)) == interface.config_keys()


def test_http_reference_lists_every_header():
    source = "".join(path.read_text() for path in (ROOT / "node/http/src").glob("*.rs") if path.name != "tests.rs")
    for name in ("registry/src/content/age.rs", "mirror/src/headers.rs"):
        source += (ROOT / "node" / name).read_text()
    served = set(re.findall(r'"(argosy-[a-z-]+)"', source))
    assert served
    assert {name.lower() for name in re.findall(r"\bArgosy-[A-Z][\w-]+", page("http.md"))} == served


def test_the_first_change_of_a_contributor_still_applies():
    guide = (ROOT / ".github" / "CONTRIBUTING.md").read_text()
    file, line, test = re.search(r"open `(\S+)`.*?```diff\n-(.*?)\n.*?::tests::(\w+)", guide, re.S).groups()
    source = (ROOT / file).read_text()
    assert (source.count(f"\n{line}\n"), source.count(f"fn {test}(")) == (1, 1)
