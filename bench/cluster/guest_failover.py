"""Measures how long a highly available guest is unreachable after its machine loses power, and false recoveries.

Run it with `make bench-failover`. Each round creates a cloud with `kodiak setup`, so it needs root. The machine that
loses power also has the guest's volume, the routers, the database's primary and the cloud's address.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

TESTS = Path(__file__).parents[2] / "tests"
# First on the path, because a file in this folder has the name of the package `failover`.
sys.path[:0] = [str(TESTS), str(TESTS / "setup")]

from cpu_load import busy_cores  # noqa: E402
from failover.machine import Lan  # type: ignore[import-not-found]  # noqa: E402
from framework import wait_until  # type: ignore[import-not-found]  # noqa: E402
from guests import BOOT_TIMEOUT, GuestCloud  # type: ignore[import-not-found]  # noqa: E402
from site_machines import wait_until_protected  # type: ignore[import-not-found]  # noqa: E402

TARGET_SECONDS = 55


def report_false_recoveries(cloud: GuestCloud, seconds: int) -> None:
    before = len(cloud.history("web"))
    with busy_cores():
        time.sleep(seconds)
    # Every evacuation and restart is an action, also one that has failed.
    recoveries = len(cloud.history("web")) - before
    verdict = "MISSED" if recoveries else "met"
    print(f"Recoveries of the live guest in {seconds} s of full CPU load: {recoveries}, target 0: {verdict}")
    wait_until_protected(cloud.machines[0])


def outage(load_seconds: int) -> float:
    with tempfile.TemporaryDirectory(prefix="kodiak-bench.") as folder, Lan(Path(folder)) as lan:
        cloud = GuestCloud(lan, Path(folder))
        if load_seconds:
            report_false_recoveries(cloud, load_seconds)

        start = time.monotonic()
        cloud.machines[0].power_off()
        wait_until("the guest answers again", cloud.answers, BOOT_TIMEOUT, interval=0.25)
        return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("image", type=Path, help="the output of scripts/guest-image")
    parser.add_argument("--rounds", type=int, default=3, help="power losses")
    parser.add_argument("--load-seconds", type=int, default=600, help="CPU load before the last round; 0 skips it")
    given = parser.parse_args()
    os.environ["KODIAK"] = str(given.kodiak.resolve())
    os.environ["KODIAK_GUEST_IMAGE"] = str(given.image.resolve())

    loads = [0] * (given.rounds - 1) + [given.load_seconds]
    seconds = [outage(load) for load in loads]
    spread = f"{statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})"
    verdict = "met" if max(seconds) <= TARGET_SECONDS else "MISSED"
    print(f"The guest answers on its floating IP: {spread}, target {TARGET_SECONDS} s: {verdict}")


if __name__ == "__main__":
    main()
