"""Small file systems for tests that fill a disk."""

import contextlib
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from .command import run

MIB = 1 << 20
#: Values for the fixture `file_system`. Those on a loop device stay out of the gate.
FILE_SYSTEMS = ["tmpfs", *(pytest.param(kind, marks=pytest.mark.long) for kind in ("ext4", "xfs", "btrfs"))]
#: A small Btrfs would otherwise give a large part of its free space to metadata at some point.
MKFS_OPTIONS = {"ext4": ["-m0", "-b4096"], "btrfs": ["--mixed"]}
#: What a file system may need for itself, and the smallest that XFS can be, in MiB.
OVERHEAD, SMALLEST = 100, 300
FILLER = "filler"


@contextlib.contextmanager
def mounted(kind: str, folder: Path, size: int, options: Sequence[str] = ()) -> Iterator[Path]:
    """Mounts a new file system with `size` MiB free, or skips the test. Yields an empty folder on it."""
    if kind == "tmpfs":
        source, option = Path("tmpfs"), f"size={size}m"
    else:
        source, option = folder.with_suffix(".img"), "loop"
        run("truncate", "-s", f"{max(size + size // 10 + OVERHEAD, SMALLEST)}M", source)
        run(f"/sbin/mkfs.{kind}", "-q", *MKFS_OPTIONS.get(kind, []), source)
    if run("mount", "-t", kind, "-o", ",".join([option, *options]), source, folder, check=False).returncode:
        pytest.skip(f"cannot mount {kind}")

    try:
        folder.chmod(0o700)
        yield folder if kind == "tmpfs" else _leave_free(folder, size)
    finally:
        run("umount", "--lazy", folder)


def enlarge(folder: Path) -> None:
    """Gives a small file system from `mounted` over 100 MiB more."""
    if folder.is_mount():
        run("mount", "-o", f"remount,size={SMALLEST}m", folder)
    else:
        folder.with_name(FILLER).unlink()
        run("sync", "--file-system", folder)


def _leave_free(mount: Path, size: int) -> Path:
    folder = mount / "data"
    folder.mkdir(0o700)
    with (mount / FILLER).open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(mount).free - size * MIB)
    run("sync", "--file-system", mount)
    return folder
