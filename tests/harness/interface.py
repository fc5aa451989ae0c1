"""Reads the commands, config keys and metrics off the binaries under test."""

import re
import tomllib
from collections.abc import Iterator
from functools import cache

from .cluster import PROGRAMS, Node, binary
from .registry import expect
from .secret import NO_SECRET
from .shell import run


@cache
def help_pages() -> dict[str, str]:
    """The --help of every command, parents first."""

    def walk(program: str, *words: str) -> Iterator[tuple[str, str]]:
        page = run(binary(program), *words, "--help", stdin="", COLUMNS="100", **NO_SECRET)
        # clap shows the current value of a variable.
        yield " ".join((program, *words)), re.sub(r"\[env: (\w+)=[^]]*\]", r"[env: \1]", page)
        # They stand under "Commands:", or under the headings of tasks.
        sections = re.findall(r"^(?!Arguments|Example|.*ptions).+:\n((?:  .*\n?)+)", page, re.M)
        for word in re.findall(r"^  (?!help\b)([a-z][\w-]*)", "".join(sections), re.M):
            yield from walk(program, *words, word)

    return {command: page for program in PROGRAMS for command, page in walk(program)}


def config_keys() -> set[str]:
    """Every `section.key`."""
    sections = tomllib.loads(run(binary(), "config", "show"))
    return {f"{section}.{key}" for section, keys in sections.items() for key in keys}


def metrics(node: Node) -> set[str]:
    """Each series with its labels, and each metric as `name type`."""
    page = expect(node.registry().request("GET", "/metrics"), 200).body.decode()
    return {*re.findall(r"^# TYPE (.+)", page, re.M), *re.findall(r"^\w+\{.*\}", page, re.M)}
