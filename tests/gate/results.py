"""The result of a stage: read from its JUnit file, and stored with the source tree that it is valid for."""

import hashlib
import json
import os
import subprocess
from dataclasses import asdict, dataclass, field
from pathlib import Path
from xml.etree import ElementTree

SLOWEST = 10


@dataclass
class Result:
    tree: str
    seconds: float
    passed: int = 0
    # Name and explanation.
    failures: list[tuple[str, str]] = field(default_factory=list)
    slowest: list[tuple[float, str]] = field(default_factory=list)

    def read_junit(self, path: Path) -> None:
        """A test that was skipped has failed, and so has a run without tests."""
        try:
            cases = list(ElementTree.parse(path).iter("testcase"))
        except (OSError, ElementTree.ParseError) as error:
            self.failures.append(("no test results", str(error)))
            return
        for case in cases:
            name = f"{case.get('classname')} {case.get('name')}"
            problems = [one for one in case if one.tag in ("failure", "error", "skipped")]
            if problems:
                self.failures.append((name, problems[0].text or problems[0].get("message") or problems[0].tag))
            else:
                self.passed += 1
            self.slowest.append((float(case.get("time", 0)), name))
        self.slowest = sorted(self.slowest, reverse=True)[:SLOWEST]
        if not cases:
            self.failures.append(("no test ran", ""))

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self)))

    @staticmethod
    def load(path: Path) -> "Result | None":
        """`None` if the stage has not run to its end."""
        try:
            return Result(**json.loads(path.read_text()))
        except (OSError, ValueError, TypeError):
            return None


def source_tree(root: Path) -> str:
    """A hash of every file that Git does not ignore, committed or not."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    digest = hashlib.sha256()
    for name in sorted(set(subprocess.check_output(listing, cwd=root).split(b"\0"))):
        path = root / os.fsdecode(name)
        if path.is_file():
            digest.update(name + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()
