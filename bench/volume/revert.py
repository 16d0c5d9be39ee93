"""Measures the revert of a volume in the object store, with little data and with much."""

import argparse
import statistics
import time
from pathlib import Path

import install
from cloud import MIB, OBJECT, Cloud
from goals import row

ROUNDS = 5
SMALL_MIB = 10
#: Kodiak prepares the next revert in the background, every ten seconds.
REST_SECONDS = 15


def time_revert(cloud: Cloud, mib: int) -> float:
    """The median milliseconds from the request until a client has read reverted data."""
    volume = cloud.volume(-(-mib // 1024), "object")
    with cloud.attached(volume) as url:
        # The store keeps equal chunks once, but the volume's map has an entry for each.
        install.output_of("qemu-img", "bench", "-w", "-f", "raw", "--pattern", 1, "-c", mib, "-d", 4, "-s", MIB, url)
    snapshot = cloud.ask("/v3/snapshots", {"snapshot": {"volume_id": volume}})["snapshot"]["id"]
    cloud.wait(f"/v3/snapshots/{snapshot}")

    times = []
    for _ in range(ROUNDS):
        with cloud.attached(volume) as url:
            install.output_of("qemu-io", "-f", "raw", "-c", "write -P 2 0 1M", url)
        time.sleep(REST_SECONDS)
        started = time.monotonic()
        cloud.ask(f"/v3/volumes/{volume}/action", {"revert": {"snapshot_id": snapshot}})
        cloud.wait(f"/v3/volumes/{volume}")
        with cloud.attached(volume) as url:
            install.output_of("qemu-io", "-f", "raw", "-c", "read -P 1 0 4k", url)
            times.append(time.monotonic() - started)
    return 1000 * statistics.median(times)


def measure(given: argparse.Namespace, folder: Path) -> dict[str, float]:
    with Cloud(given.programs, folder, OBJECT) as cloud:
        small = time_revert(cloud, SMALL_MIB)
        large = time_revert(cloud, given.large * 1024)
    return {"small_ms": small, "large_ms": large, "large_gib": given.large}


def rows(figures: dict[str, float]) -> list[list[str]]:
    what = f"revert with {figures['large_gib']} GiB of data, and first read: ms"
    return [row(what, figures["large_ms"], (f"{SMALL_MIB} MiB", figures["small_ms"]), at_most=1.5)]
