"""The heavy loads of fairness.py. Unlike other loads they count failed requests, because a store may throttle them."""

import json
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass

import quiet
from driver import TIMEOUT_SECONDS, Driver, LoadFailed
from loads import KIB, MIB, PAGE_SIZE, Load, Operation

# Reads come first, so that they do not compete with the background work that writes leave.
FLOODS = {
    "list": Load(Operation.LIST, 4 * KIB, 32),
    "get-64": Load(Operation.GET, 4 * KIB, 64),
    "get-large": Load(Operation.GET, 8 * MIB, 32),
    "put-64": Load(Operation.PUT, 4 * KIB, 64),
    "put-512": Load(Operation.PUT, 4 * KIB, 512),
    "put-large": Load(Operation.PUT, 8 * MIB, 32),
}
# The time that a flood gets to connect and fill the store's queues before the probes start.
RAMP_SECONDS = 0.3


@dataclass(frozen=True)
class Outcome:
    # In MiB/s if the load counts bytes, and otherwise in requests per second.
    rate: float
    server_cpu_us: float
    # Failed requests by HTTP status or cause.
    errors: dict[str, int]
    probes: dict[str, quiet.Latencies]


def arguments(driver: Driver, load: Load) -> list[str]:
    """Writes the objects that the flood reads, if they are missing."""
    if load.operation is Operation.PUT:
        return ["--op", "put", "--prefix", f"put-{time.monotonic_ns()}"]
    if load.operation is Operation.LIST:
        driver.fill(load, PAGE_SIZE + load.concurrency)
        return ["--op", "list", "--page", str(PAGE_SIZE), *driver.first_objects(load, load.concurrency)]
    count = load.concurrency if load.counts_bytes else PAGE_SIZE
    driver.fill(load, count)
    return ["--op", "get", *driver.first_objects(load, count)]


def warm_up(driver: Driver, load: Load) -> None:
    if load.operation is Operation.GET:
        driver.client(load, *arguments(driver, load), "--passes", "2")
    elif load.operation is Operation.PUT and not load.counts_bytes:
        # A new store takes its first few thousand small objects more slowly.
        run(driver, load, seconds=1)
    else:
        run(driver, load, seconds=0)


def run(driver: Driver, load: Load, seconds: float, probes: Sequence[quiet.Probe] = ()) -> Outcome:
    report = driver.folder / "report.json"
    # kodiak-bench's own warm-up would leave out the requests in flight at its end, and understate slow floods.
    timing = ["--warmup", "0", "--duration", f"{RAMP_SECONDS + seconds:.3f}s"]
    command = driver.command(load, report, *arguments(driver, load), *timing)
    report.unlink(missing_ok=True)
    for probe in probes:
        probe.warm_up()

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as flood:
        try:
            assert flood.stdout
            # kodiak-bench prints its heading just before the first request.
            flood.stdout.readline()
            latencies = quiet.measure(probes, time.monotonic() + RAMP_SECONDS, seconds)
            _, message = flood.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            flood.kill()

    if not report.exists():
        raise LoadFailed(message.strip()[-400:] or f"kodiak-bench exited with {flood.returncode}")
    [figures] = json.loads(report.read_text())["runs"]
    errors = {fault["kind"]: fault["count"] for fault in figures["faults"]}
    if flood.returncode:
        raise LoadFailed(f"{figures['operations']} requests of the flood succeeded; errors: {errors}")
    if figures["server_cpu_us_per_operation"] is None:
        raise LoadFailed("a process of the store exited")
    rate = figures["mib_per_second" if load.counts_bytes else "operations_per_second"]
    return Outcome(rate, figures["server_cpu_us_per_operation"], errors, latencies)
