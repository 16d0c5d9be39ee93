"""Compares a volume on one node with 2+1 to `qemu-nbd` on a raw file with direct I/O, with fio.

Run it with `make bench-node-disk`. A second volume is ten times as large and has 100 snapshots. It gets the same loads
on a part of the same size, so that only its size and its snapshots differ. The run needs about 30 times `--size` of
free space. `--snapshots 0` skips the second volume.

Kodiak's write rates include the detach, which stores the writes that are still in its journal.

Prints a Markdown table, and writes volume-one-node.json for draw.py.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "tests"))

from figures import KODIAK, ONE_NODE_FILE, P99, QEMU, RESULTS, Figures
from framework import Api, Node, wait_until, wait_until_available  # type: ignore[import-not-found]
from replicated import SMALL, Loads, attached, commits, fio, p99_ms, start

#: Opens a disk, and gives fio's options for it.
Disk = Callable[[], AbstractContextManager[tuple[str, str]]]

#: This row is followed by one with its p99.
DEEP = "Random 4 KiB writes/s, depth 16"
LARGER = 10
BEFORE = "Before"
LARGER_VOLUME = "Larger volume"


def loads(mebibytes: int, seconds: int) -> Loads:
    small = f"{SMALL} --runtime={seconds} --size={mebibytes}m"
    return {
        "Random 4 KiB reads/s, depth 1": f"--rw=randread {small}",
        "Random 4 KiB writes/s, each flushed": f"--rw=randwrite {small} --fsync=1",
        "PostgreSQL commits/s": commits(mebibytes, seconds),
        DEEP: f"--rw=randwrite {small} --iodepth=16 --end_fsync=1",
    }


def fill(disk: Disk, mebibytes: int) -> None:
    with disk() as target:
        fio(f"--rw=write --bs=1m --iodepth=8 --end_fsync=1 --size={mebibytes}m", *target)


@contextmanager
def raw_file(path: Path) -> Iterator[tuple[str, str]]:
    socket, pid_file = path.with_suffix(".sock"), path.with_suffix(".pid")
    pid_file.unlink(missing_ok=True)
    options = ["--persistent", "--shared=2", "--format=raw", "--cache=none", "--aio=native", "--export-name=disk"]
    with subprocess.Popen(["qemu-nbd", *options, f"--socket={socket}", f"--pid-file={pid_file}", path]) as server:
        try:
            wait_until("qemu-nbd listens", pid_file.exists)
            yield "--ioengine=nbd", f"--uri=nbd+unix:///disk?socket={socket}"
        finally:
            server.terminate()


def start_node(folder: Path, binary: Path, running: ExitStack) -> Api:
    """Returns the node's volume API, without quotas."""
    node = Node(folder)
    node.binary = binary.resolve()
    running.callback(node.close)
    node.up("--services", "identity,volume", "--devices", 3, "--erasure=2+1").stop()
    start(node)

    token = node.admin_token()
    cinder = node.cinder(token)
    [project] = node.keystone(token)("GET", "/projects?name=admin").json()["projects"]
    cinder("PUT", f"/os-quota-sets/{project['id']}", json={"quota_set": {"snapshots": -1, "gigabytes": -1}})
    # The devices share a disk, so a volume of the default type would be a local file.
    cinder.create("/types", volume_type={"name": "store", "extra_specs": {"volume_backend_name": "store"}})
    return cinder


