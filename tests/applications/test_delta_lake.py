"""Delta Lake, whose commits rely on `If-None-Match`."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow
from deltalake import CommitProperties, DeltaTable, write_deltalake

TABLE = "s3://lake/events"
WRITERS, ROUNDS, ROWS = 4, 5, 1000


def batch(number):
    return pyarrow.table({"id": range(number * ROWS, (number + 1) * ROWS)})


def test_concurrent_commits_lose_no_rows(store):
    options = {
        "AWS_ENDPOINT_URL": store.url,
        "AWS_REGION": store.region,
        "AWS_ACCESS_KEY_ID": store.access_key,
        "AWS_SECRET_ACCESS_KEY": store.secret_key,
        "AWS_ALLOW_HTTP": "true",
        "conditional_put": "etag",
    }

    def ids(version=None):
        return sorted(DeltaTable(TABLE, version, storage_options=options).to_pyarrow_table()["id"].to_pylist())

    def append(writer):
        for number in range(ROUNDS):
            # All writers start from the same version, so they compete for the same commit file.
            table = DeltaTable(TABLE, storage_options=options)
            barrier.wait()
            retries = CommitProperties(max_commit_retries=100)
            write_deltalake(table, batch(1 + writer * ROUNDS + number), mode="append", commit_properties=retries)
            barrier.wait()

    store.s3.create_bucket(Bucket="lake")
    write_deltalake(TABLE, batch(0), storage_options=options)
    barrier = threading.Barrier(WRITERS, timeout=120)
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(append, range(WRITERS)))
    everything = list(range((1 + WRITERS * ROUNDS) * ROWS))
    table = DeltaTable(TABLE, storage_options=options)
    assert table.version() == WRITERS * ROUNDS
    assert ids() == everything
    assert ids(version=0) == everything[:ROWS]

    table.optimize.compact()
    table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
    assert len([name for name in store.sizes("lake") if name.startswith("events/part-")]) == 1
    assert ids() == everything
