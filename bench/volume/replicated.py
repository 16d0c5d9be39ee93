"""Compares a volume on three nodes with three replicas to Ceph RBD on three OSDs, with fio.

    scripts/postgres "$(scripts/clients)/bin/python" bench/volume/replicated.py KODIAK

Needs fio, and 10 GB plus three times the disk in /var/tmp. Both systems sync, and neither client caches.

Kodiak's deferred work counts. Its write rates include the detach, which folds the whole journal, and replaced chunks
are deleted during the run. An aged disk has deltas of every size, as after hours of random writes.

Prints a Markdown table, and writes volume-replicated.json for draw.py. The ratio is Kodiak's figure divided by Ceph's.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from figures import CEPH, KODIAK, P99, REPLICATED_FILE, RESULTS, Figures

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "tests/operator"))

from nodes import Api, Node, psql, wait_until_available  # type: ignore[import-not-found]  # noqa: E402

Loads = dict[str, str]
#: The disk is aged before this row.
AGED = "Aged: sequential reads, MiB/s"
#: Random writes of 4 KiB between two rewrites of a chunk of 256 KiB.
CYCLE = 13
SMALL = "--bs=4k --time_based --norandommap --randseed=7"
#: This row is followed by one with its p99.
SUSTAINED = "Aged: random 4 KiB writes/s, depth 16"


def commits(mebibytes: int, seconds: int) -> str:
    """fio's options for PostgreSQL's pattern: each commit writes and flushes the next page of the log, while a
    checkpoint writes 200 random pages a second. Only the commits are counted."""
    common = f"--bs=8k --time_based --runtime={seconds}"
    log = f"--rw=write {common} --size=64m --fsync=1"
    checkpoint = f"--rw=randwrite {common} --offset=64m --size={mebibytes - 64}m --rate_iops=200 --randseed=7"
    return f"{log} --name=checkpoint {checkpoint}"


def loads(mebibytes: int, seconds: int, depth: int, sustained: int) -> Loads:
    """fio's options for each row. The first load fills the disk."""
    rows = {
        "Sequential writes, MiB/s": "--rw=write --bs=1m --iodepth=8 --end_fsync=1",
        "Sequential reads, MiB/s": "--rw=read --bs=1m --iodepth=8",
        "Random 4 KiB reads/s, depth 1": f"--rw=randread {SMALL} --runtime=4",
        "Random 4 KiB reads/s, depth 16": f"--rw=randread {SMALL} --runtime=4 --iodepth=16",
        AGED: "--rw=read --bs=1m --iodepth=8",
        "Aged: random 4 KiB reads/s, depth 16": f"--rw=randread {SMALL} --runtime=4 --iodepth=16",
        f"Aged: flushed random 4 KiB writes/s, {depth} per flush": (
            f"--rw=randwrite {SMALL} --runtime={seconds} --iodepth={depth} --fsync={depth}"
        ),
        SUSTAINED: f"--rw=randwrite {SMALL} --runtime={sustained} --iodepth=16 --end_fsync=1",
    }
    sized = {name: f"{options} --size={mebibytes}m" for name, options in rows.items()}
    return sized | {"Aged: PostgreSQL commits/s": commits(mebibytes, seconds)}


def p99_ms(result: Any) -> float:
    return float(result["clat_ns"]["percentile"]["99.000000"]) / 1e6


def fio(options: str, *target: str) -> Any:
    with tempfile.NamedTemporaryFile() as report:
        common = ["--refill_buffers", "--output-format=json", f"--output={report.name}", *target, "--name=load"]
        subprocess.run(["fio", *common, *options.split()], check=True, stdout=subprocess.DEVNULL)
        text = Path(report.name).read_text()
    job = json.loads(text[text.index("{") :])["jobs"][0]
    return job["write" if "write" in options else "read"]


def age(mebibytes: int, *target: str) -> None:
    """Leaves an equal share of the chunks at each step of the cycle."""
    chunks = mebibytes * 4 // CYCLE
    for step in range(1, CYCLE):
        where = f"--offset={step * chunks * 256}k --size={chunks * 256}k --io_size={chunks * step * 4}k"
        fio(f"--rw=write:{256 - step * 4}k --bs={step * 4}k --iodepth=8 {where}", *target)


@contextmanager
def attached(cinder: Api, volume: str) -> Iterator[tuple[str, str]]:
    attachment = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "n1"}})
    yield "--ioengine=nbd", "--uri=nbd+unix:///{export}?socket={socket}".format_map(attachment["connection_info"])
    cinder("DELETE", f"/attachments/{attachment['id']}")


def start(node: Node) -> None:
    config = node.config.read_text()
    before, table, after = config.partition("[chunks]\n")
    node.config.write_text(before + table + re.sub(r"(?m)^(# ?)?free_after = .*", "free_after = 0", after, count=1))
    if tomllib.loads(node.config.read_text())["chunks"].get("free_after") != 0:
        sys.exit(f"Cannot set chunks.free_after in {node.config}.")
    node.up()


