#!/usr/bin/env python3
"""Compares the small-object rate of a node started on two cores with that of a node started on one.

The client shares the cores on a small machine, which lowers the ratio of the rates. The ratio by CPU time is
2 × the server's CPU time per operation on one core / that on two. It does not show time that the server spends blocked.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "peers"))

import install
import probes
import rounds
from driver import Limits
from hosts import Host
from kodiak import Kodiak
from loads import GIB, KIB, Load, Operation, Scenario
from report import table
from results import Metric, Results, Series, ratio
from stores import Store
from tables import median, with_range

LOADS = (Load(Operation.PUT, 4 * KIB, 64), Load(Operation.GET, 4 * KIB, 64))
TARGET = 1.8
METRICS: dict[str, Metric] = {
    "ops/s": lambda figures: figures.operations_per_second,
    "CPU µs": lambda figures: figures.server_cpu_us,
    "Cores used": lambda figures: figures.operations_per_second * figures.server_cpu_us / 1e6,
}


def pinned(programs: Path, key: str, cores: list[int]) -> Store:
    server = Kodiak(programs, {"n1": Host(enter=("taskset", "--cpu-list", ",".join(map(str, cores))))})
    server.name = f"Kodiak on {key}"
    return Store(key, server)


def row(results: Results, load: Load) -> list[str]:
    def series(key: str, metric: str) -> Series:
        return results.series(key, load, METRICS[metric])

    by_rate = ratio(series("two", "ops/s"), series("one", "ops/s"))
    by_cpu = ratio({name: 2 * cpu for name, cpu in series("one", "CPU µs").items()}, series("two", "CPU µs"))
    cells = [" / ".join(median(results.spread(key, load, metric)) for key in ("one", "two"))
             for metric in METRICS.values()]
    verdict = "met" if by_cpu and by_cpu.median >= TARGET else "**missed**"
    failed = any(results.has_failed(key, load) for key in results.stores)
    return [load.title, *cells, with_range(by_rate), with_range(by_cpu), "**failed**" if failed else verdict]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    add("--rounds", type=int, default=5, help="(default: %(default)s)")
    add("--seconds", type=float, default=5, help="of each load (default: %(default)s)")
    add("--folder", type=Path, default="/var/tmp", help="where the nodes keep their data (default: %(default)s)")
    add("--output", type=Path, default=install.ROOT / "bench-results", help="for cores.json (default: bench-results)")
    given = parser.parse_args()
    programs, cores = given.programs.resolve(), sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        parser.error("this needs two cores, but only one is available")
    if min(given.rounds, given.seconds) <= 0:
        parser.error("--rounds and --seconds must be positive")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    results = Results(probes.describe_machine())
    stores = rounds.install_stores([pinned(programs, "one", cores[:1]), pinned(programs, "two", cores[:2])], results)
    if results.errors:
        return 1
    # The client inherits this, and so avoids the server's cores where there are others.
    os.sched_setaffinity(0, cores[2:] or cores)
    plan = rounds.Plan(programs / "kodiak-bench", given.folder.resolve(), stores, [Scenario(LOADS)], given.rounds,
                       Limits(given.seconds, 2 * GIB))
    rounds.run_rounds(plan, results)
    headings = ["Load", *METRICS, "Ratio by rate", "Ratio by CPU time", f"≥ {TARGET} by CPU time"]
    print(table(headings, [row(results, load) for load in LOADS]))
    print(f"\nPairs are for one core / two cores. Host: {results.machine}.")
    given.output.mkdir(parents=True, exist_ok=True)
    results.write(given.output / "cores.json")
    return 1 if any(sample.error for sample in results.samples) else 0


if __name__ == "__main__":
    sys.exit(main())
