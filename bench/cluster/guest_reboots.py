"""Measures what a guest and API clients notice while all three machines reboot in turn.

Run it with `make bench-reboots`. It creates a cloud with `kodiak setup`, so it needs root.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path

TESTS = Path(__file__).parents[2] / "tests"
# First on the path, because a file in this folder has the name of the package `failover`.
sys.path[:0] = [str(TESTS), str(TESTS / "setup")]

from failover.machine import Lan  # type: ignore[import-not-found]  # noqa: E402
from guests import GuestCloud, Session, Writer  # type: ignore[import-not-found]  # noqa: E402
from reboots import Traffic, reboot_in_turn  # type: ignore[import-not-found]  # noqa: E402

TARGET_SECONDS = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("image", type=Path, help="the output of scripts/guest-image")
    given = parser.parse_args()
    os.environ["KODIAK"] = str(given.kodiak.resolve())
    os.environ["KODIAK_GUEST_IMAGE"] = str(given.image.resolve())

    with tempfile.TemporaryDirectory(prefix="kodiak-bench.") as folder, Lan(Path(folder)) as lan:
        cloud = GuestCloud(lan, Path(folder))
        with Traffic(cloud.client) as traffic, Session(cloud), Writer(cloud) as writer:
            reboot_in_turn(cloud.machines)

    print(f"Failed requests: {len(traffic.failures)}, target 0: {'MISSED' if traffic.failures else 'met'}")
    for name, seconds in writer.pauses.items():
        verdict = "met" if seconds <= TARGET_SECONDS else "MISSED"
        print(f"The longest pause of the guest's {name}: {seconds:.1f} s, target {TARGET_SECONDS} s: {verdict}")


if __name__ == "__main__":
    main()
