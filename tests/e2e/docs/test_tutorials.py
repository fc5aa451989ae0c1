"""The tutorials work as written: their `sh` blocks run in one bash session, and print their `text` blocks."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from harness.cluster import binary
from harness.repeatable import STABLE_LEADER

TUTORIALS = Path(__file__).resolve().parents[3] / "deploy/docs/tutorials"
END_OF_BLOCK = "\036"
# Lines that come or not, depending on timing.
INCIDENTAL = (
    r"\S+: line \d+: +\d+ (Killed|Terminated) .*",  # bash's notice of a job
    r"node \d+: .* (must be copied|left to release).*",
    r"clusterctl: node \d+: (fetching|unavailable) .*",
    r"clusterctl: .*; retrying",
)
VARYING = {
    "SNAPSHOT": r"\b\d{8}-\d{6}-[0-9a-f]{8}\b",
    "DIGEST": r"\b[0-9a-f]{12,}\b",
    "SIZE": r"\b\d+(?:\.\d+)? (?:[KMGT]i)?B\b|\b\d+ bytes\b",
}
pytestmark = pytest.mark.smoke


def steps(text):
    """Each `sh` block with the `text` block after it. Without one, the commands must print nothing."""
    found = []
    for block in (token for token in MarkdownIt().parse(text) if token.type == "fence"):
        if block.info == "sh":
            found.append((block.content, ""))
        else:
            commands, output = found.pop()
            assert (block.info, output) == ("text", ""), f"this block would not be checked:\n{block.content}"
            found.append((commands, block.content))
    assert found
    return found


def comparable(output):
    """The lines without what differs between runs, which includes the width of columns."""
    for pattern in INCIDENTAL:
        output = re.sub(f"(?m)^{pattern}$", "", output)
    for name, pattern in VARYING.items():
        output = re.sub(pattern, name, output)
    return [" ".join(line.split()) for line in output.splitlines() if line.strip()]


def follow(text, directory):
    """Types a tutorial in an empty directory, checks its output and its cleanup, and stops all that it started."""
    script, transcript, home, work = (directory / name for name in ("script", "transcript", "home", "work"))
    home.mkdir()
    work.mkdir()
    expected = steps(text)
    script.write_text("".join(f"{commands}printf '{END_OF_BLOCK}'\n" for commands, _ in expected))
    # Nothing is inherited, because the harness exports a cluster secret.
    variables = {"PATH": f"{Path(binary()).parent}:/usr/bin:/bin", "HOME": str(home), **STABLE_LEADER}
    with transcript.open("w") as file:
        shell = subprocess.Popen(
            ["bash", "-e", script],
            cwd=work,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    has_leftovers = False
    try:
        shell.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
            has_leftovers = True
        shell.wait()
        print(transcript.read_text())
        for log in sorted(work.rglob("*.log")):
            print(f"{log.name}:", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")
    *outputs, rest = transcript.read_text().split(END_OF_BLOCK)
    for (commands, shown), printed in zip(expected, outputs, strict=False):
        assert comparable(printed) == comparable(shown), f"other output from:\n{commands}"
    assert len(outputs) == len(expected), f"a command failed in:\n{expected[len(outputs)][0]}\n{rest}"
    assert not has_leftovers, "processes are left"
    assert not list(work.iterdir()), "files are left"


@pytest.mark.parametrize("name", ["high-availability", "nearest-node", "membership", "air-gap"])
def test_tutorial(name, tmp_path):
    follow((TUTORIALS / f"{name}.md").read_text(), tmp_path)


@pytest.mark.parametrize(
    ("commands", "complaint"),
    [
        ("echo 2 copies", "other output"),
        ("false\necho 3 copies", "a command failed"),
        ("sleep 600 &\necho 3 copies", "processes are left"),
        ("touch file\necho 3 copies", "files are left"),
    ],
)
def test_a_wrong_tutorial_fails(commands, complaint, tmp_path):
    with pytest.raises(AssertionError, match=complaint):
        follow(f"```sh\n{commands}\n```\n```text\n3 copies\n```\n", tmp_path)
