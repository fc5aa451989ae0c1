"""A stand-in for Trivy that reports as many findings as an image asks for."""

import sys
from pathlib import Path

SCRIPT = f"""\
#!{sys.executable} -S
import json, pathlib, re, sys
if "convert" in sys.argv:
    sys.exit(pathlib.Path("sbom.json").write_text('{{"bomFormat": "CycloneDX"}}') == 0)
content = b"".join(path.read_bytes() for path in pathlib.Path("image/blobs/sha256").iterdir())
wanted = dict(re.findall(rb"(CRITICAL|HIGH|MEDIUM|LOW)=([0-9]+)", content))
levels = [level.decode() for level, count in wanted.items() for _ in range(int(count))]
found = [
    dict(VulnerabilityID=f"CVE-2026-{{1000 + n}}", PkgName=["openssl", "zlib", "libc6"][n % 3], Severity=level,
         InstalledVersion="1.0", FixedVersion="1.1" * (n % 2))
    for n, level in enumerate(levels)
]
pathlib.Path("report.json").write_text(json.dumps({{"SchemaVersion": 2, "Results": [{{"Vulnerabilities": found}}]}}))
"""


def settings(directory: Path) -> str:
    """For a node. An image then has the findings that its text names, such as `HIGH=2 LOW=30`."""
    program = directory / "scanner"
    program.write_text(SCRIPT)
    program.chmod(0o755)
    return f'[scan]\ntrivy = "{program}"\n'
