"""Measures the outage of a three-machine cloud after one machine loses power, and false failovers under CPU load.

Run it with `make bench-failover`. The machines are those of tests/failover, so it needs root. In each round, the
machine that loses power has both the database's primary and the cloud's address.
"""

import argparse
import contextlib
import itertools
import os
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# First on the path, because this file has the name of that package.
sys.path.insert(0, str(Path(__file__).parents[2] / "tests"))

from cpu_load import busy_cores  # noqa: E402
from failover import faults  # type: ignore[attr-defined]  # noqa: E402
from failover.apis import Apis  # type: ignore[import-not-found]  # noqa: E402
from failover.cloud import TIMEOUT, ManagedCloud, Role  # type: ignore[import-not-found]  # noqa: E402
from failover.machine import Lan, Machine  # type: ignore[import-not-found]  # noqa: E402
from framework import wait_until  # type: ignore[import-not-found]  # noqa: E402

S3 = "S3 accepts a write on the same address"
API = "The APIs accept a change there"
TARGET_SECONDS = {S3: 5, API: 30}
#: Seconds between the starts of two probes, which is the resolution of the results.
PROBE_SECONDS = 0.25
#: Seconds that a probe waits for a connection and for a response.
PROBE_TIMEOUT = (1, 10)
MAX_ALIGNMENT_FAULTS = 20


def put_object(cloud: ManagedCloud, apis: Apis) -> bool:
    return bool(apis.s3(cloud.address, "PUT", uuid.uuid4().hex, b"probe", timeout=PROBE_TIMEOUT).ok)


def create_group(cloud: ManagedCloud, apis: Apis) -> bool:
    body = {"group": {"name": uuid.uuid4().hex}}
    return bool(apis.identity(cloud.address, "POST", "/groups", json=body, timeout=PROBE_TIMEOUT).ok)


def seconds_until(succeeds: Callable[[], bool], start: float) -> float:
    """Probes overlap, so one that hangs does not delay the next."""
    successes: list[float] = []

    def probe() -> None:
        with contextlib.suppress(OSError):
            if succeeds():
                successes.append(time.monotonic() - start)

    with ThreadPoolExecutor(max_workers=int(sum(PROBE_TIMEOUT) / PROBE_SECONDS)) as pool:
        while not successes:
            if time.monotonic() - start > TIMEOUT:
                sys.exit(f"The cloud did not answer within {TIMEOUT} seconds.")
            pool.submit(probe)
            time.sleep(PROBE_SECONDS)
    return min(successes)


def outage(cloud: ManagedCloud, apis: Apis, machine: Machine) -> dict[str, float]:
    """Powers the machine off until the cloud works without it."""
    start = time.monotonic()
    with faults.power_off(cloud, machine), ThreadPoolExecutor() as pool:
        s3 = pool.submit(seconds_until, lambda: put_object(cloud, apis), start)
        api = pool.submit(seconds_until, lambda: create_group(cloud, apis), start)
        return {S3: s3.result(), API: api.result()}


def holder(cloud: ManagedCloud) -> Machine:
    def holders() -> list[Machine]:
        return [machine for machine in cloud.machines if machine.holds(cloud.address)]

    return wait_until("one machine has the address", holders, TIMEOUT, accept=lambda it: len(it) == 1)[0]


def machine_with_both(cloud: ManagedCloud, apis: Apis) -> Machine:
    """Moves the address and the primary in turn, until they are on one machine."""
    for moves_address in itertools.islice(itertools.cycle([True, True, False]), MAX_ALIGNMENT_FAULTS):
        primary = cloud.wait_until_protected()[Role.PRIMARY]
        current = holder(cloud)
        if current is primary:
            return primary

        if moves_address:
            with faults.kill_kodiak(cloud, current):
                wait_until("the address moves", lambda: holder(cloud) is not current, TIMEOUT)  # noqa: B023
        else:
            outage(cloud, apis, primary)
    sys.exit("The address and the primary did not meet on one machine.")


def report_outages(cloud: ManagedCloud, apis: Apis, rounds: int) -> None:
    results = [outage(cloud, apis, machine_with_both(cloud, apis)) for _ in range(rounds)]
    for name, target in TARGET_SECONDS.items():
        seconds = [result[name] for result in results]
        spread = f"{statistics.median(seconds):5.1f} s ({min(seconds):.1f} to {max(seconds):.1f})"
        print(f"{name:42}{spread}, target {target} s: {'met' if max(seconds) <= target else 'MISSED'}", flush=True)


def timeline(cloud: ManagedCloud) -> int:
    """Every promotion begins a new timeline of PostgreSQL, so this also counts a failover that was soon reversed."""
    primary = cloud.wait_until_protected()[Role.PRIMARY]
    histories = primary.path(cloud.database_folder / "postgres/pg_wal").glob("*.history")
    return max((int(file.stem, 16) for file in histories), default=1)


def report_false_failovers(cloud: ManagedCloud, apis: Apis, seconds: int) -> None:
    before = timeline(cloud)
    accepted = 0
    with busy_cores():
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            with contextlib.suppress(OSError):
                accepted += create_group(cloud, apis)
            time.sleep(PROBE_SECONDS)

    failovers = timeline(cloud) - before
    verdict = "MISSED" if failovers else "met"
    print(f"Changes accepted in {seconds} s of full CPU load: {accepted}")
    print(f"Database failovers meanwhile: {failovers}, target 0: {verdict}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("--rounds", type=int, default=5, help="power losses; 0 skips them")
    parser.add_argument("--load-seconds", type=int, default=600, help="duration of the CPU load; 0 skips it")
    given = parser.parse_args()
    os.environ["KODIAK"] = str(given.kodiak.resolve())

    with tempfile.TemporaryDirectory(prefix="kodiak-bench.") as folder, Lan(Path(folder)) as lan:
        cloud = ManagedCloud(lan)
        cloud.install()
        cloud.wait_until_protected()
        apis = Apis(cloud)
        if given.rounds:
            report_outages(cloud, apis, given.rounds)
        if given.load_seconds:
            report_false_failovers(cloud, apis, given.load_seconds)


if __name__ == "__main__":
    main()
