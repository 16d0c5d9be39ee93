"""Measures PUTs, GETs and volume flushes beside a disk or a node that is a hundred times slower than the others.

Run it with `make bench-slow`. Every sync takes 1 ms longer than this machine's, and each read and sync of the slow disk
100 ms. A slow node runs for 2 ms in every 200. One client sends each kind of request in turn to a healthy node.
"""

import argparse
import contextlib
import itertools
import os
import random
import signal
import statistics
import sys
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).parents[2]
# In this order, because tests/operator and bench/peers both have a module `stores`.
sys.path[:0] = [str(ROOT / folder) for folder in ("tests", "tests/operator", "bench/peers")]

import nbd_volume  # noqa: E402
from framework import Node, Sandbox, psql  # type: ignore[import-not-found]  # noqa: E402
from signed import S3Endpoint  # noqa: E402
from stores import fault, faulty  # type: ignore[attr-defined]  # noqa: E402

SYNC_MICROSECONDS = 1000
SLOW_MICROSECONDS = 100_000
RUN_SECONDS, STOP_SECONDS = 0.002, 0.198
#: The store needs some slow calls before it avoids a device.
SETTLE_SECONDS = 5
TARGET = 3.0
CONTENT = random.Random(1).randbytes(300_000)

Times = dict[str, list[float]]


@contextlib.contextmanager
def slow_disk(node: Node) -> Iterator[None]:
    fault(node, slow=f"{node.folder}/d1/", delay=SLOW_MICROSECONDS)
    yield
    fault(node, slow=None)


@contextlib.contextmanager
def slow_node(node: Node) -> Iterator[None]:
    done = threading.Event()

    def stall() -> None:
        while not done.wait(RUN_SECONDS):
            node.process.send_signal(signal.SIGSTOP)
            time.sleep(STOP_SECONDS)
            node.process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=stall)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def start_standalone(sandbox: Sandbox) -> list[Node]:
    node = sandbox.new_node()
    return [node.up("--services", "identity,volume", "--devices", 6, "--erasure=4+2", **faulty(node))]


def start_cluster(sandbox: Sandbox, protection: str) -> list[Node]:
    server = urlsplit(os.environ["KODIAK_TEST_POSTGRES"])
    name = f"kodiak_bench_{uuid.uuid4().hex}"
    psql(server._replace(path="/postgres").geturl(), f"CREATE DATABASE {name}")
    database = server._replace(path=f"/{name}").geturl()

    first = sandbox.new_node("n1").init("--devices", 2, "--part-power", 6, protection, KODIAK_DATABASE=database)
    nodes = [first.up(**faulty(first))]
    for name in "n2", "n3":
        node = sandbox.new_node(name).join(first, "--devices", 2)
        nodes.append(node.up(**faulty(node)))
    first.cli("cluster", "watch")
    return nodes


def measure(requests: dict[str, Callable[[], object]], seconds: float) -> Times:
    times: Times = defaultdict(list)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for name, request in requests.items():
            begun = time.perf_counter()
            request()
            times[name].append(time.perf_counter() - begun)
    return times


@contextlib.contextmanager
def client(node: Node) -> Iterator[dict[str, Callable[[], object]]]:
    s3, keys, draw = S3Endpoint.read(node.folder), itertools.count(), random.Random(2)
    s3.request("PUT", "/slow")
    for number in range(200):
        s3.request("PUT", f"/slow/old{number}", CONTENT)

    with nbd_volume.attached(node.folder) as volume:

        def write_and_flush() -> None:
            volume.write(draw.randrange(1 << 14) * 4096, draw.randbytes(4096))
            volume.flush()

        yield {
            "PUT 300 kB": lambda: s3.request("PUT", f"/slow/{next(keys)}", CONTENT),
            "GET 300 kB": lambda: s3.request("GET", f"/slow/old{draw.randrange(200)}"),
            "Write and flush": write_and_flush,
        }


def report(title: str, healthy: Times, slow: Times) -> None:
    print(title)
    for name in healthy:
        line = f"  {name:16}"
        for label, percent in ("median", 50), ("p99", 99):
            before, after = (statistics.quantiles(it[name], n=100, method="inclusive") for it in (healthy, slow))
            ratio = after[percent - 1] / before[percent - 1]
            line += f"{label} {before[percent - 1] * 1000:6.1f} -> {after[percent - 1] * 1000:6.1f} ms"
            line += f" = {ratio:5.2f} {'met   ' if ratio <= TARGET else 'MISSED'}   "
        print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("--seconds", type=int, default=15, help="duration of each measurement")
    given = parser.parse_args()
    os.environ["KODIAK"] = str(given.kodiak.resolve())

    layouts: dict[str, Callable[[Sandbox], list[Node]]] = {
        "One node, 4+2": start_standalone,
        "Three nodes, three replicas": lambda sandbox: start_cluster(sandbox, "--replicas=3"),
        "Three nodes, 4+2": lambda sandbox: start_cluster(sandbox, "--erasure=4+2"),
    }
    for title, start in layouts.items():
        with Sandbox() as sandbox:
            nodes = start(sandbox)
            for node in nodes:
                fault(node, sync=SYNC_MICROSECONDS)
            with client(nodes[0]) as requests:
                healthy = measure(requests, given.seconds)
                faults = {"a slow disk": slow_disk} | ({"a slow node": slow_node} if len(nodes) > 1 else {})
                for what, slowed in faults.items():
                    with slowed(nodes[-1]):
                        measure(requests, SETTLE_SECONDS)
                        report(f"{title}, with {what}", healthy, measure(requests, given.seconds))
                    measure(requests, SETTLE_SECONDS)


if __name__ == "__main__":
    main()
