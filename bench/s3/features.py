#!/usr/bin/env python3
"""Measures what policies, sessions, logging and encryption cost, and compares a plain bucket with another build.

All variants run at once and take short turns, so that changes in the host's speed affect them alike. Each round gives a
ratio to the plain bucket, and the report shows the medians and quartiles.
"""

import argparse
import contextlib
import json
import shutil
import statistics
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from identities import CALLERS, endpoints_of

BUCKET = "bench"
SMALL = ["--size", "4KiB", "--concurrency", "64"]
LARGE = ["--size", "8MiB", "--concurrency", "8"]
TURN = ["--warmup", "0.1s", "--duration", "0.4s"]
ONE_CLIENT = "PUT 4 KiB x 1"
LOADS = {
    "GET 4 KiB": ["--op", "get", "--objects", "2000", *SMALL],
    "PUT 4 KiB": ["--op", "put", *SMALL],
    "GET 8 MiB": ["--op", "get", "--objects", "16", *LARGE],
    "PUT 8 MiB": ["--op", "put", *LARGE],
    ONE_CLIENT: ["--op", "put", "--size", "4KiB", "--concurrency", "1"],
}
# A large PUT is too slow for a turn of fixed length.
LIMITS = dict.fromkeys(LOADS, TURN) | {"PUT 8 MiB": ["--warmup", "0s", "--count", "24"]}
ENCRYPTION = """<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>
<SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"""
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LOGGING = """<BucketLoggingStatus><LoggingEnabled><TargetBucket>logs</TargetBucket><TargetPrefix>bench/</TargetPrefix>
</LoggingEnabled></BucketLoggingStatus>"""


@dataclass(frozen=True)
class Variant:
    name: str
    kodiak: Path
    # Runs the loads whose names contain this.
    loads: str = ""
    subresource: str = ""
    configuration: str = ""


@dataclass(frozen=True)
class Figures:
    rate: float
    cpu_us: float


def policy() -> str:
    """Twenty statements that all apply to the caller's GET. Half fail on the resource, and half on a condition."""
    statements = []
    for number in range(20):
        statement: dict[str, object] = {"Effect": "Deny", "Principal": "*", "Action": ["s3:Get*", "s3:PutObject"]}
        if number % 2:
            statement["Resource"] = f"arn:aws:s3:::{BUCKET}/team-{number}/*"
        else:
            statement["Resource"] = f"arn:aws:s3:::{BUCKET}/*"
            statement["Condition"] = {"IpAddress": {"aws:SourceIp": f"192.0.2.{number}/32"}}
        statements.append(statement)
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def configure(endpoints: dict[str, Any], variant: Variant) -> None:
    swift = endpoints["swift"]
    login = {"X-Auth-User": swift["user"], "X-Auth-Key": swift["key"]}
    with urllib.request.urlopen(urllib.request.Request(swift["auth_url"], headers=login)) as response:
        headers = {"Authorization": f"Bearer {response.headers['X-Auth-Token']}", "Content-Type": "text/plain"}
    for path, body in ("logs", ""), (BUCKET, ""), (f"{BUCKET}?{variant.subresource}", variant.configuration):
        url = f"{endpoints['s3']['url']}/{path}"
        urllib.request.urlopen(urllib.request.Request(url, body.encode(), headers, method="PUT")).close()


@contextlib.contextmanager
def running(variant: Variant, folder: Path) -> Iterator[Path]:
    """Starts a new node, and yields the path of its endpoints.json."""
    data = folder / variant.name
    up = ["up", "-d", "--devices", "1", "--listen", "127.0.0.1:0"]
    subprocess.run([variant.kodiak, *up, "--data", data], check=True, capture_output=True)
    try:
        if variant.subresource:
            configure(json.loads((data / "endpoints.json").read_text()), variant)
        yield data / "endpoints.json"
    finally:
        subprocess.run([variant.kodiak, "down", "--data", data], check=True, capture_output=True)
        shutil.rmtree(data)


