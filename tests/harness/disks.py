"""Real file systems that a test can freeze, fill or unmount. They need root."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from .shell import run


@contextlib.contextmanager
def ext4(image: Path, mount_point: Path, size: str = "3G") -> Iterator[None]:
    """Mounts a new file system from a sparse image file."""
    mount_point.mkdir(parents=True, exist_ok=True)
    run("truncate", "--size", size, image)
    run("mkfs.ext4", "-q", "-m0", image)
    run("mount", "-o", "loop", image, mount_point)
    try:
        (mount_point / "lost+found").rmdir()
        mount_point.chmod(0o700)
        yield
    finally:
        run("umount", "--lazy", mount_point, check=False)


@contextlib.contextmanager
def tmpfs(mount_point: Path, size: str) -> Iterator[None]:
    mount_point.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "argosy-test", mount_point)
    try:
        yield
    finally:
        run("umount", "--lazy", mount_point, check=False)


@contextlib.contextmanager
def frozen(mount_point: Path) -> Iterator[None]:
    """Every write to the file system hangs, and reads go on."""
    # fsfreeze would freeze the machine's own disk if the test's file system were not mounted.
    assert mount_point.is_mount(), f"{mount_point} is no mount point"
    run("fsfreeze", "--freeze", mount_point)
    try:
        yield
    finally:
        run("fsfreeze", "--unfreeze", mount_point)
