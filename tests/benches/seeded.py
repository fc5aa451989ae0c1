"""The content of a registry that many teams use, drawn from a seed."""

import json
import random
from pathlib import Path
from typing import Any

from harness.layouts import Layout
from harness.registry import OCI_CONFIG, OCI_EMPTY, OCI_INDEX, OCI_LAYER, encode, sha256

SBOM, SIGNATURE = "application/spdx+json", "application/vnd.dev.cosign.simplesigning.v1+json"
REPOSITORIES_PER_TEAM = 5


class Repository(Layout):
    """The builds of one repository."""

    def __init__(self, directory: Path, draw: random.Random, bases: list[bytes]) -> None:
        super().__init__(directory)
        self.draw, self.bases = draw, bases

    def image(self, dependencies: bytes, architecture: str) -> Any:
        platform = {"architecture": architecture, "os": "linux"}
        contents = [*self.bases, dependencies, self.draw.randbytes(self.draw.randint(100, 4000))]
        config = encode(platform | {"rootfs": {"type": "layers", "diff_ids": [sha256(one) for one in contents]}})
        layers = [self.blob(OCI_LAYER, content) for content in contents]
        return self.manifest(config=self.blob(OCI_CONFIG, config), layers=layers) | {"platform": platform}

    def write(self, builds: int) -> None:
        """Of ten builds, one has two platforms, two are signed, one has an SBOM and one has no tag."""
        for number in range(builds):
            kind = number % 10
            if number % 20 == 0:
                dependencies = self.draw.randbytes(2000)
            top = self.image(dependencies, "amd64")
            if kind == 1:
                top = self.manifest(OCI_INDEX, manifests=[top, self.image(dependencies, "arm64")])
            self.add(top, None if kind == 9 else f"pr-{number}" if kind >= 6 else f"v1.{number // 10}.{kind}")
            if kind < 2:
                claim = self.blob(SIGNATURE, encode({"critical": {"image": {"docker-manifest-digest": top["digest"]}}}))
                signature = self.manifest(config=self.blob(OCI_CONFIG, b"{}"), layers=[claim])
                self.add(signature, top["digest"].replace(":", "-") + ".sig")
            elif kind == 2:
                config, bill = self.blob(OCI_EMPTY, b"{}"), self.blob(SBOM, encode({"name": top["digest"]}))
                self.add(self.manifest(artifactType=SBOM, config=config, layers=[bill], subject=top))
        self.save()


def write_repositories(directory: Path, images: int, seed: int) -> list[str]:
    """Writes a storage directory of zot. The first repository has a fifth of the images, and the last team has the same
    few at every size. The others follow Zipf's law."""
    draw, count = random.Random(seed), max(2, images // 150) * REPOSITORIES_PER_TEAM
    weights = [1 / rank for rank in range(2, count + 1)]
    sizes = [images // 5, *(max(1, round(images * 0.8 * weight / sum(weights))) for weight in weights)]
    names = [f"team{number // REPOSITORIES_PER_TEAM}/app{number % REPOSITORIES_PER_TEAM}" for number in range(count)]
    bases = [[draw.randbytes(3000) for _ in range(3)] for _ in range(4)]
    for name, size in [*zip(names, sizes, strict=True), ("small/app", 10)]:
        Repository(directory / name, draw, draw.choices(bases, [6, 1, 1, 1])[0]).write(max(1, round(size / 1.1)))
    return names


def rules(names: list[str]) -> str:
    """The accounts and rules of each team, as a file for `clusterctl apply`."""
    teams = sorted({name.partition("/")[0] for name in names})

    def each(**fields: object) -> list[dict[str, object]]:
        return [{"repositories": f"{team}/*", **fields} for team in teams]

    grants = [{"subject": f"robot:{team}-ci", "role": "push", "repositories": f"{team}/*"} for team in teams]
    document = {"robot": [{"name": f"{team}-ci"} for team in teams], "grant": grants, "quota": each(limit="500GiB")}
    return json.dumps(document | {"retention": each(tags="pr-*", keep_last=5)})


def scanner(directory: Path, seed: int) -> str:
    """Returns a node's settings for a stand-in for Trivy, which finds the same 25 vulnerabilities in every image."""
    draw, program = random.Random(seed), directory / "scanner"
    found = [
        {"VulnerabilityID": f"CVE-2026-{1000 + number}", "PkgName": f"lib{draw.randrange(150)}", "Severity": "LOW"}
        | {"InstalledVersion": "1.0", "Title": draw.randbytes(40).hex()}
        for number in range(25)
    ]
    report = json.dumps({"SchemaVersion": 2, "Results": [{"Vulnerabilities": found}]})
    sbom = '{\\"serialNumber\\": \\"$PWD\\"}'
    script = f"case $* in *convert*) echo \"{sbom}\" >sbom.json ;; *) echo '{report}' >report.json ;; esac"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    return f'[scan]\ntrivy = "{program}"\nparallel = 4\n'
