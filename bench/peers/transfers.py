#!/usr/bin/env python3
"""Measures import from MinIO beside `rclone sync`, and the cost and lag of bucket replication.

Variants take turns, and each figure is a median. The exit status is 1 if a target is missed.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import install
from daemons import Daemons
from minio import Minio
from signed import RequestFailed, S3Endpoint

RCLONE_VERSION = "1.73.3"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
RULES = b"""<ReplicationConfiguration><Role>arn:aws:iam:::role/far</Role><Rule><Status>Enabled</Status><Prefix/>
<Destination><Bucket>arn:aws:s3:::replicated</Bucket></Destination></Rule></ReplicationConfiguration>"""
#: PUTs a second while the lag is measured.
MODERATE_RATE = 200
# Small caches fill at once, so that their growth is not taken for the import's.
SMALL_CACHES = {"index_cache": 8 << 20, "index_buffers": 16 << 20}


def run(*command: object, environment: dict[str, str] | None = None) -> float:
    """Returns the seconds that the command took."""
    begun = time.monotonic()
    done = subprocess.run([str(word) for word in command], env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"{command[:3]} failed: {done.stdout[-1000:]}{done.stderr[-1000:]}")
    return time.monotonic() - begun


@dataclass(frozen=True)
class Node:
    program: Path
    data: Path

    def command(self, *arguments: str) -> float:
        return run(self.program, *arguments, "--data", self.data)

    @property
    def s3(self) -> S3Endpoint:
        return S3Endpoint.read(self.data)

    def peak_mib(self) -> float:
        pid = json.loads((self.data / "endpoints.json").read_text())["pid"]
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024

    def create_versioned(self, bucket: str) -> None:
        self.s3.request("PUT", f"/{bucket}")
        self.s3.request("PUT", f"/{bucket}?versioning=", VERSIONING)


@dataclass
class Bench:
    programs: Path
    folder: Path
    rounds: int
    scale: float
    before: Path | None
    has_missed: bool = False

    @contextlib.contextmanager
    def node(self, far: S3Endpoint | None = None, program: Path | None = None, **settings: int) -> Iterator[Node]:
        node = Node(program or self.programs / "kodiak", Path(tempfile.mkdtemp(dir=self.folder)))
        node.command("up", "-d", "--devices", "1", "--services", "none", "--listen", "127.0.0.1:0")
        try:
            if far:
                node.command("down")
                config = node.data / "kodiak.toml"
                lines = [(line.split(" = ")[0], line) for line in config.read_text().splitlines()]
                text = "\n".join(f"{key} = {settings[key]}" if key in settings else line for key, line in lines)
                keys = f'access_key = "{far.access_key}"\nsecret_key = "{far.secret_key}"'
                config.write_text(f'{text}\n[proxy.remote.far]\nendpoint = "{far.url}"\n{keys}\naccounts = ["*"]\n')
                node.command("up", "-d")
            yield node
        finally:
            node.command("down")
            shutil.rmtree(node.data)

    def load(self, s3: S3Endpoint, bucket: str, *options: object) -> float:
        """Returns the operations a second."""
        report = self.folder / "report.json"
        place = ["--s3", s3.url, "--bucket", bucket, "--keep", "--json", report]
        keys = {"AWS_ACCESS_KEY_ID": s3.access_key, "AWS_SECRET_ACCESS_KEY": s3.secret_key}
        run(self.programs / "kodiak-bench", "load", *place, *options, environment=keys)
        result = json.loads(report.read_text())["runs"][0]
        if result["errors"]:
            raise SystemExit(f"{result['errors']} requests to {bucket} failed")
        return float(result["operations_per_second"])

    def fill(self, s3: S3Endpoint, bucket: str, count: int, size: str) -> int:
        count = max(1, round(count * self.scale))
        self.load(s3, bucket, "--op=put", "--warmup=0s", "--concurrency=16", "--count", count, "--size", size)
        return count

    def judge(self, text: str, is_met: bool) -> None:
        print(f"{'met' if is_met else 'MISSED':8}{text}", flush=True)
        self.has_missed |= not is_met

    def imports(self) -> None:
        """rclone gets more transfers than its default, and skips its HEAD after each upload."""
        rclone, minio, daemons = install.conda("rclone", RCLONE_VERSION) / "rclone", Minio(), Daemons(self.folder)
        minio.install()
        try:
            source = S3Endpoint(**minio.start(daemons, self.folder)["s3"])
            for bucket, count, size, transfers in ("small", 5000, "4KiB", 32), ("large", 16, "64MiB", 8):
                count, times = self.fill(source, bucket, count, size), []
                for _ in range(self.rounds):
                    with self.node(source) as node:
                        own = node.command("import", "start", f"far/{bucket}"), node.command("import", "finish", bucket)
                    with self.node() as node:
                        remotes = rclone_remote("OLD", source) | rclone_remote("NEW", node.s3)
                        sync = ["sync", f"old:{bucket}", f"new:{bucket}", "--transfers", transfers, "--s3-no-head"]
                        times.append((*own, run(rclone, *sync, "--config", os.devnull, environment=remotes)))
                copy, check, peer = map(statistics.median, zip(*times, strict=True))
                text = f"import of {count} x {size}: {copy:.2f} s, and {check:.2f} s to verify; rclone {peer:.2f} s"
                self.judge(text, copy <= peer)
                if self.before:
                    self.compare_builds(f"import and verification of {size}", partial(self.time_import, source, bucket))
        finally:
            daemons.stop()

    def time_import(self, source: S3Endpoint, bucket: str, program: Path | None) -> float:
        with self.node(source, program) as node:
            return node.command("import", "start", f"far/{bucket}") + node.command("import", "finish", bucket)

    def time_replication(self, program: Path | None) -> float:
        with self.node(None, program) as target, self.node(target.s3, program) as source:
            for node in target, source:
                node.create_versioned("replicated")
            source.s3.request("PUT", "/replicated?replication=", RULES)
            begun = time.monotonic()
            self.fill(source.s3, "replicated", 5000, "4KiB")
            source.command("replication", "verify", "replicated")
            return time.monotonic() - begun

    def compare_builds(self, what: str, seconds: Callable[[Path | None], float]) -> None:
        """Judges the speed of this build divided by that of the other."""
        builds, ratios = [None, self.before], []
        for _ in range(3 * self.rounds):
            builds.reverse()
            times = {program: seconds(program) for program in builds}
            ratios.append(times[self.before] / times[None])
        low, ratio, high = statistics.quantiles(ratios, method="inclusive")
        text = f"ratio {ratio:.2f} ({low:.2f} to {high:.2f}; target: 0.95)"
        self.judge(f"{what} beside the other build: {text}", ratio >= 0.95)

    def memory(self) -> None:
        peaks = {}
        with self.node() as source:
            for bucket, count in ("few", 15_000), ("many", 150_000):
                count = self.fill(source.s3, bucket, count, "1KiB")
                with self.node(source.s3, None, **SMALL_CACHES) as node:
                    node.command("import", "start", f"far/{bucket}")
                    peaks[count] = node.peak_mib()
        few, many = peaks.values()
        text = ", ".join(f"{peak:.0f} MiB for {count} keys" for count, peak in peaks.items())
        self.judge(f"peak memory of an import: {text} (target: 1.25 times)", many <= 1.25 * few)

    def compare(self, what: str, target: float, operation: str, seconds: float, *pair: tuple[Node, str]) -> None:
        """Judges the rate of the first bucket divided by that of the second."""
        rounds = []
        for number in range(round(self.rounds * 3 / seconds)):
            rates = {}
            for node, bucket in pair if number % 2 else reversed(pair):
                names = f"--prefix={number}" if operation == "put" else f"--object-list={node.data / 'list'}"
                options = ["--op", operation, names, "--concurrency=64", "--warmup=0.1s", f"--duration={seconds}s"]
                rates[node, bucket] = self.load(node.s3, bucket, *options)
            rounds.append([rates[side] for side in pair])
        low, ratio, high = statistics.quantiles([own / base for own, base in rounds], method="inclusive")
        own, base = map(statistics.median, zip(*rounds, strict=True))
        text = f"{own:.0f}/s against {base:.0f}/s, ratio {ratio:.2f} ({low:.2f} to {high:.2f}; target: {target})"
        self.judge(f"4 KiB {operation.upper()} {what}: {text}", ratio >= target)

    def lag(self, source: S3Endpoint, target: S3Endpoint) -> None:
        def write(number: int) -> float:
            source.request("PUT", f"/replicated/lag{number}", bytes(4096))
            written = time.monotonic()
            while number % 20 == 0 and time.monotonic() < written + 60:
                with contextlib.suppress(RequestFailed):
                    target.request("HEAD", f"/replicated/lag{number}")
                    break
                time.sleep(0.05)
            return time.monotonic() - written

        begun, writes = time.monotonic(), []
        with ThreadPoolExecutor(64) as pool:
            for number in range(MODERATE_RATE * 3 * self.rounds):
                time.sleep(max(0, begun + number / MODERATE_RATE - time.monotonic()))
                writes.append(pool.submit(write, number))
            writes[-1].result()
            rate = len(writes) / (time.monotonic() - begun)
        lags = [it.result() for it in writes][::20]
        text = f"median {statistics.median(lags):.2f} s, longest {max(lags):.2f} s (target: 2 s)"
        self.judge(f"lag at {rate:.0f} PUTs a second: {text}", max(lags) < 2)

    def replication(self) -> None:
        with self.node() as target, self.node(target.s3) as source, self.node() as plain:
            for node in target, source, plain:
                node.create_versioned("replicated")
            source.s3.request("PUT", "/replicated?replication=", RULES)
            self.lag(source.s3, target.s3)
            target.command("down")
            # Long turns, so that queueing in the background is charged to the bucket that caused it.
            self.compare("with the target down", 0.8, "put", 1.5, (source, "replicated"), (plain, "replicated"))
        if self.before:
            self.compare_builds("replication and verification of 4KiB", self.time_replication)

    def other_buckets(self, program: Path) -> None:
        with self.node() as now, self.node(program=program) as before:
            for operation in "get", "put":
                self.compare("beside the other build", 0.97, operation, 0.5, (now, "plain"), (before, "plain"))


def rclone_remote(name: str, s3: S3Endpoint) -> dict[str, str]:
    settings = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": s3.url, "REGION": s3.region}
    settings |= {"ACCESS_KEY_ID": s3.access_key, "SECRET_ACCESS_KEY": s3.secret_key}
    return {f"RCLONE_CONFIG_{name}_{key}": value for key, value in settings.items()}


def main() -> None:
    parts = {"import": Bench.imports, "memory": Bench.memory, "replication": Bench.replication}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--before", type=Path, help="another kodiak binary, to compare this one with")
    parser.add_argument("--only", nargs="*", choices=parts, default=list(parts))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of imported objects")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kodiak-transfers-", dir="/var/tmp") as folder:
        before = given.before.resolve() if given.before else None
        bench = Bench(given.programs.resolve(), Path(folder), given.rounds, given.scale, before)
        for part in given.only:
            parts[part](bench)
        if before:
            bench.other_buckets(before)
    raise SystemExit(bench.has_missed)


if __name__ == "__main__":
    main()
