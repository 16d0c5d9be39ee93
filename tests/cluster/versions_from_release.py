"""Versioned buckets during a rolling upgrade from KODIAK_RELEASED. Only `make rolling-upgrade` runs this file."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from conftest import SEED
from load import S3, Load, content
from machines import KODIAK

BUCKET = "load"
#: Operations between one restart and the next.
OPERATIONS = 100
INCREMENTS = 15


def clients(cluster):
    return [S3(machine.endpoints).client for machine in cluster.machines]


def exercise(cluster, versions):
    """Adds a version and deletes an old one through each node. Every node must then have the same ones."""
    for s3 in clients(cluster):
        for _ in range(2):
            data = content("kept", list(versions)[-1:])
            versions[s3.put_object(Bucket=BUCKET, Key="kept", Body=data)["VersionId"]] = data
        old = list(versions)[-2]
        s3.delete_object(Bucket=BUCKET, Key="kept", VersionId=old)
        del versions[old]
    for s3 in clients(cluster):
        listed = s3.list_object_versions(Bucket=BUCKET, Prefix="kept")["Versions"]
        assert [version["VersionId"] for version in listed] == list(reversed(versions))
        assert s3.head_object(Bucket=BUCKET, Key="kept")["VersionId"] == listed[0]["VersionId"]
        for version, data in versions.items():
            assert s3.get_object(Bucket=BUCKET, Key="kept", VersionId=version)["Body"].read() == data


def increment(s3):
    done = 0
    while done < INCREMENTS:
        read = s3.get_object(Bucket=BUCKET, Key="counter")
        try:
            s3.put_object(Bucket=BUCKET, Key="counter", Body=str(int(read["Body"].read()) + 1), IfMatch=read["ETag"])
            done += 1
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] in (409, 412), error


@pytest.mark.machines(3, binary=os.environ["KODIAK_RELEASED"])
def test_versions_survive_a_rolling_upgrade_and_no_update_is_lost_afterwards(cluster):
    cluster.machines[0].wait_until_filled()
    load, versions = Load(cluster.machines, SEED, workers=2, bucket=BUCKET), {}
    s3 = clients(cluster)[0]
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=BUCKET, Key="counter", Body="0")
    with load:
        exercise(cluster, versions)
        for machine in cluster.machines:
            machine.stop()
            machine.binary = KODIAK
            load.go_on(OPERATIONS // 3)
            machine.up()
            machine.wait_until_filled()
            load.go_on(OPERATIONS)
            exercise(cluster, versions)
    with ThreadPoolExecutor() as pool:
        list(pool.map(increment, clients(cluster)))
    assert int(s3.get_object(Bucket=BUCKET, Key="counter")["Body"].read()) == 3 * INCREMENTS
