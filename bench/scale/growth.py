#!/usr/bin/env python3
"""Compares a node that holds ten million objects with one that holds a million.

Both nodes are filled first. They then take turns at listing pages, random reads and restarts.
"""

import argparse
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections import defaultdict
from pathlib import Path
from typing import Any

import pages

ROOT = Path(__file__).resolve().parents[2]
BUCKET = "growth"
PREFIXES = 10
ROUNDS = 3
START_TIMEOUT = 120
#: The warm-up reads nearly every block of the index, but few of the objects.
WARMED_PER_SECOND = 400_000
RANDOM_READS = """
math.randomseed({seed})
function request()
  local name = string.format("prefix-%d/%012d", math.random(0, {prefixes} - 1), math.random(0, {each} - 1))
  return wrk.format("GET", "{path}/" .. name, {{["x-auth-token"] = "{token}"}})
end
"""


class Node:
    """A standalone node with one bucket of small objects."""

    def __init__(self, programs: Path, folder: Path, objects: int) -> None:
        self.programs, self.folder, self.objects = programs, folder, objects
        self.endpoints_file = folder / "data/endpoints.json"
        self.process: subprocess.Popen[bytes] | None = None
        self.figures: dict[str, list[float]] = defaultdict(list)
        folder.mkdir()

    def start(self) -> float:
        """Returns the seconds until the node is ready."""
        self.endpoints_file.unlink(missing_ok=True)
        options = ["--data", str(self.folder / "data"), "--devices", "1", "--listen", "127.0.0.1:0"]
        started = time.monotonic()
        log = self.folder / "log"
        with log.open("wb") as errors:
            command = [str(self.programs / "kodiak"), "up", *options]
            self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=errors)
        while not self.endpoints_file.exists():
            if self.process.poll() is not None or time.monotonic() > started + START_TIMEOUT:
                raise SystemExit(f"the node with {self.objects:,} objects did not start:\n{log.read_text()}")
            time.sleep(0.002)
        return time.monotonic() - started

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process:
            self.process.send_signal(how)
            self.process.wait()

    def endpoints(self) -> Any:
        return json.loads(self.endpoints_file.read_text())

    def memory_mib(self, field: str) -> float:
        status = Path(f"/proc/{self.endpoints()['pid']}/status").read_text()
        return int(re.findall(rf"{field}:\s*(\d+)", status)[0]) / 1024

    def put(self, prefix: str, count: int) -> float:
        """Writes objects of 256 bytes, and returns the rate."""
        report = self.folder / "load.json"
        place = ["--endpoints", str(self.endpoints_file), "--bucket", BUCKET, "--prefix", prefix, "--keep"]
        work = ["--op", "put", "--size", "256B", "--concurrency", "256", "--warmup", "0s", "--count", str(count)]
        command = [str(self.programs / "kodiak-bench"), "load", *place, *work, "--json", str(report)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return float(json.loads(report.read_text())["runs"][0]["operations_per_second"])

    def fill(self) -> None:
        self.start()
        for number in range(PREFIXES):
            rate = self.put(f"prefix-{number}", self.objects // PREFIXES)
            print(f"{self.objects:,}: wrote part {number + 1} of {PREFIXES} at {rate:,.0f}/s", file=sys.stderr)
        self.figures["Peak memory while filling, MiB"].append(self.memory_mib("VmHWM"))

    def read_randomly(self, seed: int, seconds: int = 5) -> float:
        """Reads uniformly random objects and returns the rate."""
        swift = pages.SwiftApi(self.endpoints())
        script = self.folder / "reads.lua"
        path = f"{urllib.parse.urlsplit(swift.url).path}/{BUCKET}"
        each = self.objects // PREFIXES
        script.write_text(RANDOM_READS.format(seed=seed, prefixes=PREFIXES, each=each, path=path, token=swift.token))
        command = ["wrk", "-t", "1", "-c", "64", "-d", f"{seconds}s", "-s", str(script), swift.url]
        output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        if "Non-2xx" in output or "Socket errors" in output:
            raise SystemExit(f"random reads failed:\n{output}")
        return float(re.findall(r"Requests/sec:\s*([\d.]+)", output)[0])

    def page_ms(self) -> float:
        """The median time of an S3 page of 1,000 names from the middle of the listing."""
        api = pages.S3Api(self.endpoints())
        middle = f"prefix-{PREFIXES // 2}/{self.objects // PREFIXES // 2:012}"
        page = pages.Page(api, 1000, container=BUCKET, after=middle)
        return float(pages.measure([page], float)[0]["p50_ms"])

    def load_page_cache(self) -> None:
        """Otherwise the comparison would depend on which files the kernel has evicted."""
        for path in (self.folder / "data").rglob("*"):
            if path.suffix in (".vol", ".sst"):
                subprocess.run(["cat", path], check=True, stdout=subprocess.DEVNULL)

    def measure(self, number: int) -> None:
        figures = self.figures
        self.load_page_cache()
        figures["Start after a clean stop, s"].append(self.start())
        figures["Memory after a start, MiB"].append(self.memory_mib("VmRSS"))
        figures["Page of 1,000 names, ms"].append(self.page_ms())
        figures["Random GETs per second after a start"].append(self.read_randomly(seed=3 * number))
        self.read_randomly(seed=3 * number + 1, seconds=1 + self.objects // WARMED_PER_SECOND)
        figures["Random GETs per second"].append(self.read_randomly(seed=3 * number + 2))
        figures["PUTs per second"].append(self.put(f"round-{number}", 30_000))
        figures["Peak memory under load, MiB"].append(self.memory_mib("VmHWM"))
        self.stop(signal.SIGKILL)
        figures["Start after kill -9, s"].append(self.start())
        self.stop()


def report(small: Node, large: Node) -> None:
    print(f"| Measurement | {small.objects:,} | {large.objects:,} | Ratio |\n| --- | ---: | ---: | ---: |")
    for name in small.figures:
        few, many = (statistics.median(node.figures[name]) for node in (small, large))
        digits = 0 if few >= 10 else 2
        print(f"| {name} | {few:,.{digits}f} | {many:,.{digits}f} | {many / few:.2f} |")
    results = ROOT / "bench-results"
    results.mkdir(exist_ok=True)
    (results / "growth.json").write_text(json.dumps({node.objects: node.figures for node in (small, large)}, indent=2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--objects", type=int, default=10_000_000, help="of the larger node (default: %(default)s)")
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"), help="needs 700 bytes per object")
    given = parser.parse_args()
    if given.objects < 100_000:
        parser.error("--objects must be at least 100000")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="kodiak-growth-", dir=given.folder) as folder:
        counts = given.objects // 10, given.objects
        small, large = (Node(given.programs.resolve(), Path(folder) / str(count), count) for count in counts)
        try:
            for node in small, large:
                node.fill()
                node.stop()
            for number in range(ROUNDS):
                small.measure(number)
                large.measure(number)
        finally:
            small.stop()
            large.stop()
    report(small, large)


if __name__ == "__main__":
    main()
