"""A machine's disk: an ext4 image that can fill up, and that loses its unsynced writes in a power cut."""

import contextlib
import errno
import fcntl
import os
import struct
from pathlib import Path

from framework import run, wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
NOLOGFLUSH = 2
BLOCK = 4096
FILLER = "filler"


class Disk:
    """Only its machine mounts it, so the kernel frees the loop device when that machine ends."""

    def __init__(self, image: Path, size: str) -> None:
        self.image = image
        run("mkfs.ext4", "-q", "-m0", f"-b{BLOCK}", image, size)

    def wait_until_released(self) -> None:
        """A mount before then would reuse the file system that was shut down."""
        wait_until(f"{self.image} is released", lambda: not run("losetup", "--associated", self.image).stdout)


def discard_unsynced_writes(mount: Path) -> None:
    """Shuts the file system down without writing its cache or its journal."""
    folder = os.open(mount, os.O_RDONLY)
    try:
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
    finally:
        os.close(folder)


def fill(mount: Path) -> None:
    """Takes all free space. Call it again to take what has been freed since."""
    with (mount / FILLER).open("ab") as filler:
        step = 1 << 30
        while step >= BLOCK:
            try:
                os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step //= 2


def free(mount: Path) -> None:
    """Undoes `fill`."""
    with contextlib.suppress(FileNotFoundError):
        (mount / FILLER).unlink()
    run("sync", "--file-system", mount)
