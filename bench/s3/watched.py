#!/usr/bin/env python3
"""Measures what `kodiak trace`, `kodiak top` and the metrics of each bucket cost a node that serves 4 KiB objects.

Each variant has its own node, and they take turns. The report shows ratios to a node that nobody watches. The readers
run on the same machine, so the rate includes their cost, while the CPU time is the node's alone.
"""

import argparse
import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from features import LIMITS, Variant, report, run_round, running

LOADS = ["GET 4 KiB", "PUT 4 KiB"]
# Long enough for a reader to poll several times.
TURN = ["--warmup", "0.2s", "--duration", "1s"]
READERS = {"trace": ["trace"], "top": ["top", "--interval", "1s"]}
METRICS = "KODIAK__METRICS__BUCKETS"


@contextlib.contextmanager
def watched(variant: Variant, folder: Path) -> Iterator[Path]:
    """Like `running`, with the variant's setting or reader."""
    with contextlib.ExitStack() as stack:
        if variant.name == "metrics":
            os.environ[METRICS] = "100"
        endpoints = stack.enter_context(running(variant, folder))
        os.environ.pop(METRICS, None)

        reader = None
        if variant.name in READERS:
            output = stack.enter_context((folder / f"{variant.name}.txt").open("w"))
            command = [str(variant.kodiak), *READERS[variant.name], "--data", str(endpoints.parent)]
            reader = stack.enter_context(subprocess.Popen(command, stdout=output))
            stack.callback(reader.terminate)

        yield endpoints
        if reader and reader.poll() is not None:
            raise SystemExit(f"kodiak {variant.name} ended early")


def report_losses(trace: Path) -> None:
    """A dropped request costs almost nothing, so the cost of a trace means little without this."""
    printed = 0
    dropped = 0
    with trace.open() as lines:
        for line in lines:
            if notice := re.match(r"Node \S+ dropped (\d+)", line):
                dropped += int(notice[1])
            else:
                printed += 1
    print(f"The trace printed {printed} requests and dropped {dropped}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--before", type=Path, help="a kodiak binary that records no requests")
    parser.add_argument("--rounds", type=int, default=15)
    given = parser.parse_args()

    programs = given.programs.resolve()
    variants = [Variant(name, programs / "kodiak") for name in ("unwatched", "metrics", *READERS)]
    if given.before:
        variants.append(Variant("before", given.before.resolve()))
    LIMITS.update(dict.fromkeys(LOADS, TURN))

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-watched-", dir="/var/tmp")))
        nodes = [(variant, stack.enter_context(watched(variant, folder))) for variant in variants]
        rounds = []
        for number in range(given.rounds + 1):
            first = number % len(nodes)
            rounds.append(run_round(programs / "kodiak-bench", dict(nodes[first:] + nodes[:first]), LOADS))
        report_losses(folder / "trace.txt")

    # The first round only creates the objects and fills the caches.
    for variant in variants:
        report(variant.name, [one[variant.name] for one in rounds[1:]], [one["unwatched"] for one in rounds[1:]])


if __name__ == "__main__":
    main()
