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
DECLARED = 100
ROUNDS = 5


def declare(folder: Path) -> list[str]:
    """Declares versioned buckets, each with a user who has a key and a policy. Returns the container's options."""
    lifecycle = {"Rules": [{"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 30}}]}
    options = [f"--volume={folder}/store.json:/store.json:ro", "--env=KODIAK_APPLY=/store.json"]
    buckets = {}
    users = {}
    for number in range(DECLARED):
        name = f"team-{number}"
        statement = {"Effect": "Allow", "Action": "s3:*", "Resource": f"arn:aws:s3:::{name}/*"}
        buckets[name] = {"versioning": True, "lifecycle": lifecycle}
        users[name] = {
            "inline_policies": {"own-bucket": {"Version": "2012-10-17", "Statement": [statement]}},
            "keys": [{"access_key": name, "secret_key": {"env": f"SECRET_{number}"}}],
        }
        options.append(f"--env=SECRET_{number}={secrets.token_hex()}")

    (folder / "store.json").write_text(json.dumps({"buckets": buckets, "users": users}))
    (folder / "store.json").chmod(0o644)
    return options


def first_start(podman: Podman, *options: str) -> float:
    podman.clear()
    keys = ["--env=KODIAK_ACCESS_KEY=bench", f"--env=KODIAK_SECRET_KEY={secrets.token_hex()}"]
    podman.create("node", "--memory=256m", "--memory-swap=256m", *keys, *options)
    return start(podman)


def start(podman: Podman) -> float:
    """Returns the seconds from `podman start` until the store is ready."""
    begun = time.monotonic()
    podman("start", "node")
    while time.monotonic() - begun < 60:
        with contextlib.suppress(OSError), urllib.request.urlopen("http://127.0.0.1:9000/minio/health/ready"):
            return time.monotonic() - begun
        time.sleep(0.005)
    raise RuntimeError(podman.log("node"))


def time_declared_starts(podman: Podman, folder: Path) -> None:
    options = declare(folder)
    first = []
    later = []
    for _ in range(ROUNDS):
        first.append(first_start(podman, *options))
        names = set(re.findall(r"team-\d+", podman("exec", "node", "kodiak", "export").stdout))
        if len(names) != DECLARED:
            raise RuntimeError(f"only {len(names)} of {DECLARED} names exist: {podman.log('node')}")
        podman("stop", "node")
        later.append(start(podman))

    for which, times in ("first", first), ("later", later):
        seconds = statistics.median(times)
        print(f"{which} start with {DECLARED} declared buckets and users: ready after {seconds:.2f} s", flush=True)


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
        time_declared_starts(podman, Path(folder))
        for services in "dashboard", "none":
            options = [f"--env=KODIAK_SERVICES={services}", "--env=KODIAK_BUCKETS=one,two"]
            seconds = statistics.median(first_start(podman, *options) for _ in range(ROUNDS))
            print(f"first start with KODIAK_SERVICES={services}: ready after {seconds:.2f} s", flush=True)
        run_loads(podman, given.programs / "kodiak-bench", Path(folder))


if __name__ == "__main__":
    main()
