"""Encrypted objects, locked objects and limited keys that a release stored."""

from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError
from dataset import assert_same_bytes
from dataset.protected import (
    CUSTOMER_KEY,
    KMS,
    LOCK_CONFIGURATION,
    LOCKED,
    LOCKED_BUCKETS,
    MASTER_KEY,
    RETAIN_UNTIL,
    body,
)

pytestmark = pytest.mark.stores("protected")
READ_ONLY, CHANGED = LOCKED_BUCKETS


@pytest.fixture
def stored(manifest):
    return manifest["protected"]


def denied():
    return pytest.raises(ClientError, match="AccessDenied")


def assert_encrypted(client, key, algorithm):
    """Returns the version of the object's master key."""
    response = client.s3.get_object(Bucket="encrypted", Key=key)
    assert_same_bytes(response["Body"].read(), body(key))
    assert response["ServerSideEncryption"] == algorithm
    assert_same_bytes(client.swift("GET", f"/encrypted/{key}").content, body(key))
    return response["ResponseMetadata"]["HTTPHeaders"]["x-kodiak-key-version"]


def test_objects_with_keys_of_the_keyring(client):
    for key in ("default", "block", "swift", "multipart"):
        assert_encrypted(client, key, "AES256")
    assert assert_encrypted(client, "kms", "aws:kms") != assert_encrypted(client, "kms-rotated", "aws:kms")
    response = client.s3.get_object(Bucket="encrypted", Key="block", Range="bytes=65000-140000")
    assert_same_bytes(response["Body"].read(), body("block")[65000:140001])


def test_object_with_a_customer_key(client):
    assert client.s3.get_object(Bucket="encrypted", Key="customer", **CUSTOMER_KEY)["Body"].read() == body("customer")
    for options in ({}, {**CUSTOMER_KEY, "SSECustomerKey": "x" * 32}):
        with pytest.raises(ClientError) as refusal:
            client.s3.get_object(Bucket="encrypted", Key="customer", **options)
        assert refusal.value.response["ResponseMetadata"]["HTTPStatusCode"] == 400


@pytest.mark.once
def test_encryption_continues(client, deployment, stored):
    client.s3.put_object(Bucket="encrypted", Key="new", Body=body("new"))
    assert assert_encrypted(client, "new", "AES256") == assert_encrypted(client, "default", "AES256")
    deployment.first.cli("keyring", "rotate", MASTER_KEY)
    client.s3.put_object(Bucket="encrypted", Key="new", Body=body("new"), **KMS)
    client.s3.complete_multipart_upload(**stored["pending_upload"])
    used = {key: assert_encrypted(client, key, "aws:kms") for key in ("kms", "kms-rotated", "new", "pending")}
    assert len(set(used.values())) == 3 and used["pending"] == used["kms"]


def test_locks_are_shown(client, manifest, stored):
    assert client.s3.get_object_lock_configuration(Bucket=READ_ONLY)["ObjectLockConfiguration"] == LOCK_CONFIGURATION
    shown = {}
    for key, version in stored["locked"][READ_ONLY].items():
        shown[key] = client.s3.get_object(Bucket=READ_ONLY, Key=key, VersionId=version)
        assert shown[key]["Body"].read() == body(key)
    for key, options in {**LOCKED, "null": LOCKED["governance"]}.items():
        assert {name: shown[key][name] for name in options} == options
    left = shown["default"]["ObjectLockRetainUntilDate"] - datetime.fromtimestamp(manifest["stopped_at"], UTC)
    assert timedelta(days=29) < left <= timedelta(days=30)


def test_locks_are_enforced(client, stored):
    ids = stored["locked"][READ_ONLY]
    for key, version in ids.items():
        with denied():
            client.s3.delete_object(Bucket=READ_ONLY, Key=key, VersionId=version)
        assert client.swift.status("DELETE", f"/{READ_ONLY}/{key}", params={"version-id": version}) == 403
    for key in ("compliance", "held"):
        with denied():
            client.s3.delete_object(Bucket=READ_ONLY, Key=key, VersionId=ids[key], BypassGovernanceRetention=True)


@pytest.mark.once
def test_locks_survive_new_versions_and_can_be_changed(client, stored):
    s3 = client.s3
    names = {key: {"Bucket": CHANGED, "Key": key, "VersionId": it} for key, it in stored["locked"][CHANGED].items()}
    for key, name in names.items():
        s3.put_object(Bucket=CHANGED, Key=key, Body=b"upgraded")
        assert s3.head_object(Bucket=CHANGED, Key=key)["ObjectLockMode"] == "GOVERNANCE"
        assert s3.get_object(**name)["Body"].read() == body(key)
        with denied():
            s3.delete_object(**name)

    longer = {"Mode": "COMPLIANCE", "RetainUntilDate": RETAIN_UNTIL + timedelta(days=1)}
    s3.put_object_retention(**names["compliance"], Retention=longer)
    assert s3.get_object_retention(**names.pop("compliance"))["Retention"] == longer
    s3.put_object_legal_hold(**names["held"], LegalHold={"Status": "OFF"})
    for name in names.values():
        s3.delete_object(**name, BypassGovernanceRetention=True)
        with pytest.raises(ClientError, match="NoSuchVersion"):
            s3.get_object(**name)


def test_limited_keys_keep_their_limits(client, stored):
    writer, reader, revoked = (client.s3_as(**stored["limited_keys"][name]) for name in ("writer", "reader", "revoked"))
    assert writer.get_object(Bucket="limited", Key="app/data")["Body"].read() == body("app/data")
    writer.put_object(Bucket="limited", Key="app/new", Body=b"new")
    assert reader.get_object(Bucket="limited", Key="app/new")["Body"].read() == b"new"
    with denied():
        writer.get_object(Bucket="limited", Key="other")
    with denied():
        reader.put_object(Bucket="limited", Key="other", Body=b"refused")
    with denied():
        reader.get_object(Bucket="objects", Key="one-byte")
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        revoked.get_object(Bucket="limited", Key="other")


@pytest.mark.once
def test_a_stored_key_can_be_revoked(client, deployment, stored):
    key = stored["limited_keys"]["retired"]
    client.s3_as(**key).head_bucket(Bucket="limited")
    assert key["access"] in deployment.first.cli("key", "list")
    deployment.first.cli("key", "revoke", key["access"])
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        client.s3_as(**key).get_object(Bucket="limited", Key="other")
