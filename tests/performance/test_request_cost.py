"""Compares the instructions and allocations of a 4 KiB PUT and GET with counts.json. Needs a release build.

Callgrind counts all threads from the start of one request to the start of the next. Requests during which a background
worker ran are left out. The lowest decile of the rest excludes other periodic work.
`KODIAK_RECORD=1 make request-cost` records new counts.
"""

import json
import os
import platform
import re
import statistics
import subprocess
from pathlib import Path

import pytest

RECORDED = Path(__file__).with_name("counts.json")
REQUESTS = 300
SAMPLES = 50
TOLERANCE = 0.04
WORKER = "<kodiak_store::store::workers::Worker>::"
HANDLER = "<kodiak_proxy::s3::S3Front as kodiak_proxy::http::Front>::handle"
ALLOCATION = re.compile(r"^cfn=(?:malloc|calloc|realloc|\S*__rust_(?:alloc|alloc_zeroed|realloc))\ncalls=(\d+)", re.M)
# With PR_GET_AUXV, rustix would find the vDSO, which Valgrind has unmapped.
WITHOUT_PRCTL = ["strace", "-Df", "-o/dev/null", "--seccomp-bpf", "-etrace=prctl", "-einject=prctl:error=EINVAL"]
CALLGRIND = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no", "--dump-line=no"]
UP = ["up", "--data=data", "--devices=1", "--listen=127.0.0.1:0", "--services=none"]


def send(programs, folder, operation, *amount):
    load = [programs / "kodiak-bench", "load", "--endpoints=data/endpoints.json", "--object-list=objects"]
    options = ["--size=4KiB", "--concurrency=1", "--warmup=0", "--objects=0", "--op", operation, *amount]
    subprocess.run([*load, *options], cwd=folder, check=True)


def create_store(kodiak, folder, objects):
    """Fills the store in one start: each further table file in the index adds about 2% to a request."""
    folder.mkdir()
    subprocess.run([kodiak, *UP, "--detach"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    try:
        if objects:
            send(kodiak.parent, folder, "put", f"--count={objects}")
    finally:
        subprocess.run([kodiak, "down", "--data=data"], cwd=folder, check=True)
    # Account totals are otherwise updated every 100 ms, which can be once per request under Callgrind.
    settings = folder / "data/kodiak.toml"
    throttled, replaced = re.subn(r"^queue_rate = .*", "queue_rate = 1", settings.read_text(), flags=re.M)
    assert replaced == 1
    settings.write_text(throttled)


def measure(programs, folder, operation, *amount):
    counts = {"instructions": [], "allocations": []}
    send(programs, folder, operation, *amount)
    dumps = list(folder.glob("dump.*"))
    assert len(dumps) >= REQUESTS, f"{HANDLER} was not called for each request"
    for dump in dumps:
        if WORKER not in (text := dump.read_text()):
            counts["instructions"].append(int(re.search(r"^totals: (\d+)", text, re.M)[1]))
            counts["allocations"].append(sum(map(int, ALLOCATION.findall(text))))
        dump.unlink()
    assert len(counts["instructions"]) >= SAMPLES, "the machine is too busy: background work ran during most requests"
    return {f"{operation} {name}": round(statistics.quantiles(values, n=10)[0]) for name, values in counts.items()}


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the counts are for x86-64")
def test_small_requests_cost_what_was_recorded(tmp_path):
    kodiak = Path(os.environ["KODIAK"])
    profiler = [*WITHOUT_PRCTL, *CALLGRIND, f"--dump-before={HANDLER}", "--callgrind-out-file=dump"]
    command = [*profiler, kodiak, *UP]

    def run(operation, amount, objects):
        folder = tmp_path / operation
        create_store(kodiak, folder, objects)
        with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL) as server:
            try:
                assert any(b" serving " in line for line in server.stderr), "the server did not start"
                subprocess.run(["vgdb", f"--pid={server.pid}", "instrumentation", "on"], check=True)
                return measure(kodiak.parent, folder, operation, amount)
            finally:
                server.terminate()
                server.communicate()

    counts = run("put", f"--count={REQUESTS}", objects=0) | run("get", "--passes=1", objects=REQUESTS)
    if os.environ.get("KODIAK_RECORD"):
        RECORDED.write_text(json.dumps(counts, indent=2) + "\n")
    print(counts)
    assert all(counts.values())
    assert counts == pytest.approx(json.loads(RECORDED.read_text()), rel=TOLERANCE)
