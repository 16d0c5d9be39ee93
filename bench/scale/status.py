#!/usr/bin/env python3
"""Compares the cost of `kodiak status` on two three-node clusters, one of which has ten times the objects.

Both run on loopback and are measured in turns, first idle and then while a client overwrites small objects.
"""

import argparse
import contextlib
import json
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from idle import start, usage

PART_POWER = 10
ROUNDS = 3
#: The length of one cluster's turn in a round.
SECONDS = 4


@dataclass(frozen=True)
class Sample:
    seconds: float
    #: Of the command and all nodes. Under writes it includes their cost.
    cpu_seconds: float
    has_full_tolerance: bool


def cpu_seconds(nodes: list[Path]) -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    per_node, _ = usage(nodes)
    return commands.ru_utime + commands.ru_stime + per_node * len(nodes)


def ask(programs: Path, nodes: list[Path]) -> Sample:
    cpu_before = cpu_seconds(nodes)
    begun = time.perf_counter()
    done = subprocess.run([programs / "kodiak", "status", "--json", "--data", nodes[0]], stdout=subprocess.PIPE)
    seconds = time.perf_counter() - begun

    may_fail = json.loads(done.stdout)["may_fail"]
    return Sample(seconds, cpu_seconds(nodes) - cpu_before, may_fail["without_data_loss"]["nodes"] == 2)


@contextlib.contextmanager
def writes(programs: Path, nodes: list[Path]) -> Iterator[None]:
    """Overwrites keep the number of objects constant."""
    command = [str(programs / "kodiak-bench"), "load", "--endpoints", str(nodes[0] / "endpoints.json")]
    options = ["--op=put", "--overwrite", "--objects=500", "--concurrency=4", "--duration=600s", "--keep"]
    with subprocess.Popen(command + options, stdout=subprocess.DEVNULL) as client:
        try:
            time.sleep(1)
            yield
            assert client.poll() is None, "the load ended early"
        finally:
            client.kill()


def measure(programs: Path, clusters: list[list[Path]], *, under_writes: bool) -> list[list[Sample]]:
    samples: list[list[Sample]] = [[] for _ in clusters]
    for _ in range(ROUNDS):
        for nodes, own in zip(clusters, samples, strict=True):
            with writes(programs, nodes) if under_writes else contextlib.nullcontext():
                deadline = time.monotonic() + SECONDS
                while time.monotonic() < deadline:
                    own.append(ask(programs, nodes))
    return samples


def report(name: str, seconds: list[float]) -> None:
    small, large = seconds
    print(f"{name:28}{small * 1000:11.0f} ms{large * 1000:11.0f} ms{large / small:8.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--objects", type=int, default=4000, help="of the smaller cluster")
    given = parser.parse_args()

    counts = (given.objects, 10 * given.objects)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-status-", dir="/var/tmp")))
        clusters = [start(given.programs, folder / str(count), count, PART_POWER, stack) for count in counts]
        idle = measure(given.programs, clusters, under_writes=False)
        busy = measure(given.programs, clusters, under_writes=True)

    print(f"{'objects':28}{counts[0]:14,}{counts[1]:14,}{'ratio':>8}")
    report("idle, median time", [statistics.median(it.seconds for it in own) for own in idle])
    report("idle, mean CPU time", [statistics.mean(it.cpu_seconds for it in own) for own in idle])
    report("under writes, median time", [statistics.median(it.seconds for it in own) for own in busy])

    verdicts = [it.has_full_tolerance for own in idle + busy for it in own]
    print(f"{sum(verdicts)} of {len(verdicts)} verdicts reported the full tolerance")


if __name__ == "__main__":
    main()
