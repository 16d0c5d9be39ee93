"""With one replica, the garbage collector skips versioned buckets. The next start frees their orphaned blocks."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

from framework import wait_until
from stores import metric

MIB = 1 << 20
B = {"Bucket": "versions"}


def allocated_bytes(node):
    segments = list(node.folder.rglob("*.vol"))
    assert segments
    return sum(segment.stat().st_blocks for segment in segments) * 512


def kill_during_upload(node, path, size):
    """Kills the node when it has stored `size` bytes of an upload that has not ended."""
    is_killed = threading.Event()

    def body():
        yield random.Random(0).randbytes(2 * size)
        is_killed.wait()

    def written():
        return metric(node, "kodiak_device_written_bytes_total")

    before = written()
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(node.swift(), "PUT", path, data=body())
        try:
            wait_until("the upload's blocks are stored", written, accept=lambda it: it >= before + size)
        finally:
            node.kill()
            is_killed.set()
    assert upload.exception()


def test_a_start_frees_an_interrupted_upload_and_keeps_all_versions(new_node):
    node = new_node().up("--services", "none")
    s3 = node.s3()
    s3.create_bucket(**B)
    s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    bodies = [random.Random(seed).randbytes(2 * MIB) for seed in (1, 2)]
    versions = {s3.put_object(**B, Key="key", Body=body)["VersionId"]: body for body in bodies}

    kill_during_upload(node, "/versions/key", 32 * MIB)
    assert allocated_bytes(node) >= 36 * MIB

    s3 = node.up().s3()
    wait_until("the upload's space is free", lambda: allocated_bytes(node), accept=lambda it: it < 20 * MIB)
    assert {it["VersionId"] for it in s3.list_object_versions(**B)["Versions"]} == set(versions)
    for version, body in versions.items():
        assert s3.get_object(**B, Key="key", VersionId=version)["Body"].read() == body
