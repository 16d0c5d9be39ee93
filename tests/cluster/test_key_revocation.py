"""A policy change, a new key and a revocation hold on every node as soon as the request returns."""

import json

import boto3
import pytest
from botocore.exceptions import ClientError


def client(machine, key=None):
    s3 = machine.endpoints["s3"]
    key = key or s3
    credentials = {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}
    return boto3.client("s3", s3["region"], endpoint_url=s3["url"], **credentials)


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
