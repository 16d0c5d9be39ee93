"""Compares a volume on three nodes with three replicas to Ceph RBD on three OSDs, with fio.

    scripts/postgres "$(scripts/clients)/bin/python" bench/volume/replicated.py KODIAK

Needs fio and 20 GB in /var/tmp. Both systems sync, and neither client caches. Kodiak's write rates include the detach,
which folds the whole journal, so deferred work counts. Replaced chunks are deleted only after the run.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "tests/operator"))

from nodes import Api, Node, psql, wait_until_available  # type: ignore[import-not-found]  # noqa: E402

Loads = dict[str, str]


def loads(mebibytes: int, seconds: int, depth: int) -> Loads:
    """fio's options for each row. The first load fills the disk."""
    small = "--bs=4k --time_based --norandommap --randseed=7"
    rows = {
        "Sequential writes, MiB/s": "--rw=write --bs=1m --iodepth=8 --end_fsync=1",
        "Sequential reads, MiB/s": "--rw=read --bs=1m --iodepth=8",
        "Random 4 KiB reads/s, depth 1": f"--rw=randread {small} --runtime=4",
        "Random 4 KiB reads/s, depth 16": f"--rw=randread {small} --runtime=4 --iodepth=16",
        f"Flushed random 4 KiB writes/s, {depth} per flush": (
            f"--rw=randwrite {small} --runtime={seconds} --iodepth={depth} --fsync={depth}"
        ),
    }
    return {name: f"{options} --size={mebibytes}m" for name, options in rows.items()}


def fio(options: str, *target: str) -> Any:
    with tempfile.NamedTemporaryFile() as report:
        common = ["--name=load", "--refill_buffers", "--output-format=json", f"--output={report.name}"]
        subprocess.run(["fio", *common, *target, *options.split()], check=True, stdout=subprocess.DEVNULL)
        text = Path(report.name).read_text()
    [job] = json.loads(text[text.index("{") :])["jobs"]
    return job["write" if "write" in options else "read"]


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
        first.init("--devices", 1, "--replicas", 3, "--part-power", 5, KODIAK_DATABASE=database).up()
        for node in others:
            node.join(first, "--devices", 1).up()
        first.cli("cluster", "watch", "--timeout", "100")
        yield first.cinder(first.admin_token())


def measure_kodiak(binary: Path, rows: Loads, mebibytes: int) -> Iterator[float]:
    with cluster(binary) as cinder:
        volume = cinder.create("/volumes", volume={"size": -(-mebibytes // 1024)})["id"]
        wait_until_available(cinder, "volume", volume)
        for options in rows.values():
            attachment = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "n1"}})
            uri = "--uri=nbd+unix:///{export}?socket={socket}".format_map(attachment["connection_info"])
            result = fio(options, "--ioengine=nbd", uri)
            ended = time.monotonic()
            cinder("DELETE", f"/attachments/{attachment['id']}")
            folding = time.monotonic() - ended if "write" in options else 0
            yield result["total_ios"] / (result["runtime"] / 1000 + folding)


def measure_rbd(rows: Loads, mebibytes: int) -> Iterator[float]:
    """Runs under tests/volume/ceph."""
    os.environ["CEPH_CONF"] = os.environ["KODIAK_CEPH"]
    for command in f"create --size {mebibytes} kodiak/disk", "config image set kodiak/disk rbd_cache false":
        subprocess.run(["rbd", *command.split()], check=True)
    for options in rows.values():
        yield fio(options, "--ioengine=rbd", "--pool=kodiak", "--rbdname=disk")["iops"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kodiak", type=Path)
    parser.add_argument("--before", type=Path, help="an earlier binary to compare with")
    parser.add_argument("--size", type=int, default=1024, help="MiB; folding costs more per write on a larger disk")
    parser.add_argument("--seconds", type=int, default=30, help="duration of the flushed writes")
    parser.add_argument("--depth", type=int, default=1, help="writes per flush")
    parser.add_argument("--no-ceph", action="store_true")
    parser.add_argument("--inside-ceph", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    rows = loads(given.size, given.seconds, given.depth)
    if given.inside_ceph:
        print(json.dumps(list(measure_rbd(rows, given.size))))
        return
    binaries = {"Kodiak": given.kodiak, "Before": given.before}
    columns = {name: list(measure_kodiak(path, rows, given.size)) for name, path in binaries.items() if path}
    if not given.no_ceph:
        command = [str(ROOT / "tests/volume/ceph"), sys.executable, *sys.argv, "--inside-ceph"]
        settings = {"CEPH_OSDS": "3", "CEPH_CACHE": str(1 << 30)}
        columns["Ceph RBD"] = json.loads(subprocess.check_output(command, env=os.environ | settings))
    print(f"| {given.size} MiB | {' | '.join(columns)} |\n|---|{'---:|' * len(columns)}")
    for name, *rates in zip(rows, *columns.values(), strict=True):
        print(f"| {name} | {' | '.join(f'{rate:,.0f}' for rate in rates)} |")


if __name__ == "__main__":
    main()
