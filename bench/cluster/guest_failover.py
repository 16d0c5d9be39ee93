"""Measures how long a highly available guest is unreachable after its machine loses power.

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

from failover.machine import Lan  # type: ignore[import-not-found]  # noqa: E402
from framework import wait_until  # type: ignore[import-not-found]  # noqa: E402
from guests import BOOT_TIMEOUT, GuestCloud  # type: ignore[import-not-found]  # noqa: E402

TARGET_SECONDS = 55


def outage() -> float:
    with tempfile.TemporaryDirectory(prefix="kodiak-bench.") as folder, Lan(Path(folder)) as lan:
        cloud = GuestCloud(lan, Path(folder))
        start = time.monotonic()
        cloud.machines[0].power_off()
        wait_until("the guest answers again", cloud.answers, BOOT_TIMEOUT, interval=0.25)
        return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("image", type=Path, help="the output of scripts/guest-image")
    parser.add_argument("--rounds", type=int, default=3, help="power losses")
    given = parser.parse_args()
    os.environ["KODIAK"] = str(given.kodiak.resolve())
    os.environ["KODIAK_GUEST_IMAGE"] = str(given.image.resolve())

    seconds = [outage() for _ in range(given.rounds)]
    spread = f"{statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})"
    verdict = "met" if max(seconds) <= TARGET_SECONDS else "MISSED"
    print(f"The guest answers on its floating IP: {spread}, target {TARGET_SECONDS} s: {verdict}")


if __name__ == "__main__":
    main()
