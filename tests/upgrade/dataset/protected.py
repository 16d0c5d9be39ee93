"""Encrypted objects, locked objects and limited keys."""

import json
from datetime import UTC, datetime
from typing import Any

from harness.client import Client
from harness.nodes import Node

from . import KIB, content
from .history import start_upload

MASTER_KEY = "finance"
KMS = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": MASTER_KEY}
CUSTOMER_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "throw-away-customer-key-32-bytes"}
#: The options of each upload to the bucket `encrypted`, whose default is SSE-S3. `kms-rotated` follows a rotation.
ENCRYPTED: dict[str, dict[str, str]] = {"default": {}, "block": {}, "customer": CUSTOMER_KEY, "kms": KMS}
RETAIN_UNTIL = datetime(2100, 1, 1, tzinfo=UTC)
#: The options of each upload to a bucket with object lock.
LOCKED: dict[str, dict[str, Any]] = {
    "compliance": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": RETAIN_UNTIL},
    "governance": {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": RETAIN_UNTIL},
    "held": {"ObjectLockLegalHoldStatus": "ON"},
}
LOCK_CONFIGURATION = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 30}}}
#: Both have the same objects. Tests lift the locks of the second.
LOCKED_BUCKETS = ("locked", "locked-changed")
LIMITED_KEYS = {"writer": ["--prefix=app/"], "reader": ["--read-only"], "revoked": [], "retired": []}


def body(key: str) -> bytes:
    """Ciphertext does not compress, so only one object is too large to be stored with its metadata."""
    return content(key, 257 * KIB if key == "block" else 100)


def populate(client: Client, node: Node) -> dict[str, Any]:
    return {
        "pending_upload": _encrypted(client, node),
        "locked": {bucket: _locked(client.s3, bucket) for bucket in LOCKED_BUCKETS},
        "limited_keys": _limited_keys(client.s3, node),
    }


def _encrypted(client: Client, node: Node) -> dict[str, Any]:
    s3 = client.s3
    s3.create_bucket(Bucket="encrypted")
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    s3.put_bucket_encryption(Bucket="encrypted", ServerSideEncryptionConfiguration={"Rules": [rule]})
    node.cli("keyring", "create", MASTER_KEY)
    for key, options in ENCRYPTED.items():
        s3.put_object(Bucket="encrypted", Key=key, Body=body(key), **options)
    client.swift("PUT", "/encrypted/swift", data=body("swift"))
    s3.complete_multipart_upload(**start_upload(s3, body("multipart"), Bucket="encrypted", Key="multipart"))
    pending = start_upload(s3, body("pending"), Bucket="encrypted", Key="pending", **KMS)
    node.cli("keyring", "rotate", MASTER_KEY)
    s3.put_object(Bucket="encrypted", Key="kms-rotated", Body=body("kms-rotated"), **KMS)
    return pending


def _locked(s3: Any, bucket: str) -> dict[str, str]:
    """Returns the ID of each key's locked version."""
    s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket=bucket, Key="null", Body=body("null"))
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    retention = {"Mode": "GOVERNANCE", "RetainUntilDate": RETAIN_UNTIL}
    s3.put_object_retention(Bucket=bucket, Key="null", VersionId="null", Retention=retention)
    ids = {"null": "null"}
    for key, options in LOCKED.items():
        ids[key] = s3.put_object(Bucket=bucket, Key=key, Body=body(key), **options)["VersionId"]
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=LOCK_CONFIGURATION)
    # This version is encrypted, has the default retention, and is not current.
    stored = s3.put_object(Bucket=bucket, Key="default", Body=body("default"), ServerSideEncryption="AES256")
    s3.delete_object(Bucket=bucket, Key="default")
    return {**ids, "default": stored["VersionId"]}


def _limited_keys(s3: Any, node: Node) -> dict[str, dict[str, str]]:
    s3.create_bucket(Bucket="limited")
    for key in ("app/data", "other"):
        s3.put_object(Bucket="limited", Key=key, Body=body(key))
    keys = {}
    for name, options in LIMITED_KEYS.items():
        created = json.loads(node.cli("key", "create", "--bucket=limited", "--json", *options))
        keys[name] = {"access": created["access_key"], "secret": created["secret_key"]}
    node.cli("key", "revoke", keys["revoked"]["access"])
    return keys
