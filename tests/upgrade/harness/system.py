"""Host facilities: programs, a shifted clock and private namespaces."""

import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

#: Seconds allowed for any one step. Sized for an unoptimised build on a loaded machine.
TIMEOUT = 180

CLONE_NEWUTS = 0x0400_0000
CLONE_NEWUSER = 0x1000_0000
CLONE_NEWNET = 0x4000_0000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


class MissingFacility(Exception):
    """The host lacks something that a fixture needs. The message names it."""


def require(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise MissingFacility(program)


def run(*command: str | Path, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> bytes:
    """Returns the command's standard output, or raises an error that includes all its output."""
    result = subprocess.run(command, input=stdin, env=env, capture_output=True, timeout=TIMEOUT, check=False)
    if result.returncode != 0:
        output = (result.stdout + result.stderr).decode(errors="replace")
        raise RuntimeError(f"{' '.join(map(str, command))} exited with status {result.returncode}:\n{output}")
    return result.stdout


def is_in_folder(data: bytes, folder: Path) -> bool:
    """Whether any file below `folder` has these bytes. A running node may delete files meanwhile."""
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if data in file.read_bytes():
                return True
    return False


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {TIMEOUT} s waiting until {description}")
        time.sleep(0.05)


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """A temporary folder with a path short enough for the volume service's Unix sockets, whatever TMPDIR is."""
    with TemporaryDirectory(prefix="kodiak-", dir="/tmp") as folder:
        yield Path(folder)


class Clock:
    """A running wall clock that starts at a given Unix time. Child processes get it through libfaketime."""

    def __init__(self, start: int) -> None:
        patterns = ("lib*/faketime/libfaketimeMT.so.1", "lib/*/faketime/libfaketimeMT.so.1")
        libraries = [path for pattern in patterns for path in Path("/usr").glob(pattern)]
        if not libraries:
            raise MissingFacility("faketime")
        # Unlike time.time(), this is the kernel's time even if this process runs under faketime itself.
        host_time = int(run("date", "+%s", env={"PATH": os.environ["PATH"]}))
        self._origin = start - time.monotonic()
        self.environment = {
            "LD_PRELOAD": str(libraries[0]),
            "FAKETIME": f"{start - host_time:+}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def now(self) -> datetime:
        return datetime.fromtimestamp(self._origin + time.monotonic(), UTC)


def enter_private_network() -> None:
    """Permanently gives this process its own loopback interface and host name. Call it before starting threads."""
    unshare = ctypes.CDLL(None, use_errno=True).unshare
    uid, gid = os.geteuid(), os.getegid()
    try:
        if unshare(CLONE_NEWNET | CLONE_NEWUTS) != 0:
            # Some hosts create a user namespace but grant no capabilities in it. There is no way back, so probe first.
            run("unshare", "--map-root-user", "--net", "true")
            if unshare(CLONE_NEWUSER | CLONE_NEWNET | CLONE_NEWUTS) != 0:
                raise OSError(os.strerror(ctypes.get_errno()))
            Path("/proc/self/setgroups").write_text("deny")
            Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
            Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    except (OSError, RuntimeError) as error:
        raise MissingFacility("network namespaces (root or unprivileged user namespaces)") from error
    # RocksDB writes the host name into every table file.
    socket.sethostname("localhost")
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
