"""Three nodes keep serving a key that is overwritten, and objects whose third replica is full."""

import collections
import random
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from framework import run, wait_until

KIB = 1 << 10
MIB = 1 << 20


def body(seed, size):
    return random.Random(seed).randbytes(size)


@pytest.mark.long
@pytest.mark.parametrize(
    ("init", "size"),
    [pytest.param((), 300 * KIB, id="replicas"), pytest.param(("--erasure", "2+1"), 20 * KIB, id="erasure code")],
)
def test_concurrent_overwrites_succeed(new_cluster, init, size):
    cluster = new_cluster(3, init=init, settings={"storage.repair": {"free_after": 0}})
    s3 = cluster[0].s3()
    buckets = ["plain", "encrypted", "suspended"]
    for bucket in buckets:
        s3.create_bucket(Bucket=bucket)
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    s3.put_bucket_encryption(Bucket="encrypted", ServerSideEncryptionConfiguration={"Rules": [rule]})
    for status in "Enabled", "Suspended":
        s3.put_bucket_versioning(Bucket="suspended", VersioningConfiguration={"Status": status})
    bodies = [body(number, size) for number in range(3)]

    def overwrite(node, bucket, content):
        swift = node.swift()
        return collections.Counter(swift.send("PUT", f"/{bucket}/key", data=content).status_code for _ in range(150))

    for bucket in buckets:
        with ThreadPoolExecutor(3) as clients:
            statuses = sum(clients.map(overwrite, cluster, [bucket] * 3, bodies), collections.Counter())
        assert statuses == {201: 450}, bucket

    for bucket in buckets:
        assert s3.get_object(Bucket=bucket, Key="key")["Body"].read() in bodies


@pytest.fixture
def small_cluster(new_node, disk):
    """Three nodes with the default repair settings, each with its own file system of 160 MiB."""
    disks = [disk(f"disk{number}", 160) for number in range(3)]
    nodes = [new_node("n1").init("--part-power", 5, "--zone", 1, "--device", disks[0]).up()]
    for number in 2, 3:
        nodes.append(new_node(f"n{number}").join(nodes[0], "--zone", number, "--device", disks[number - 1]).up())
    nodes[0].cli("cluster", "watch")
    nodes[0].s3().create_bucket(Bucket="kept")
    return nodes, disks


def free(folder):
    return shutil.disk_usage(folder).free


def leave_free(folder, size):
    run("fallocate", "--length", free(folder) - size, folder / "another-program")


@pytest.mark.long
def test_a_full_replica_blocks_no_read_or_delete(small_cluster):
    (first, second, full), disks = small_cluster
    leave_free(disks[2], 15 * MIB)
    # More than the full node's reserve and preallocated space could hold.
    objects = {str(key): body(key, 200 * KIB) for key in range(250)}
    swift = first.swift()
    for key, content in objects.items():
        swift("PUT", f"/kept/{key}", data=content)

    second.stop()
    first.restart()
    for node in first, full:
        wait_until("the nodes see each other", lambda node=node: node.swift().send("HEAD", "/kept").ok)

    s3 = first.s3()
    swift = full.swift()
    for key, content in objects.items():
        assert s3.get_object(Bucket="kept", Key=key)["Body"].read() == content
        assert swift("GET", f"/kept/{key}").content == content
        swift("DELETE", f"/kept/{key}")
    assert s3.list_objects_v2(Bucket="kept")["KeyCount"] == 0


@pytest.mark.long
def test_a_download_through_another_node_outlasts_an_overwrite_on_nearly_full_disks(small_cluster):
    (first, second, _), disks = small_cluster
    content = body(1, 48 * MIB)
    s3 = first.s3()
    s3.put_object(Bucket="kept", Key="read", Body=content)
    s3.put_object(Bucket="kept", Key="unread", Body=body(2, 12 * MIB))
    for folder in disks:
        leave_free(folder, 30 * MIB)

    download = second.s3().get_object(Bucket="kept", Key="read")["Body"]
    start = download.read(MIB)
    # Blocks are freed in the order of their replacement, so "read" has had its turn when "unread" is gone.
    for key in "read", "unread":
        s3.put_object(Bucket="kept", Key=key, Body=b"new")
    wait_until("the unread object is freed", lambda: max(map(free, disks)), accept=lambda it: it > 36 * MIB)

    assert start + download.read() == content
    wait_until("the read object is freed", lambda: min(map(free, disks)), accept=lambda it: it > 70 * MIB)
