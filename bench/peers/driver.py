"""Runs loads against one running store with `kodiak-bench load`."""

import json
import os
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import probes
from loads import GIB, MIB, MIX, PAGE_SIZE, PART_SIZE, RANGE_SIZE, Load, Operation
from results import Figures

# The working set has at most this many objects, so that slow stores can write it in a few seconds.
MAX_WORKING_SET = 2048
MAX_WORKING_SET_BYTES = GIB
MAX_PASS_BYTES = 2 * GIB
WARMUP_SECONDS = 0.2
TIMEOUT_SECONDS = 420


class LoadFailed(Exception):
    """A request failed, or the client did not finish."""


@dataclass(frozen=True)
class Limits:
    """A measurement ends at whichever of `seconds` and `put_bytes` it reaches first."""

    seconds: float
    put_bytes: int

    def working_set(self, load: Load) -> int:
        """The number of objects that a cached GET reads. Each worker needs an object of its own."""
        size = min(MAX_WORKING_SET_BYTES, self.put_bytes // 2)
        return max(load.concurrency, min(MAX_WORKING_SET, size // load.size))

    def put_count(self, load: Load) -> int:
        return max(load.concurrency, self.put_bytes // load.size)


@dataclass(frozen=True)
class Driver:
    """Loads of the same size and checksum share their objects, which kodiak-bench records in object lists."""

    bench: Path
    # Holds endpoints.json and the store's data.
    folder: Path
    api: str
    pids: list[int]
    limits: Limits

    def write_first_object(self) -> None:
        """Some stores respond before they can write, or allocate their storage at the first write."""
        self.fill(Load(Operation.PUT, MIB, 1), 1, "first")

    def measure(self, load: Load) -> Figures:
        passes = [self.measure_pass(load)]
        while load.operation is Operation.FIRST_GET and sum(one.seconds for one in passes) < self.limits.seconds:
            passes.append(self.measure_pass(load))
        return Figures.combined(passes)

    def measure_pass(self, load: Load) -> Figures:
        arguments = self.prepare(load)
        os.sync()
        usage = probes.Usage(self.pids)
        run = self.client(load, *arguments, "--duration", f"{self.limits.seconds}s")
        if run["server_cpu_us_per_operation"] is None:
            raise LoadFailed("a process of the store exited")
        return Figures(
            operations=run["operations"],
            seconds=run["seconds"],
            operations_per_second=run["operations_per_second"],
            mib_per_second=run["mib_per_second"],
            p99_ms=max(one["latency_ms"]["p99"] for one in run["by_operation"].values()),
            server_cpu_us=run["server_cpu_us_per_operation"],
            client_cpu_us=run["client_cpu_us_per_operation"],
            other_cpus=run["other_cpus"],
            peak_memory_bytes=usage.peak_memory_bytes(),
            disk_read_bytes=usage.disk_read_bytes(),
        )

    def prepare(self, load: Load) -> list[str]:
        """Creates the state that a load needs, and returns the client's arguments for it."""
        # Operations in flight at the end of a warm-up are not counted, which would understate slow ones.
        warmup = ["--warmup", f"{WARMUP_SECONDS if load.size <= MIB else 0}s"]
        count = ["--count", str(self.limits.put_count(load))]
        match load.operation:
            case Operation.PUT:
                return ["--op", "put", *self.objects(load), *count, *warmup]
            case Operation.MULTIPART:
                return ["--op", "put", "--prefix", "multipart", "--part-size", str(PART_SIZE), *count, *warmup]
            case Operation.FIRST_GET:
                written = min(self.ensure_written(load), MAX_PASS_BYTES // load.size)
                # Workers get equal shares, so that they finish together.
                objects = self.first_objects(load, written - written % load.concurrency)
                probes.evict(self.folder)
                return ["--op", "get", *objects, "--passes", "1"]
            case Operation.FRESH_GET:
                # A single pass, because a second one would read what the first had cached.
                written = self.limits.working_set(load)
                self.fill(load, written - written % load.concurrency, "fresh")
                return ["--op", "get", *self.objects(load, "fresh"), "--passes", "1"]
            case Operation.GET:
                return ["--op", "get", *self.cache_working_set(load), *warmup]
            case Operation.RANGE:
                return ["--op", "get", *self.cache_working_set(load), "--range", str(RANGE_SIZE), *warmup]
            case Operation.LIST:
                # Pages start within the first two thirds, so that all are full.
                self.fill(load, 3 * PAGE_SIZE, "list")
                objects = self.first_objects(load, 2 * PAGE_SIZE, "list")
                return ["--op", "list", *objects, "--page", str(PAGE_SIZE), *warmup]
            case Operation.DELETE:
                self.ensure_written(load)
                return ["--op", "delete", *self.objects(load)]
            case Operation.MIXED:
                self.fill(load, self.limits.working_set(load) // 2, "mixed")
                return ["--op", "mixed", "--mix", MIX, *self.objects(load, "mixed"), *warmup]

    def ensure_written(self, load: Load) -> int:
        """Runs the PUT load if it has not run, and adds objects up to the working set. Returns their number."""
        if not self.object_list(load).exists():
            limits = replace(self.limits, put_bytes=min(self.limits.put_bytes, MAX_PASS_BYTES))
            put = replace(self, limits=limits).prepare(replace(load, operation=Operation.PUT))
            self.client(load, *put, "--duration", f"{self.limits.seconds}s")
        return self.fill(load, self.limits.working_set(load))

    def cache_working_set(self, load: Load) -> list[str]:
        self.fill(load, self.limits.working_set(load))
        objects = self.first_objects(load, self.limits.working_set(load))
        self.client(load, "--op", "get", *objects, "--passes", "2")
        return objects

    def fill(self, load: Load, count: int, prefix: str = "") -> int:
        """Writes objects until there are at least `count`, and returns their number."""
        path = self.object_list(load, prefix)
        present = len(path.read_text().splitlines()) if path.exists() else 0
        if present < count:
            writer = replace(load, concurrency=max(load.concurrency, 16)) if load.size < MIB else load
            missing = ["--count", str(count - present), "--warmup", "0"]
            self.client(writer, "--op", "put", *self.objects(load, prefix), *missing)
        return max(present, count)

    def object_list(self, load: Load, prefix: str = "") -> Path:
        return self.folder / f"{prefix or ('crc32' if load.crc32 else 'plain')}-{load.size}.objects"

    def objects(self, load: Load, prefix: str = "") -> list[str]:
        path = self.object_list(load, prefix)
        return ["--prefix", path.stem, "--object-list", str(path)]

    def first_objects(self, load: Load, count: int, prefix: str = "") -> list[str]:
        path, subset = self.object_list(load, prefix), self.folder / "subset.objects"
        subset.write_text("".join(path.read_text().splitlines(keepends=True)[:count]))
        return ["--prefix", path.stem, "--object-list", str(subset)]

    def command(self, load: Load, report: Path, *arguments: str) -> list[str]:
        command = [
            str(self.bench), "load", "--endpoints", str(self.folder / "endpoints.json"), "--api", self.api,
            "--json", str(report), "--keep", "--quickack", "--verify", "sampled", "--objects", "0",
            "--size", str(load.size), "--concurrency", str(load.concurrency), *arguments,
        ]
        if load.crc32:
            # Without TLS, boto3 also signs the SHA-256 of the body.
            command += ["--checksum", "crc32", *([] if load.https else ["--signed-payload"])]
        return command

    def client(self, load: Load, *arguments: str) -> dict[str, Any]:
        """Runs kodiak-bench once and returns its figures. Any failed request fails the load."""
        report = self.folder / "report.json"
        report.unlink(missing_ok=True)
        command = self.command(load, report, *arguments)
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise LoadFailed(f"kodiak-bench did not finish within {TIMEOUT_SECONDS} s") from None
        if not report.exists():
            raise LoadFailed(" ".join(done.stderr.split())[-400:] or f"kodiak-bench exited with {done.returncode}")
        run: dict[str, Any] = json.loads(report.read_text())["runs"][0]
        if run["faults"]:
            raise LoadFailed("{count} × {operation} {kind}: {example}".format(**run["faults"][0]))
        if done.returncode:
            raise LoadFailed("no operation completed")
        return run
