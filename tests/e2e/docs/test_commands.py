"""Every command in the manual's shell blocks exists, with its options. This test does not run the commands."""

import re
import shlex
from itertools import takewhile
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from harness.cluster import PROGRAMS
from harness.interface import help_pages

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "README.md", ROOT / "deploy/README.md", *sorted((ROOT / "deploy/docs").rglob("*.md"))]
# A program starts a command, or follows `sudo`, or the `--` of `kubectl exec`.
COMMAND = re.compile(rf"(?:^|[;&|(]|\bsudo|\s--)\s*((?:{'|'.join(PROGRAMS)}) .*)", re.M)


def commands(text):
    for block in MarkdownIt().parse(text):
        if block.type == "fence" and block.info == "sh":
            for line in COMMAND.findall(block.content.replace("\\\n", " ")):
                lexer = shlex.shlex(line, punctuation_chars=True)
                lexer.whitespace_split = True
                yield list(takewhile(lambda word: word[0] not in "();<>|&", lexer))


def options(page):
    """Maps each option of a help page to whether it takes a value."""
    found = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)( <)?", page, re.M)
    return {name: bool(value) for *names, value in found for name in names if name}


def complaint(words):
    pages, command, rest = help_pages(), words[0], iter(words[1:])
    for word in rest:
        is_group = any(other.startswith(f"{command} ") for other in pages)
        if re.match(r"--?[a-z]", word):
            known, name = options(pages[words[0]]) | options(pages[command]), word.partition("=")[0]
            if name not in known:
                return f"{command} has no option {name}"
            if known[name] and name == word:
                next(rest, None)
        elif f"{command} {word}" in pages:
            command += f" {word}"
        elif is_group and word != "help":
            return f"{command} has no command {word}"
    return None


def test_the_manuals_commands_exist():
    found = [(page, words) for page in PAGES for words in commands(page.read_text())]
    assert len(found) > 300
    assert [f"{page.name}: {complaint(words)}" for page, words in found if complaint(words)] == []


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("clusterctl --endpoints a:1 tag list app -o json | jq --raw-output .  # --comment", None),
        ("x=$(clusterctl tag lost app)", "clusterctl tag has no command lost"),
        ("sudo argosy init \\\n  --hots=a", "argosy init has no option --hots"),
        ("kubectl exec pod -- clusterctl status --force", "clusterctl status has no option --force"),
    ],
)
def test_a_wrong_command_is_found(line, expected):
    assert [complaint(words) for words in commands(f"```sh\n{line}\n```\n")] == [expected]
