"""Layer patches between two releases of real packages, as real compressors write them."""

import filecmp
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

DEBIAN = """bash coreutils curl dpkg findutils gpgv grep libc-bin libc6 libcurl4 libexpat1 libgcrypt20 libgnutls30
libkrb5-3 liblzma5 libpam-modules libpcre2-8-0 libsqlite3-0 libssl3 libstdc++6 libsystemd0 libxml2 openssl perl-base
sed tar tzdata util-linux"""
Install = Callable[[Path, int], Path]


def call(*command: object, stdout: Any = subprocess.PIPE, **named: Any) -> Any:
    """With this process's environment, in which package managers find their mirrors."""
    return subprocess.run([str(word) for word in command], check=True, stdout=stdout, **named).stdout


def site_packages(root: Path, release: int) -> Path:
    packages = ["numpy==2.1.3", "pandas==2.2.3", "flask==3.1.0", f"requests=={('2.31.0', '2.32.3')[release]}"]
    call(sys.executable, "-m", "pip", "install", "--quiet", "--target", root, *packages)
    return root


def debian(root: Path, release: int) -> Path:
    """The second newest and the newest version that apt knows of each package."""
    root.mkdir()
    for package in DEBIAN.split():
        lines = call("apt-cache", "madison", package, text=True).splitlines()
        versions = list(dict.fromkeys(line.split()[2] for line in lines))[:2]
        call("apt-get", "-qq", "-oAPT::Sandbox::User=root", "download", f"{package}={versions[release - 1]}", cwd=root)
    for package_file in sorted(root.glob("*.deb")):
        call("dpkg-deb", "-x", package_file, root / "files")
    return root / "files"


def conda(name: str, versions: tuple[str, str], part: str) -> Install:
    def install(root: Path, release: int) -> Path:
        source = ["--override-channels", "--channel", "conda-forge", "--no-deps"]
        call("micromamba", "create", "--quiet", "--yes", "--prefix", root, *source, f"{name}={versions[release]}")
        return root / part

    return install


REBUILDS: dict[str, Install] = {
    "site-packages": site_packages,
    "debian": debian,
    "go-binary": conda("kubernetes-helm", ("4.1.0", "4.1.1"), "bin"),
    "jars": conda("maven", ("3.9.8", "3.9.9"), "opt/maven/lib"),
    "node_modules": conda("nodejs", ("22.12.0", "22.13.0"), "lib/node_modules"),
}


def tar_of(home: Path, name: str, release: int) -> Path:
    """Every file has the time of its build, as after a RUN step."""
    tar, files = home / f"{name}{release}.tar", REBUILDS[name](home / "root", release)
    call("tar", "--sort=name", f"--mtime=@{1_700_000_000 + release * 604_801}", "-C", files, "-cf", tar, ".")
    shutil.rmtree(home / "root")
    return tar


def compressed(tar: Path, compressor: str) -> Path:
    layer = tar.with_suffix(f".{compressor}")
    if compressor == "pgzip":
        image = tar.with_suffix(".image")
        call("skopeo", "copy", "--quiet", "--dest-compress", f"tarball:{tar}", f"dir:{image}")
        return Path(image / json.loads((image / "manifest.json").read_text())["layers"][0]["digest"][7:]).rename(layer)
    command = {"go": ["go", "run", str(Path(__file__).parent / "layers/gzip.go")], "gnu": ["gzip", "-n"]}[compressor]
    with tar.open("rb") as source, layer.open("wb") as sink:
        call(*command, stdin=source, stdout=sink)
    return layer


def measure(program: Path, title: str, old: Path, new: Path, threads: int) -> None:
    patch, rebuilt, size = new.with_name("patch"), new.with_name("rebuilt"), new.stat().st_size
    figures = []
    for step, words in (("make", [new, patch]), ("apply", [patch, rebuilt, size])):
        started = time.monotonic()
        _, status, usage = os.wait4(os.posix_spawn(program, [*map(str, [program, threads, old, *words])], {}), 0)
        if status:
            raise RuntimeError(f"{title}: failed to {step} the patch")
        rate, for_a_core = size / 1e6 / (time.monotonic() - started), size / 1e6 / (usage.ru_utime + usage.ru_stime)
        figures.append(f"{step} {rate:.1f} MB/s, {for_a_core:.1f} a core, {usage.ru_maxrss >> 10} MiB")
    if not filecmp.cmp(new, rebuilt, shallow=False):
        raise RuntimeError(f"{title}: the rebuilt layer differs")
    print(f"{title}: {size / 1e6:.1f} MB, {size / patch.stat().st_size:.1f}x smaller; {'; '.join(figures)}", flush=True)


def repeated(layer: Path, times: int) -> Path:
    large = layer.with_suffix(".large")
    with large.open("wb") as sink:
        call("cat", *[layer] * times, stdout=sink)
    return large


def layers(bench: Any) -> None:
    program = Path(bench.options.binaries, "layer-patch")
    with tempfile.TemporaryDirectory(prefix="argosy-bench-", dir=bench.options.dir) as directory:
        home = Path(directory)
        for name in REBUILDS:
            tars = [tar_of(home, name, release) for release in (0, 1)]
            for compressor in ("go", "pgzip", "gnu"):
                old, new = (compressed(tar, compressor) for tar in tars)
                measure(program, f"{name}, {compressor}", old, new, os.cpu_count() or 1)
        times = (2 << 30) // (home / "site-packages1.go").stat().st_size + 1
        old, new = (repeated(home / f"site-packages{release}.go", times) for release in (0, 1))
        measure(program, f"site-packages {times} times, on 8 threads", old, new, 8)


PARTS: dict[str, Callable[[Any], None]] = {"layers": layers}
