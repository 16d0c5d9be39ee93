"""Object lock and lifecycle rules across the nodes of a cluster."""

import concurrent.futures
import datetime
import json
import re

import boto3
import pytest
from botocore.exceptions import ClientError
from machines import wait_for

RETENTION = {"Mode": "COMPLIANCE", "RetainUntilDate": datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)}


def connect(machine):
    s3 = machine.endpoints["s3"]
    return boto3.client(
        "s3",
        endpoint_url=s3["url"],
        region_name=s3["region"],
        aws_access_key_id=s3["access_key"],
        aws_secret_access_key=s3["secret_key"],
    )


def outcome(call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


@pytest.mark.machines(3)
def test_a_lock_holds_on_every_node_and_against_a_racing_delete(cluster):
    clients = first, second, third = [connect(machine) for machine in cluster.machines]
    first.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        for number in range(60):
            named = {"Bucket": "locked", "Key": f"race-{number}"}
            version = named | {"VersionId": third.put_object(Body=b"content", **named)["VersionId"]}
            is_current = number % 2 == 0
            if not is_current:
                third.put_object(**named)
            lock = pool.submit(outcome, first.put_object_retention, Retention=RETENTION, **version)
            delete = pool.submit(outcome, second.delete_object, **version)
            if lock.result() == "ok":
                assert delete.result() == "AccessDenied"
                assert third.get_object(**(named if is_current else version))["Body"].read() == b"content"
            else:
                assert lock.result() in ("NoSuchVersion", "NoSuchKey", "OperationAborted")
                assert (delete.result(), outcome(third.get_object, **version)) == ("ok", "NoSuchVersion")
    default = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    first.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=default)
    versions = [client.put_object(Bucket="locked", Key="k")["VersionId"] for client in clients]
    cluster.machines[0].kill()
    for client in (second, third):
        for version in versions:
            assert outcome(client.delete_object, Bucket="locked", Key="k", VersionId=version) == "AccessDenied"


@pytest.mark.machines(3)
def test_nodes_share_the_lifecycle_scans_and_take_over(cluster):
    for machine in cluster.machines:
        machine.stop()
        settings = machine.data / "kodiak.toml"
        text = re.sub(r"^\[proxy\.lifecycle\]\n([^\[\n].*\n|\n)*", "", settings.read_text(), flags=re.MULTILINE)
        settings.write_text(text + "\n[proxy.lifecycle]\nday = 2\n")
        machine.up()
    first = cluster.machines[0]
    first.wait_until_filled()
    s3, buckets = connect(first), [f"bucket-{number}" for number in range(20)]
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}
    for bucket in buckets:
        s3.create_bucket(Bucket=bucket)
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules)

    def fill_and_expire():
        for bucket in buckets:
            s3.put_object(Bucket=bucket, Key="k")
        wait_for("all objects have expired", lambda: not any(s3.list_objects_v2(Bucket=b)["KeyCount"] for b in buckets))

    def deleted():
        members = json.loads(first.kodiak("cluster", "status", "--data", first.data, "--json", "--jobs"))["members"]
        return [job["total"]["changed"] for member in members for job in member["jobs"] if job["device"] == "lifecycle"]

    fill_and_expire()
    wait_for("every delete is counted", lambda: sum(deleted()) == len(buckets))
    assert max(deleted()) < len(buckets)
    cluster.machines[1].kill()
    fill_and_expire()
