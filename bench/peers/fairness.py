#!/usr/bin/env python3
"""Measures a quiet client's latency beside a flood in another bucket, sent with the same access key.

layouts:
  disk       one node with one device
  disks      one node with 4+2 on six devices
  nodes      three nodes in network namespaces (needs root): Kodiak with three replicas, MinIO with EC:1
  nodes-ec   the same with two devices each, and 4+2 in both stores

floods:
  put-large, get-large   32 clients, 8 MiB
  put-512                512 clients, 4 KiB
  put-64, get-64         64 clients, 4 KiB
  list                   32 clients, pages of 1,000 keys

probes:
  put, get   4 KiB
  flush      a 4 KiB write and a flush to Kodiak's `object` volume over NBD. It is left out on one disk, where it
             does not reach the store. Three nodes need scripts/postgres for it.

Prints Markdown tables, and writes fairness.json. Exits with 1 if anything failed, except that a flood may be throttled.

examples:
  scripts/postgres bench/peers/fairness.py target/release --before old/kodiak
  bench/peers/fairness.py target/release --before old/kodiak --stores kodiak --floods put-64,get-64 --probes none
"""

import argparse
import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import floods
import install
import isolation
import layouts
import nbd_volume
import quiet
import rounds
import stores
from cli import choose
from driver import Driver, Limits, LoadFailed
from fairness_report import Case, Idle, Report, Turn, describe
from loads import GIB, Part
from probes import describe_machine
from results import Results
from signed import S3Endpoint

IDLE_SECONDS = 1


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, help="folder with kodiak and kodiak-bench")
    add("--before", type=Path, metavar="PATH", help="another kodiak binary, added as the store `before`")
    add("--stores", default="kodiak,minio", help="(default: %(default)s)")
    add("--layouts", default="disk,disks,nodes", help="(default: %(default)s)")
    add("--floods", default="list,get-large,put-512,put-large", help="(default: %(default)s)")
    add("--probes", default="put,get,flush", help="`none` only compares the floods' rates (default: %(default)s)")
    add("--together", action="store_true", help="run all probes beside the same flood, which halves the time")
    add("--pause-ms", type=float, default=5, help="a probe's pause after each request (default: %(default)s)")
    add("--seconds", type=float, default=2, help="length of each turn (default: %(default)s)")
    add("--rounds", type=int, default=3, help="(default: %(default)s)")
    add("--folder", type=Path, default="/var/tmp", help="where the stores keep their data (default: %(default)s)")
    add("--output", type=Path, default=install.ROOT / "bench-results", metavar="FOLDER",
        help="where fairness.json goes (default: bench-results)")
    return parser


def create_plan(given: argparse.Namespace) -> rounds.Plan:
    """Also splits the lists in `given`. Raises ValueError for invalid arguments."""
    given.layouts = choose("layout", given.layouts, list(layouts.TITLES))
    given.floods = sorted(choose("flood", given.floods, list(floods.FLOODS)), key=list(floods.FLOODS).index)
    given.probes = [] if given.probes == "none" else choose("probe", given.probes, list(quiet.TITLES))
    programs = given.programs.resolve()
    if not (programs / "kodiak-bench").is_file():
        raise ValueError("the first argument must be the folder with kodiak and kodiak-bench; `make build` creates it")
    if min(given.rounds, given.seconds) <= 0 or given.pause_ms < 0:
        raise ValueError("--rounds and --seconds must be positive, and --pause-ms must not be negative")
    if not given.folder.is_dir():
        raise ValueError(f"--folder {given.folder} is not a folder")

    keys = choose("store", given.stores, ["kodiak", "before", "minio"] if given.before else ["kodiak", "minio"])
    if given.before and "before" not in keys:
        keys.insert(1, "before")
    has_cluster = any(layout in layouts.CLUSTERS for layout in given.layouts)
    if has_cluster and "flush" in given.probes and keys != ["minio"] and layouts.POSTGRES not in os.environ:
        raise ValueError("volumes on three nodes need PostgreSQL: run under scripts/postgres, or use --probes put,get")

    catalog = stores.catalog(programs, given.before and given.before.resolve())
    return rounds.Plan(programs / "kodiak-bench", given.folder.resolve(), [catalog[key] for key in keys], scenarios=[],
                       rounds=given.rounds, limits=Limits(given.seconds, GIB),
                       parts=[Part.REPLICATED] if has_cluster else [])


@dataclass(frozen=True)
class RunningStore:
    driver: Driver
    # Each group runs beside a flood of its own.
    probe_groups: list[list[quiet.Probe]]
    warm_floods: set[str]


