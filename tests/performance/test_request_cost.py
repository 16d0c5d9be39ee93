"""Compares the cost of small and large PUTs and GETs, and of a volume's flush, with counts.json. Needs a release build.

Callgrind counts all threads from the start of one request to the start of the next. Small requests during which a
background worker ran are left out. The lowest decile of the rest excludes other periodic work.
`KODIAK_RECORD=1 make request-cost` records new counts.
"""

import json
import os
import platform
import re
import statistics
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from framework import wait_until, wait_until_available

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="the counts are for x86-64")

RECORDED = Path(__file__).with_name("counts.json")
REQUESTS = 300
SAMPLES = 50
LARGE_REQUESTS = 12
TOLERANCE = 0.04
WORKER = "<kodiak_store::store::workers::Worker>::"
HANDLER = "<kodiak_proxy::s3::S3Front as kodiak_proxy::http::Front>::handle"
FLUSH = "<kodiak_blocks::chunks::editor::Editor as kodiak_blocks::nbd::Device>::flush"
ALLOCATION = re.compile(r"^cfn=(?:malloc|calloc|realloc|\S*__rust_(?:alloc|alloc_zeroed|realloc))\ncalls=(\d+)", re.M)
# With PR_GET_AUXV, rustix would find the vDSO, which Valgrind has unmapped.
WITHOUT_PRCTL = ["strace", "-Df", "-o/dev/null", "--seccomp-bpf", "-etrace=prctl", "-einject=prctl:error=EINVAL"]
CALLGRIND = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no", "--dump-line=no"]
UP = ["up", "--data=data", "--devices=1", "--listen=127.0.0.1:0", "--services=none"]


def send(programs, folder, operation, *amount):
    load = [programs / "kodiak-bench", "load", "--endpoints=data/endpoints.json", "--object-list=objects"]
    options = ["--concurrency=1", "--warmup=0", "--objects=0", "--duration=300s", "--op", operation, *amount]
    subprocess.run([*load, *options], cwd=folder, check=True)


def create_store(kodiak, folder, size, objects):
    """Fills the store in one start: each further table file in the index adds about 2% to a request."""
    folder.mkdir()
    subprocess.run([kodiak, *UP, "--detach"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    try:
        if objects:
            send(kodiak.parent, folder, "put", f"--size={size}", f"--count={objects}")
    finally:
        subprocess.run([kodiak, "down", "--data=data"], cwd=folder, check=True)
    throttle_totals(folder / "data/kodiak.toml")


def throttle_totals(settings):
    """Account totals are otherwise updated every 100 ms, which can be once per request under Callgrind."""
    throttled, replaced = re.subn(r"^queue_rate = .*", "queue_rate = 1", settings.read_text(), flags=re.M)
    assert replaced == 1
    settings.write_text(throttled)


@contextmanager
def profiled(folder, function, *arguments):
    """Runs a node, and writes a file `dump.N` before each call of a function."""
    profiler = [*WITHOUT_PRCTL, *CALLGRIND, f"--dump-before={function}", "--callgrind-out-file=dump"]
    command = [*profiler, os.environ["KODIAK"], *arguments]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL) as server:
        try:
            assert any(b" serving " in line for line in server.stderr), "the server did not start"
            subprocess.run(["vgdb", f"--pid={server.pid}", "instrumentation", "on"], check=True)
            yield
        finally:
            server.terminate()
            server.communicate()


def read_dumps(folder, requests):
    dumps = [dump.read_text() for dump in folder.glob("dump.*")]
    assert len(dumps) >= requests, "the function that separates the requests was not called for each of them"
    return dumps


def instructions(dump):
    return int(re.search(r"^totals: (\d+)", dump, re.M)[1])


def small_costs(name, dumps):
    dumps = [dump for dump in dumps if WORKER not in dump]
    assert len(dumps) >= SAMPLES, "the machine is too busy: background work ran during most requests"
    allocations = [sum(map(int, ALLOCATION.findall(dump))) for dump in dumps]
    counts = {"instructions": map(instructions, dumps), "allocations": allocations}
    return {f"{name} {what}": round(statistics.quantiles(values, n=10)[0]) for what, values in counts.items()}


def object_dumps(folder, operation, size, requests):
    kodiak = Path(os.environ["KODIAK"])
    create_store(kodiak, folder, size, objects=requests if operation == "get" else 0)
    amount = "--passes=1" if operation == "get" else f"--count={requests}"
    with profiled(folder, HANDLER, *UP):
        send(kodiak.parent, folder, operation, f"--size={size}", amount)
        return read_dumps(folder, requests)


def check(counts):
    recorded = json.loads(RECORDED.read_text())
    if os.environ.get("KODIAK_RECORD"):
        recorded |= counts
        RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
    print(counts)
    assert all(counts.values())
    assert counts == pytest.approx({name: recorded[name] for name in counts}, rel=TOLERANCE)


@pytest.mark.parametrize("operation", ["put", "get"])
def test_small_requests_cost_what_was_recorded(tmp_path, operation):
    check(small_costs(operation, object_dumps(tmp_path / operation, operation, "4KiB", REQUESTS)))


@pytest.mark.parametrize("operation", ["put", "get"])
def test_large_requests_cost_what_was_recorded(tmp_path, operation):
    """Their allocations depend on how the kernel divides the stream, so only their instructions are compared."""
    dumps = object_dumps(tmp_path / operation, operation, "8MiB", LARGE_REQUESTS)
    # The client's first requests only look at the bucket, and the last request has no dump yet.
    requests = sorted(map(instructions, dumps))[-(LARGE_REQUESTS - 2) :]
    check({f"large {operation} instructions": requests[0]})


def test_a_flushed_write_to_a_volume_costs_what_was_recorded(new_node, tmp_path):
    node = new_node().up("--services", "identity,volume", "--devices", 3, "--erasure=2+1")
    cinder = node.cinder(node.admin_token())
    cinder.create("/types", volume_type={"name": "store", "extra_specs": {"volume_backend_name": "store"}})
    volume = cinder.create("/volumes", volume={"size": 1, "volume_type": "store"})["id"]
    wait_until_available(cinder, "volume", volume)
    attachment = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "n1"}})
    export = attachment["connection_info"]
    node.stop()
    throttle_totals(node.config)

    def qemu_io(*commands):
        uri = "nbd+unix:///{export}?socket={socket}".format_map(export)
        command = ["qemu-io", "--format=raw", "--cache=writeback", uri]
        return subprocess.run(command, input="\n".join(commands), text=True, stdout=subprocess.DEVNULL).returncode

    with profiled(tmp_path, FLUSH, "up", "--data", node.folder):
        wait_until("the volume is exported again", lambda: qemu_io("read 0 4k") == 0)
        assert qemu_io(*(f"write {number * 4}k 4k\nflush" for number in range(REQUESTS))) == 0
        # The node also flushes a quiet volume now and then, which stores nothing.
        dumps = [dump for dump in read_dumps(tmp_path, REQUESTS) if "put_internal" in dump or "Register" in dump]
    check(small_costs("flush", dumps))
