"""Runs the scenarios in rounds. The stores take turns at each scenario, so that they see similar conditions."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import encrypted
import probes
from daemons import Daemons, DidNotStart
from driver import Driver, Limits, LoadFailed
from hosts import Host
from install import CannotInstall, packages
from loads import MIB, THREE_NODES, Load, Operation, Part, Scenario
from results import Results, Sample, StoreInfo
from stores import Start, Store

SETUP_ERRORS = (CannotInstall, DidNotStart, OSError, subprocess.TimeoutExpired)


@dataclass(frozen=True)
class Plan:
    bench: Path
    # The parent of each store's temporary folder.
    folder: Path
    stores: list[Store]
    scenarios: list[Scenario]
    rounds: int
    limits: Limits
    parts: list[Part] = field(default_factory=list)
    hosts: dict[str, Host] = field(default_factory=dict)


def note(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def install_stores(stores: list[Store], results: Results) -> list[Store]:
    """Returns the stores that could be installed."""
    installed = []
    for store in stores:
        try:
            version = store.server.install()
        except SETUP_ERRORS as error:
            results.errors[store.key] = f"cannot be installed: {error}"
            note(f"{store.server.name} {results.errors[store.key]}")
        else:
            results.stores[store.key] = StoreInfo(store.server.name, version, store.server.synced, store.cluster)
            installed.append(store)
    return installed


@contextlib.contextmanager
def temporary_folder(plan: Plan) -> Iterator[Path]:
    try:
        with tempfile.TemporaryDirectory(prefix="kodiak-peers-", dir=plan.folder, ignore_cleanup_errors=True) as name:
            yield Path(name)
    finally:
        # Keeps the deletion's I/O out of the next measurement.
        os.sync()


@contextlib.contextmanager
def started(plan: Plan, start: Start, api: str = "s3") -> Iterator[Driver]:
    """Starts an empty store. Afterwards, stops it and deletes its data."""
    with temporary_folder(plan) as folder:
        daemons = Daemons(folder)
        try:
            endpoints = start(daemons, folder)
            path = folder / "endpoints.json"
            path.touch(mode=0o600)
            path.write_text(json.dumps(endpoints | {"pid": None, "pids": daemons.pids()}))
            yield Driver(plan.bench, folder, api, daemons.pids(), plan.limits)
        finally:
            daemons.stop()


def running(plan: Plan, store: Store, https: bool,
            part: Part = Part.BASIC) -> contextlib.AbstractContextManager[Driver]:
    """Like `started`, in the form that the part needs."""

    def start(daemons: Daemons, folder: Path) -> dict[str, Any]:
        if part is Part.REPLICATED and store.start_replicated:
            return store.start_replicated(daemons, folder, plan.hosts)
        if part is Part.ERASURE and store.start_erasure:
            return store.start_erasure(daemons, folder, plan.hosts)
        if part is Part.ENCRYPTED and store.start_encrypted:
            return store.start_encrypted(daemons, folder)
        if https and store.start_https:
            return store.start_https(daemons, folder)
        return store.server.start(daemons, folder)

    # A cluster keeps the objects of all sizes at once, with their redundancy.
    redundant = store.cluster or part in THREE_NODES
    limits = replace(plan.limits, put_bytes=plan.limits.put_bytes // 2) if redundant else plan.limits
    return started(replace(plan, limits=limits), start, store.server.api)


def measure(driver: Driver, load: Load, store: Store, round_name: str) -> Sample:
    sample = Sample(store.key, load.name, load.size, round_name)
    try:
        figures = driver.measure(load)
    except (LoadFailed, OSError) as error:
        note(f"{store.server.name}: {load.title} failed: {error}")
        return replace(sample, error=str(error))
    note(f"{store.server.name}: {load.title}: {figures.operations_per_second:,.1f}/s, "
         f"{figures.mib_per_second:,.0f} MiB/s, CPU {figures.server_cpu_us:,.0f} µs, "
         f"client {figures.client_cpu_us:,.0f} µs, disk read {figures.disk_read_bytes // MIB:,} MiB")
    return replace(sample, figures=figures)


def run_scenario(plan: Plan, scenario: Scenario, store: Store, round_name: str) -> list[Sample]:
    loads = [load for load in scenario.loads if store.supports(load)]
    if store.cluster != scenario.cluster or not loads:
        return []
    try:
        with running(plan, store, scenario.https, scenario.part) as driver:
            driver.write_first_object()
            if scenario.part is Part.ENCRYPTED:
                encrypted.configure(driver)
            return [measure(driver, load, store, round_name) for load in loads]
    except (*SETUP_ERRORS, LoadFailed) as error:
        note(f"{store.server.name} did not start: {error}")
        return [Sample(store.key, load.name, load.size, round_name, error=f"did not start: {error}") for load in loads]


def needs_disk_limit(plan: Plan) -> bool:
    loads = [load for scenario in plan.scenarios for load in scenario.loads]
    return any(load.is_sweep and load.operation is not Operation.GET and load.size >= MIB for load in loads)


def run_fio(plan: Plan, results: Results, round_name: str) -> None:
    try:
        packages("fio")
        with temporary_folder(plan) as folder:
            results.disk.append(probes.measure_disk(folder, round_name))
    except SETUP_ERRORS as error:
        results.errors["fio"] = str(error)


def turns(plan: Plan) -> Iterator[tuple[str, list[Store]]]:
    """Yields each round's name and its order of the stores."""
    started = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    for number in range(plan.rounds):
        note(f"Round {number + 1} of {plan.rounds}")
        yield f"{started}/{number + 1}", plan.stores[::-1] if number % 2 else plan.stores


def run_rounds(plan: Plan, results: Results) -> None:
    """Adds to `results` as it goes, so that an interrupted run keeps what it has measured."""
    for round_name, stores in turns(plan):
        if needs_disk_limit(plan):
            run_fio(plan, results, round_name)
        for scenario in plan.scenarios:
            for store in stores:
                results.samples += run_scenario(plan, scenario, store, round_name)