@contextmanager
def cluster(binary: Path) -> Iterator[Api]:
    os.environ["KODIAK"] = str(binary.resolve())
    server, name = urlsplit(os.environ["KODIAK_TEST_POSTGRES"]), f"bench_{uuid.uuid4().hex}"
    psql(server._replace(path="/postgres").geturl(), f"CREATE DATABASE {name}")
    database = server._replace(path=f"/{name}").geturl()
    if psql(database, "SHOW fsync") != "on":
        sys.exit('PostgreSQL does not sync. Set POSTGRES_OPTIONS="-c fsync=on".')
    with tempfile.TemporaryDirectory(prefix="kodiak-", dir="/var/tmp") as folder, ExitStack() as running:
        first, *others = nodes = [Node(Path(folder) / f"n{number}") for number in (1, 2, 3)]
        for node in nodes:
            running.callback(node.kill)
        start(first.init("--devices", 1, "--replicas", 3, "--part-power", 5, KODIAK_DATABASE=database))
        for node in others:
            start(node.join(first, "--devices", 1))
        first.cli("cluster", "watch", "--timeout", "100")
        yield first.cinder(first.admin_token())


def measure_kodiak(binary: Path, rows: Loads, mebibytes: int) -> Iterator[float]:
    with cluster(binary) as cinder:
        volume = cinder.create("/volumes", volume={"size": -(-mebibytes // 1024)})["id"]
        wait_until_available(cinder, "volume", volume)
        for name, options in rows.items():
            if name == AGED:
                with attached(cinder, volume) as target:
                    age(mebibytes, *target)
            with attached(cinder, volume) as target:
                result = fio(options, *target)
                ended = time.monotonic()
            folding = time.monotonic() - ended if "write" in options else 0
            yield result["total_ios"] / (result["runtime"] / 1000 + folding)
            if name == SUSTAINED:
                yield p99_ms(result)


def measure_rbd(rows: Loads, mebibytes: int) -> Iterator[float]:
    """Runs under tests/volume/ceph."""
    os.environ["CEPH_CONF"] = os.environ["KODIAK_CEPH"]
    for command in f"create --size {mebibytes} kodiak/disk", "config image set kodiak/disk rbd_cache false":
        subprocess.run(["rbd", *command.split()], check=True)
    target = "--ioengine=rbd", "--pool=kodiak", "--rbdname=disk"
    for name, options in rows.items():
        if name == AGED:
            age(mebibytes, *target)
        result = fio(options, *target)
        yield result["iops"]
        if name == SUSTAINED:
            yield p99_ms(result)


def report(figures: Figures) -> None:
    has_ratio = CEPH in figures.columns
    headings = [*figures.columns, *(["Ratio"] if has_ratio else [])]
    print(f"| {figures.mebibytes} MiB | {' | '.join(headings)} |\n|---|{'---:|' * len(headings)}")
    for row in figures.columns[KODIAK]:
        cells = [f"{column[row]:,.0f}" for column in figures.columns.values()]
        if has_ratio:
            cells.append(f"{figures.ratio(row, CEPH):.2f}")
        print(f"| {row} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kodiak", type=Path)
    parser.add_argument("--before", type=Path, help="an earlier binary to compare with")
    parser.add_argument("--size", type=int, default=1024, help="MiB; folding costs more per write on a larger disk")
    parser.add_argument("--seconds", type=int, default=120, help="duration of the flushed writes")
    parser.add_argument("--sustained", type=int, default=600, help="seconds of random writes, 16 at a time")
    parser.add_argument("--depth", type=int, default=1, help="writes per flush")
    parser.add_argument("--no-ceph", action="store_true")
    parser.add_argument("--output", type=Path, default=RESULTS, help="folder for the JSON (default: bench-results)")
    parser.add_argument("--inside-ceph", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    rows = loads(given.size, given.seconds, given.depth, given.sustained)
    if given.inside_ceph:
        print(json.dumps(list(measure_rbd(rows, given.size))))
        return
    binaries = {KODIAK: given.kodiak, "Before": given.before}
    columns = {name: list(measure_kodiak(path, rows, given.size)) for name, path in binaries.items() if path}
    if not given.no_ceph:
        command = [str(ROOT / "tests/volume/ceph"), sys.executable, *sys.argv, "--inside-ceph"]
        settings = {"CEPH_OSDS": "3", "CEPH_CACHE": str(1 << 30)}
        columns[CEPH] = json.loads(subprocess.check_output(command, env=os.environ | settings))
    names = list(rows)
    names.insert(names.index(SUSTAINED) + 1, P99)
    figures = Figures(given.size, {name: dict(zip(names, rates, strict=True)) for name, rates in columns.items()})
    report(figures)
    figures.write(given.output / REPLICATED_FILE)


if __name__ == "__main__":
    main()
