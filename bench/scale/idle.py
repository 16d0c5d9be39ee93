#!/usr/bin/env python3
"""Measures the CPU time and the calls of idle three-node clusters with more objects or more partitions.

The clusters run at the same time on loopback. The auditor is slowed to a halt.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

OBJECTS, POWER = 2000, 8
#: The object count and partition power of each cluster.
VARIANTS = {"base": (OBJECTS, POWER), "10 x objects": (10 * OBJECTS, POWER), "16 x partitions": (OBJECTS, POWER + 4)}
#: Seconds for the queues and repair passes that follow the writes.
SETTLE = 200


def run(*command: object) -> str:
    return subprocess.run(list(map(str, command)), check=True, capture_output=True, text=True).stdout


def start(programs: Path, folder: Path, objects: int, power: int, stack: contextlib.ExitStack) -> list[Path]:
    kodiak, nodes = programs / "kodiak", [folder / name for name in ("n1", "n2", "n3")]
    for node in nodes:
        how = ["init", "--part-power", str(power)]
        if node != nodes[0]:
            token = re.findall(r"kodiak1-\S+", run(kodiak, "cluster", "token", "--data", nodes[0]))[0]
            how = ["join", "--token", token]
        ports = ["--listen", "127.0.0.1:0", "--cluster-listen", "127.0.0.1:0"]
        run(kodiak, "cluster", *how, "--node", node.name, "--devices", 1, *ports, "--data", node)
        config = node / "kodiak.toml"
        config.write_text(re.sub(r"audit_rate = \d+", "audit_rate = 1", config.read_text()))
        run(kodiak, "up", "-d", "--data", node)
        stack.callback(run, kodiak, "down", "--data", node)
    run(kodiak, "cluster", "watch", "--data", nodes[0])
    load = ["load", "--endpoints", nodes[0] / "endpoints.json", "--op", "put", "--warmup", "0s", "--keep"]
    for size, count in ("4KiB", objects * 19 // 20), ("300KiB", objects // 20):
        run(programs / "kodiak-bench", *load, "--prefix", size, "--size", size, "--count", count, "--concurrency", 16)
    return nodes


def usage(nodes: list[Path]) -> tuple[float, float]:
    """CPU seconds and storage calls to other nodes so far, for each node."""
    ticks = calls = 0.0
    for node in nodes:
        endpoints = json.loads((node / "endpoints.json").read_text())
        ticks += sum(map(int, Path(f"/proc/{endpoints['pid']}/stat").read_text().split()[13:15]))
        with urllib.request.urlopen(endpoints["metrics"]) as response:
            calls += sum(float(line.split()[-1]) for line in response if line.startswith(b"kodiak_peer_calls_total"))
    return ticks / os.sysconf("SC_CLK_TCK") / len(nodes), calls / len(nodes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--seconds", type=int, default=300, help="3,600 or more includes the hourly jobs")
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-idle-", dir="/var/tmp")))
        clusters = [start(given.programs, folder / name, *shape, stack) for name, shape in VARIANTS.items()]
        time.sleep(SETTLE)
        before = [usage(nodes) for nodes in clusters]
        time.sleep(given.seconds)
        used = [(new[0] - old[0], new[1] - old[1]) for new, old in zip(map(usage, clusters), before, strict=True)]
    for name, (cpu, calls) in zip(VARIANTS, used, strict=True):
        ratios = f"CPU x {cpu / used[0][0]:.2f}, calls x {calls / used[0][1]:.2f}"
        print(f"{name:16}{cpu / given.seconds:7.2%} of a core{calls * 60 / given.seconds:7.1f} calls/min   {ratios}")


if __name__ == "__main__":
    main()
