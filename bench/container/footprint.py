#!/usr/bin/env python3
"""Measures the image's size, the time to a ready node, and its memory under load in 256 MiB without swap."""

import argparse
import contextlib
import json
import re
import secrets
import statistics
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from engine import Podman, loaded

LOADS = [("4KiB", 64, 20_000), ("256KiB", 64, 2000), ("512KiB", 16, 1000), ("8MiB", 8, 64), ("8MiB", 64, 64),
         ("64MiB", 4, 8), ("1GiB", 1, 1)]


def start(podman: Podman, services: str) -> float:
    """Returns the seconds from `podman start` until a new store with two buckets is ready."""
    podman.clear()
    variables = {"SERVICES": services, "BUCKETS": "one,two", "ACCESS_KEY": "bench", "SECRET_KEY": secrets.token_hex()}
    environment = [f"--env=KODIAK_{name}={value}" for name, value in variables.items()]
    podman.create("node", "--memory=256m", "--memory-swap=256m", *environment)
    begun = time.monotonic()
    podman("start", "node")
    while time.monotonic() - begun < 60:
        with contextlib.suppress(OSError), urllib.request.urlopen("http://127.0.0.1:9000/minio/health/ready"):
            return time.monotonic() - begun
        time.sleep(0.005)
    raise RuntimeError(podman.log("node"))


def run_loads(podman: Podman, bench: Path, folder: Path) -> None:
    pid = int(podman("inspect", "--format={{.State.Pid}}", "node").stdout)
    endpoints, report = folder / "endpoints.json", folder / "report.json"
    published = json.loads(podman("exec", "node", "cat", "/data/endpoints.json").stdout)
    endpoints.write_text(json.dumps(published | {"pid": pid}))
    for size, clients, objects in LOADS:
        for operation in "put", "get":
            load = f"--op={operation} --size={size} --concurrency={clients} --warmup=0s --duration=3s".split()
            load += [f"--objects={objects}"] if operation == "get" else []
            command = [str(bench), "load", f"--endpoints={endpoints}", f"--json={report}", *load]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
            rate = json.loads(report.read_text())["runs"][0]["operations_per_second"]
            peak = int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10
            print(f"{operation} {size} x {clients}: {rate:.1f}/s, peak resident memory {peak} MiB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path, help="the archive of `make image`")
    parser.add_argument("programs", type=Path, help="the folder with kodiak-bench")
    given = parser.parse_args()
    print(f"image: {given.image.stat().st_size / 1e6:.1f} MB compressed")
    with loaded(given.image) as podman, tempfile.TemporaryDirectory() as folder:
        for services in "dashboard", "none":
            seconds = statistics.median(start(podman, services) for _ in range(5))
            print(f"first start with KODIAK_SERVICES={services}: ready after {seconds:.2f} s", flush=True)
        run_loads(podman, given.programs / "kodiak-bench", Path(folder))


if __name__ == "__main__":
    main()
