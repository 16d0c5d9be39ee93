"""A policy change, a new key and a revocation hold on every node as soon as the request returns."""

import json
import time
from datetime import datetime

import boto3
import pytest
import requests
from botocore.config import Config
from botocore.exceptions import ClientError


def client(machine, key=None, signature="s3v4"):
    s3 = machine.endpoints["s3"]
    key = key or s3
    credentials = {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}
    config = Config(signature_version=signature)
    return boto3.client("s3", s3["region"], endpoint_url=s3["url"], config=config, **credentials)


def reads(clients):
    """The result of a read through each client."""
    results = []
    for s3 in clients:
        try:
            results.append(s3.get_object(Bucket="shared", Key="a")["Body"].read().decode())
        except ClientError as error:
            results.append(error.response["Error"]["Code"])
    return results


@pytest.mark.machines(3)
def test_policies_and_keys_hold_on_every_node(cluster):
    first, second, third = cluster.machines
    owners = [client(machine) for machine in cluster.machines]
    owners[0].create_bucket(Bucket="shared")
    owners[0].put_object(Bucket="shared", Key="a", Body=b"content")
    key = json.loads(first.kodiak("key", "create", "--data", first.data, "--bucket", "shared", "--json"))
    holders = [client(machine, key) for machine in cluster.machines]
    assert reads(owners + holders) == ["content"] * 6
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::shared/*"}
    owners[1].put_bucket_policy(Bucket="shared", Policy=json.dumps({"Statement": deny}))
    assert reads(owners + holders) == ["AccessDenied"] * 6
    owners[2].delete_bucket_policy(Bucket="shared")
    assert reads(owners + holders) == ["content"] * 6
    # The node that misses the revocation must not accept the key after it returns.
    third.stop()
    second.kodiak("key", "revoke", "--data", second.data, key["access_key"])
    assert reads(holders[:2]) == ["InvalidAccessKeyId"] * 2
    third.up()
    assert reads(holders) == ["InvalidAccessKeyId"] * 3


@pytest.mark.machines(3)
def test_a_key_and_its_presigned_urls_expire_on_every_node(cluster):
    first = cluster.machines[0]
    client(first).create_bucket(Bucket="shared")
    client(first).put_object(Bucket="shared", Key="a", Body=b"content")
    key = json.loads(first.kodiak("key", "create", "--data", first.data, "--bucket=shared", "--expires=20s", "--json"))
    holders = [client(machine, key, version) for machine in cluster.machines for version in ("s3", "s3v4")]
    urls = [s3.generate_presigned_url("get_object", {"Bucket": "shared", "Key": "a"}) for s3 in holders]
    forms = [s3.generate_presigned_post("shared", "b") for s3 in holders]

    def presigned():
        posts = [requests.post(form["url"], form["fields"], files={"file": b"x"}, timeout=60) for form in forms]
        return posts + [requests.get(url, timeout=60) for url in urls]

    assert reads(holders) == ["content"] * 6 and all(response.ok for response in presigned())
    time.sleep(max(0, datetime.fromisoformat(key["expires"]).timestamp() - time.time()))
    assert reads(holders) == ["InvalidAccessKeyId"] * 6
    assert all(it.status_code == 403 and f"expired at {key['expires']}" in it.text for it in presigned())
