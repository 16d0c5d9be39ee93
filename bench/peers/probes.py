"""What the benchmark reads from and asks of the operating system: memory, the page cache and the disk's limits."""

import contextlib
import json
import os
import platform
from pathlib import Path

import install
from daemons import descendants
from loads import GIB, KIB, MIB
from results import DiskSample


def proc_field(path: Path, name: str) -> str:
    """The value of a `name: value` line, or an empty string if the line or the process is gone."""
    with contextlib.suppress(OSError):
        for line in path.read_text().splitlines():
            found, _, value = line.partition(":")
            if found.strip() == name:
                return value.strip()
    return ""


def describe_machine() -> str:
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / GIB
    processor = proc_field(Path("/proc/cpuinfo"), "model name") or platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores ({processor}), {memory:.0f} GiB, Linux {platform.release()}"


class Usage:
    """Resource usage of some processes and their descendants, from the creation of this object."""

    def __init__(self, pids: list[int]) -> None:
        self.pids = pids
        for folder in self.folders():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                # Resets VmHWM to the current resident size.
                (folder / "clear_refs").write_text("5")
        self.read_before = self.total("io", "read_bytes")
        self.ticks_before = self.ticks()

    def folders(self) -> set[Path]:
        return {Path(f"/proc/{found}") for pid in self.pids for found in descendants(pid)}

    def total(self, file: str, name: str) -> int:
        return sum(int(proc_field(folder / file, name).removesuffix("kB") or 0) for folder in self.folders())

    def ticks(self) -> int:
        """User and system time, including that of children that have exited."""
        ticks = 0
        for folder in self.folders():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ticks += sum(map(int, (folder / "stat").read_text().rpartition(")")[2].split()[11:15]))
        return ticks

    def cpu_seconds(self) -> float:
        return (self.ticks() - self.ticks_before) / os.sysconf("SC_CLK_TCK")

    def peak_memory_bytes(self) -> int:
        """The sum of each process's peak. Pages that several processes share count once for each."""
        return self.total("status", "VmHWM") * KIB

    def disk_read_bytes(self) -> int:
        return self.total("io", "read_bytes") - self.read_before


def evict(folder: Path) -> None:
    """Removes the contents of all files below a folder from the page cache. Inodes and directories stay cached."""
    os.sync()
    for parent, _, names in os.walk(folder):
        for name in names:
            # Sockets cannot be opened, and a store may delete files at any time.
            with contextlib.suppress(OSError), open(os.path.join(parent, name), "rb", buffering=0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure_disk(folder: Path, round_name: str) -> DiskSample:
    """Writes and then reads 1 GiB with fio: direct I/O, 1 MiB blocks, eight in flight."""

    def rate(direction: str) -> float:
        report = install.output_of(
            "fio", "--name=limit", "--filename=fio.data", f"--rw={direction}", "--size=1G", "--bs=1M", "--direct=1",
            "--ioengine=libaio", "--iodepth=8", "--end_fsync=1", "--output-format=json", cwd=folder)
        return float(json.loads(report[report.index("{"):])["jobs"][0][direction]["bw_bytes"]) / MIB

    # A thinly provisioned disk is slower the first time a block is written, which would understate the limit.
    write = max(rate("write"), rate("write"))
    return DiskSample(round_name, rate("read"), write)