def create_volume(cinder: Api, mebibytes: int) -> str:
    volume: str = cinder.create("/volumes", volume={"size": -(-mebibytes // 1024), "volume_type": "store"})["id"]
    wait_until_available(cinder, "volume", volume)
    fill(partial(attached, cinder, volume), mebibytes)
    return volume


def take_snapshots(cinder: Api, volume: str, mebibytes: int, count: int) -> None:
    """Each snapshot differs from the one before it in 16 places."""
    for number in range(count):
        with attached(cinder, volume) as target:
            fio(f"--rw=randwrite --bs=4k --size={mebibytes}m --io_size=64k --randseed={number + 1}", *target)
        wait_until_available(cinder, "volume", volume)
        snapshot = cinder.create("/snapshots", snapshot={"volume_id": volume})["id"]
        wait_until_available(cinder, "snapshot", snapshot)


def measure(disk: Disk, name: str, options: str) -> dict[str, float]:
    with disk() as target:
        result = fio(options, *target)
        ended = time.monotonic()
    closing = time.monotonic() - ended if "write" in options else 0
    print(f"{name}: {result['iops']:,.0f} for {result['runtime']} ms, then {closing:.1f} s to close", file=sys.stderr)
    figures = {name: result["total_ios"] / (result["runtime"] / 1000 + closing)}
    return figures | ({P99: p99_ms(result)} if name == DEEP else {})


def cells(figures: Figures, row: str) -> dict[str, str]:
    """One row of the table, by heading."""
    values = {name: column[row] for name, column in figures.columns.items()}
    shown = {"Load": row, KODIAK: f"{values[KODIAK]:,.1f}"}
    if BEFORE in values:
        shown[BEFORE] = f"{values[BEFORE]:,.1f}"
    shown[f"`{QEMU}`"] = f"{values[QEMU]:,.1f}"
    shown["Ratio"] = f"{figures.ratio(row, QEMU):.2f}"
    if LARGER_VOLUME in values:
        shown[f"{LARGER_VOLUME}, relative to the first"] = f"{values[LARGER_VOLUME] / values[KODIAK]:.2f}"
    return shown


def report(disks: dict[str, Disk], rows: Loads, mebibytes: int) -> Figures:
    """The disks take turns at each load. A row is printed as soon as it is complete."""
    figures = Figures(mebibytes, {column: {} for column in disks})
    printed = 0
    for name, options in rows.items():
        for column, disk in disks.items():
            figures.columns[column] |= measure(disk, name, options)

        for row in list(figures.columns[KODIAK])[printed:]:
            shown = cells(figures, row)
            if not printed:
                print(f"| {' | '.join(shown)} |\n|---|{'---:|' * (len(shown) - 1)}")
            print(f"| {' | '.join(shown.values())} |", flush=True)
            printed += 1
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kodiak", type=Path)
    parser.add_argument("--before", type=Path, help="an earlier binary to compare with, on the first volume only")
    parser.add_argument("--size", type=int, default=1024, help="MiB of the first volume, at least 128")
    parser.add_argument("--seconds", type=int, default=15, help="duration of each load")
    parser.add_argument("--snapshots", type=int, default=100, help="snapshots of the larger volume; 0 skips it")
    parser.add_argument("--output", type=Path, default=RESULTS, help="folder for the JSON (default: bench-results)")
    given = parser.parse_args()
    if given.size < 128:
        parser.error("--size must be at least 128")
    if given.snapshots < 0:
        parser.error("--snapshots must be at least 0")
    if given.before and not given.before.is_file():
        parser.error(f"--before {given.before} is not a file; name a kodiak binary")

    with tempfile.TemporaryDirectory(prefix="kodiak-", dir="/var/tmp") as folder, ExitStack() as running:
        cinder = start_node(Path(folder) / "node", given.kodiak, running)
        disks: dict[str, Disk] = {KODIAK: partial(attached, cinder, create_volume(cinder, given.size))}

        if given.before:
            earlier = start_node(Path(folder) / "before", given.before, running)
            disks[BEFORE] = partial(attached, earlier, create_volume(earlier, given.size))

        file = Path(folder) / "disk.raw"
        file.touch()
        os.truncate(file, given.size << 20)
        disks[QEMU] = partial(raw_file, file)
        fill(disks[QEMU], given.size)

        if given.snapshots:
            large = create_volume(cinder, LARGER * given.size)
            take_snapshots(cinder, large, LARGER * given.size, given.snapshots)
            disks[LARGER_VOLUME] = partial(attached, cinder, large)

        report(disks, loads(given.size, given.seconds), given.size).write(given.output / ONE_NODE_FILE)


if __name__ == "__main__":
    main()