@dataclass(frozen=True)
class LayoutRun:
    """All stores of a layout are up at once, so that their turns follow each other closely."""

    layout: str
    plan: rounds.Plan
    given: argparse.Namespace
    report: Report

    def run(self) -> None:
        running: dict[str, RunningStore] = {}
        with contextlib.ExitStack() as stack:
            for round_name, order in rounds.turns(self.plan):
                for store in order:
                    if store.key not in running:
                        with self.reporting_failure(f"starting {store.key}"):
                            running[store.key] = self.start(store, stack)
                keys = [store.key for store in order if store.key in running]

                for key in keys:
                    with self.reporting_failure(f"idle, {key}"):
                        self.measure_idle(key, running[key])
                for flood in self.given.floods:
                    for key in keys:
                        with self.reporting_failure(f"{flood}, {key}"):
                            self.measure(Case(self.layout, flood, key), running[key], round_name)

                # Large PUTs leave gigabytes behind, so the next round starts with empty stores.
                if "put-large" in self.given.floods:
                    running.clear()
                    stack.close()

    @contextlib.contextmanager
    def reporting_failure(self, step: str) -> Iterator[None]:
        try:
            yield
        except (*rounds.SETUP_ERRORS, LoadFailed) as error:
            self.report.failures.append(f"{layouts.TITLES[self.layout]}, {step}: {error}")
            rounds.note(f"Failed: {self.report.failures[-1]}")

    def start(self, store: stores.Store, stack: contextlib.ExitStack) -> RunningStore:
        volumes = "flush" in self.given.probes and layouts.has_journal(store.server, self.layout)
        start = layouts.starter(store.server, self.layout, self.plan.hosts, volumes)
        driver = stack.enter_context(rounds.started(self.plan, start))
        driver.write_first_object()

        s3 = S3Endpoint.read(driver.folder)
        s3.request("PUT", f"/{quiet.BUCKET}")
        pause = self.given.pause_ms / 1000
        probes: list[quiet.Probe] = [quiet.ObjectProbe(one, pause, s3) for one in self.given.probes if one != "flush"]
        if volumes and not layouts.has_object_backend(driver.folder, self.layout):
            rounds.note(f"Skipped the flush probe of {store.key}: a single node of this build has no volume journal")
        elif volumes:
            probes.append(quiet.FlushProbe(pause, stack.enter_context(nbd_volume.attached(driver.folder))))
        groups = [probes] if probes and self.given.together else [[probe] for probe in probes]
        return RunningStore(driver, groups, warm_floods=set())

    def measure_idle(self, key: str, store: RunningStore) -> None:
        seconds = min(self.given.seconds, IDLE_SECONDS)
        for group in store.probe_groups:
            os.sync()
            for probe in group:
                probe.warm_up()
            for name, latencies in quiet.measure(group, time.monotonic(), seconds).items():
                self.report.idle.append(Idle(self.layout, key, name, latencies))
                rounds.note(f"{layouts.TITLES[self.layout]}, idle, {key}: {describe(name, latencies)}")

    def measure(self, case: Case, store: RunningStore, round_name: str) -> None:
        load = floods.FLOODS[case.flood]
        if case.flood not in store.warm_floods:
            floods.warm_up(store.driver, load)
            store.warm_floods.add(case.flood)

        # The flood runs alone first in one round and last in the next, so that a drift favours neither rate.
        groups = [[], *store.probe_groups]
        if len(self.report.outcomes(case, None)) % 2:
            groups.reverse()
        for group in groups:
            os.sync()
            turn = Turn(case, round_name, floods.run(store.driver, load, self.given.seconds, group))
            self.report.turns.append(turn)
            rounds.note(str(turn))


def main() -> int:
    parser = create_parser()
    given = parser.parse_args()
    try:
        plan = create_plan(given)
    except ValueError as error:
        parser.error(str(error))
    given.output.mkdir(parents=True, exist_ok=True)
    # Unwinds like Ctrl-C, so that the stores are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    installed = Results()
    plan = isolation.enter(replace(plan, stores=rounds.install_stores(plan.stores, installed)))
    report = Report(describe_machine(), {key: store.version for key, store in installed.stores.items()})
    report.failures += [f"{key} {error}" for key, error in installed.errors.items()]
    try:
        for layout in given.layouts:
            if plan.hosts or layout not in layouts.CLUSTERS:
                LayoutRun(layout, plan, given, report).run()
    except KeyboardInterrupt:
        return 130
    finally:
        print(report.markdown())
        (given.output / "fairness.json").write_text(json.dumps(asdict(report)) + "\n")
    return 1 if report.has_failed() else 0


if __name__ == "__main__":
    sys.exit(main())
