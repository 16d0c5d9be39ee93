"""podman with storage of its own, for the container's tests and benchmark."""

import contextlib
import gzip
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path


def cgroup_parent() -> str | None:
    """In version 1 of cgroups, a child group keeps a container within the caller's own memory limit."""
    groups = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return next((path for _, controller, path in groups if controller == "memory"), None)


class Podman:
    def __init__(self, folder: Path, archive: Path) -> None:
        state = [f"--{name}={folder / name}" for name in ("root", "runroot", "tmpdir", "network-config-dir")]
        self.command = ["podman", *state, "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=file"]
        # podman 4.3 misreads a compressed archive.
        (folder / "image.tar").write_bytes(gzip.decompress(archive.read_bytes()))
        self.image = self("load", "--quiet", "--input", folder / "image.tar").stdout.split()[-1]

    def __call__(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run([*self.command, *map(str, arguments)], capture_output=True, text=True, timeout=180)
        if check and done.returncode != 0:
            raise RuntimeError(f"podman {arguments[0]} failed: {done.stdout}{done.stderr}")
        return done

    def create(self, name: str, *options: str, arguments: tuple[str, ...] = (), network: str = "host") -> None:
        """The container has a read-only root and no capabilities. `host` is the caller's network namespace."""
        parent = [f"--cgroup-parent={path}"] if (path := cgroup_parent()) else []
        limits = ["--read-only", "--cap-drop=all", "--security-opt=no-new-privileges", "--ulimit=host", *parent]
        own = [f"--name={name}", f"--network={network}", "--pull=never", "--log-driver=k8s-file", "--http-proxy=false"]
        self("create", *own, *limits, *options, self.image, *arguments)

    def log(self, name: str) -> str:
        done = self("logs", name)
        return done.stdout + done.stderr

    def clear(self) -> None:
        self("rm", "--all", "--force", "--time=0")
        self("volume", "rm", "--all")


@contextlib.contextmanager
def loaded(archive: Path) -> Iterator[Podman]:
    with tempfile.TemporaryDirectory(prefix="kodiak-", dir="/var/tmp", ignore_cleanup_errors=True) as folder:
        podman = Podman(Path(folder), archive)
        try:
            yield podman
        finally:
            podman.clear()
