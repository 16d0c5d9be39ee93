"""The blocks of interrupted uploads are marked, and deleted days later. An implausible share needs the operator."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from operator import sub

import pytest
from framework import wait_until
from stores import DAY, assert_stored, cluster, fault, faulty, fill, findings, metric

MIB = 1 << 20
HOUR = 3600
B = {"Bucket": "versions"}


def segments_in(*folders):
    segments = [segment for folder in folders for segment in folder.rglob("*.vol")]
    assert segments
    return segments


def bytes_of(segments):
    """A segment that compaction has removed counts as empty."""
    total = 0
    for segment in segments:
        with suppress(FileNotFoundError):
            total += segment.stat().st_blocks * 512
    return total


def allocated_bytes(*folders):
    return bytes_of(segments_in(*folders))


def kill_during_uploads(node, paths, size):
    """Kills the node when it has stored an average of `size` bytes for each path."""
    is_killed = threading.Event()

    def body():
        yield random.Random(0).randbytes(size * 3 // 2)
        is_killed.wait()

    def written():
        return metric(node, "kodiak_device_written_bytes_total")

    enough = written() + size * len(paths)
    with ThreadPoolExecutor(len(paths)) as pool:
        uploads = [pool.submit(node.swift(), "PUT", path, data=body()) for path in paths]
        try:
            wait_until("the uploads' blocks are stored", written, accept=lambda it: it >= enough)
        finally:
            node.kill()
            is_killed.set()
    assert all(upload.exception() for upload in uploads)


def restart_at(seconds, *nodes):
    """Restarts the nodes with their clocks, and those of their commands, this far ahead."""
    for node in nodes:
        node.kill()
        fault(node, clock=seconds)
        node.wrapper = ("env", *(f"{name}={value}" for name, value in faulty(node).items()))
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: node.up(), nodes))


def confirm(node):
    """Returns what was confirmed. The command also starts a pass of every collector."""
    done = node.cli("check", "--confirm-cleanup", "--json", check=False)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)["confirmed_cleanups"]


def collect(node, *others):
    """Has every node make a pass, and confirms nothing. Returns the blocks deleted since the nodes started."""

    def passes():
        return [passes_of(it) for it in (node, *others)]

    devices = wait_until("the collectors run", lambda: collectors(node))
    before = passes()
    assert confirm(node) == []
    wait_until("the passes end", passes, accept=lambda now: min(map(sub, now, before)) >= devices)
    return sum(metric(it, "kodiak_garbage_blocks_total") for it in (node, *others))


def passes_of(node):
    return metric(node, "kodiak_job_passes_total", 'job="garbage"')


def collectors(node):
    lines = node.health("/metrics").text.splitlines()
    return sum(line.startswith("kodiak_job_passes_total") and 'job="garbage"' in line for line in lines)


def start_and_sweep(node):
    node.up()
    wait_until("the sweeper has ended", lambda: "found orphaned blocks" in node.log_text())


def upload_parts(s3, key, body):
    """Returns the arguments that complete the upload."""
    upload = {**B, "Key": key, "UploadId": s3.create_multipart_upload(**B, Key=key)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=body)["ETag"]
    return {**upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}


def test_an_interrupted_upload_is_freed_after_three_days_and_all_versions_and_parts_stay(new_node):
    """With one replica, only the sweeper at a start can tell that a block of a versioned bucket is orphaned."""
    node = new_node().up("--services", "none")
    s3 = node.s3()
    s3.create_bucket(**B)
    s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    bodies = [random.Random(seed).randbytes(MIB) for seed in range(4)]
    versions = {s3.put_object(**B, Key="key", Body=body)["VersionId"]: body for body in bodies[:2]}
    s3.complete_multipart_upload(**upload_parts(s3, "completed", bodies[2]))
    unfinished = upload_parts(s3, "unfinished", bodies[3])
    kill_during_uploads(node, ["/versions/key"], 32 * MIB)

    start_and_sweep(node)
    assert collect(node) == 0
    restart_at(3 * DAY - HOUR, node)
    # The next start begins new segments, and any background write preallocates 64 MiB in one of them.
    with_upload = segments_in(node.folder)
    assert collect(node) == 0 and bytes_of(with_upload) >= 36 * MIB

    restart_at(3 * DAY + HOUR, node)
    wait_until("the space is free", lambda: collect(node) and bytes_of(with_upload) < 20 * MIB, interval=1)

    # S3 refuses a signature from another day.
    restart_at(0, node)
    s3 = node.s3()
    s3.complete_multipart_upload(**unfinished)
    assert {it["VersionId"] for it in s3.list_object_versions(**B, Prefix="key")["Versions"]} == set(versions)
    for version, body in versions.items():
        assert s3.get_object(**B, Key="key", VersionId=version)["Body"].read() == body
    assert [s3.get_object(**B, Key=key)["Body"].read() for key in ("completed", "unfinished")] == bodies[2:]


@pytest.mark.long
def test_a_full_disk_is_cleaned_up_an_hour_after_the_operator_has_confirmed(new_node, disk):
    device = disk("device", 256)
    node = new_node().up("--services", "none", "--device", device)
    objects = fill(node, count=8)
    kill_during_uploads(node, [f"/filled/half-{number}" for number in range(8)], 8 * MIB)

    start_and_sweep(node)
    assert collect(node) == 0
    assert "kodiak check --confirm-cleanup" in findings(node)["cleanup-held"]
    with pytest.raises(OSError, match="No space"), (device / "other").open("wb", buffering=0) as other:
        while True:
            other.write(bytes(MIB))

    restart_at(2 * HOUR, node)
    wait_until("the device is full and held", lambda: {"device-full", "cleanup-held"} <= set(findings(node)))
    assert allocated_bytes(device) >= 64 * MIB
    assert "belong to no object" in confirm(node)[0]

    wait_until("the space is free", lambda: allocated_bytes(device), accept=lambda it: it < 20 * MIB)
    assert "cleanup-held" not in findings(node)
    assert_stored(node, objects)


@pytest.mark.long
def test_a_cluster_holds_an_implausible_share_until_one_command_confirms_it_on_all_nodes(new_node):
    nodes = cluster(new_node)
    first, second, _ = nodes
    folders = [node.folder for node in nodes]
    objects = fill(first, count=8)
    kill_during_uploads(first, [f"/filled/half-{number}" for number in range(8)], 8 * MIB)

    restart_at(2 * DAY, *nodes)
    wait_until("the nodes agree on the time", lambda: "clock-wrong" not in findings(first))
    assert collect(*nodes) == 0
    stored = allocated_bytes(*folders)

    # Each collector makes a pass a minute after the start.
    restart_at(20 * DAY, *nodes)
    wait_until("the passes end", lambda: all(map(passes_of, nodes)), interval=1)
    assert allocated_bytes(*folders) > stored - 4 * MIB
    assert findings(second)["cleanup-held"].count("belong to no object") == 3

    assert len(confirm(second)) == 3
    wait_until("the space is free", lambda: allocated_bytes(*folders), accept=lambda it: it < 24 * MIB)
    assert "cleanup-held" not in findings(second)
    assert_stored(first, objects)