def measure(bench: Path, endpoints: Path, load: str) -> Figures:
    prefix, report = f"load-{list(LOADS).index(load)}", endpoints.with_name("report.json")
    place = ["--endpoints", str(endpoints), "--bucket", BUCKET, "--prefix", prefix, "--keep"]
    objects = ["--object-list", str(endpoints.with_name(prefix)), "--verify", "sampled"]
    command = [str(bench), "load", *place, *objects, "--json", str(report), *LOADS[load], *LIMITS[load]]
    subprocess.run(command, check=True, capture_output=True)
    run = json.loads(report.read_text())["runs"][0]
    if run["errors"]:
        raise SystemExit(f"{load} with {endpoints}: {run['errors']} requests failed")
    return Figures(run["operations_per_second"], run["server_cpu_us_per_operation"])


def run_round(bench: Path, nodes: dict[Variant, Path], loads: list[str]) -> dict[str, dict[str, Figures]]:
    figures: dict[str, dict[str, Figures]] = {variant.name: {} for variant in nodes}
    for load in loads:
        for variant, endpoints in nodes.items():
            if variant.loads in load:
                figures[variant.name][load] = measure(bench, endpoints, load)
    return figures


def summary(ratios: list[float]) -> str:
    low, median, high = statistics.quantiles(ratios, method="inclusive") if len(ratios) > 1 else ratios * 3
    return f"{median:.2f} ({low:.2f} to {high:.2f})"


def report(name: str, rounds: list[dict[str, Figures]], plain: list[dict[str, Figures]]) -> None:
    for load in rounds[0]:
        pairs = [(own[load], base[load]) for own, base in zip(rounds, plain, strict=True)]
        rate = statistics.median(own.rate for own, _ in pairs)
        cpu = statistics.median(own.cpu_us for own, _ in pairs)
        rates = summary([own.rate / base.rate for own, base in pairs])
        costs = summary([own.cpu_us / base.cpu_us for own, base in pairs])
        print(f"{name:12}{load:14}{rate:9.0f}/s{cpu:9.1f} us   rate {rates}   CPU {costs}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with kodiak and kodiak-bench")
    parser.add_argument("--before", type=Path, help="another kodiak binary to compare with")
    parser.add_argument("--rounds", type=int, default=20)
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--access", action="store_true", help="only 4 KiB objects, without bucket policy and encryption")
    only.add_argument("--versioned", action="store_true", help="only versioned 4 KiB PUTs, from 64 clients and from 1")
    given = parser.parse_args()
    kodiak = given.programs.resolve() / "kodiak"
    plain = Variant("plain", kodiak)
    variants = [plain, *([Variant("before", given.before.resolve())] if given.before else [])]
    variants.append(Variant("logging", kodiak, "GET 4 KiB", "logging", LOGGING))
    if not given.access:
        variants.append(Variant("policy", kodiak, "GET 4 KiB", "policy", policy()))
        variants.append(Variant("encrypted", kodiak, "", "encryption", ENCRYPTION))
    loads = [load for load in LOADS if load != ONE_CLIENT and ("4 KiB" in load or not given.access)]
    if given.versioned:
        variants = [plain, Variant("versioned", kodiak, "", "versioning", VERSIONING)]
        if given.before:
            variants.append(Variant("before", given.before.resolve(), "", "versioning", VERSIONING))
        loads = ["PUT 4 KiB", ONE_CLIENT]
    bench, rounds = given.programs / "kodiak-bench", []
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-s3-", dir="/var/tmp")))
        nodes = [(variant, stack.enter_context(running(variant, folder))) for variant in variants]
        # These read the plain node's objects, so only the key differs.
        for caller in () if given.versioned else CALLERS:
            nodes.append((Variant(caller, kodiak, "GET 4 KiB"), endpoints_of(caller, dict(nodes)[plain], BUCKET)))
        # The first round only creates the objects and fills the caches.
        run_round(bench, dict(nodes), loads)
        for number in range(given.rounds):
            first = number % len(nodes)
            rounds.append(run_round(bench, dict(nodes[first:] + nodes[:first]), loads))
    for variant, _ in nodes:
        report(variant.name, [one[variant.name] for one in rounds], [one["plain"] for one in rounds])


if __name__ == "__main__":
    main()
