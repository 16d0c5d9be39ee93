"""A standalone node acknowledges a small versioned PUT while its journal record is the only copy."""

import contextlib
import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError
from framework import wait_until

BUCKET = "versions"
CLIENTS = 8
#: The size of each key's first version. All second versions together are smaller.
FIRST = 16_000
SECOND = 4


def body(key, size):
    return random.Random(f"{key} {size}").randbytes(size)


def kill_during_puts(node):
    """Returns the key, id and size of each acknowledged version."""
    s3 = node.s3()
    acknowledged = set()

    def write(client):
        with contextlib.suppress(BotoCoreError):
            for number, size in itertools.product(range(400), (FIRST, SECOND)):
                key = f"{client}/{number}"
                response = s3.put_object(Bucket=BUCKET, Key=key, Body=body(key, size))
                acknowledged.add((key, response["VersionId"], size))

    with ThreadPoolExecutor(CLIENTS) as pool:
        writers = [pool.submit(write, client) for client in range(CLIENTS)]
        try:
            wait_until("enough PUTs succeed", lambda: len(acknowledged) >= 200 or any(it.done() for it in writers))
        finally:
            node.kill()
    for writer in writers:
        writer.result()
    assert len(acknowledged) >= 200
    return acknowledged


def listed(s3, operation, field):
    return [entry for page in s3.get_paginator(operation).paginate(Bucket=BUCKET) for entry in page[field]]


def test_acknowledged_versions_survive_a_kill(new_node):
    node = new_node().up("--services", "none")
    node.s3().create_bucket(Bucket=BUCKET)
    node.s3().put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    acknowledged = kill_during_puts(node)
    s3 = node.up().s3()
    swift = node.swift()

    def totals(kind, path):
        headers = swift("HEAD", path).headers
        return int(headers[f"X-{kind}-Object-Count"]), int(headers[f"X-{kind}-Bytes-Used"])

    def bucket_totals():
        return totals("Container", f"/{BUCKET}")

    # This comes first, because a read or a listing would complete what the start has missed.
    wait_until("each first version counts once", bucket_totals, accept=lambda it: it[1] // FIRST == it[0])

    versions = listed(s3, "list_object_versions", "Versions")
    stored = {(it["Key"], it["VersionId"], it["Size"]) for it in versions}
    assert acknowledged <= stored
    assert len(versions) == len(stored) <= len(acknowledged) + CLIENTS
    for key, version, size in stored:
        assert s3.get_object(Bucket=BUCKET, Key=key, VersionId=version)["Body"].read() == body(key, size)

    overwritten = {key for key, _, size in stored if size == SECOND}
    current = sorted({(key, SECOND if key in overwritten else FIRST) for key, _, _ in stored})
    assert [(it["Key"], it["Size"]) for it in versions if it["IsLatest"]] == current
    assert [(it["Key"], it["Size"]) for it in listed(s3, "list_objects_v2", "Contents")] == current

    used = sum(it["Size"] for it in versions)
    wait_until("the bucket's totals are exact", bucket_totals, accept=lambda it: it == (len(current), used))
    wait_until("the account's size is exact", lambda: totals("Account", "")[1], accept=lambda it: it == used)


@pytest.mark.long
def test_a_size_that_a_kill_has_inflated_corrects_itself(new_node):
    def is_inflated(node):
        headers = node.swift()("HEAD", f"/{BUCKET}").headers
        return int(headers["X-Container-Bytes-Used"]) // FIRST > int(headers["X-Container-Object-Count"])

    attempts = itertools.count(1)

    def inflated_node():
        node = new_node(f"n{next(attempts)}").up("--services", "none")
        node.s3().create_bucket(Bucket=BUCKET)
        node.s3().put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
        # With a quota, no PUT is queued, so the next start scans nothing.
        node.swift()("POST", f"/{BUCKET}", headers={"X-Container-Meta-Quota-Bytes": str(1 << 30)})
        kill_during_puts(node)
        if is_inflated(node.up()):
            return node
        node.kill()
        return None

    node = wait_until("a kill interrupts a fold", inflated_node, 300)
    wait_until("each first version counts once", lambda: not is_inflated(node), 300, interval=1)
