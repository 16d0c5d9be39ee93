"""Who an incomplete multipart upload belongs to, and what removes it."""

import socket
import urllib.parse

import pytest
from accounts import outcome, running, statement


@pytest.fixture(scope="module")
def accounts(tmp_path_factory):
    with running(tmp_path_factory.mktemp("uploads") / "data", "global") as accounts:
        yield accounts


def begin(s3, bucket, key="k"):
    return {"Bucket": bucket, "Key": key, "UploadId": s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]}


def has_no_parts(accounts, bucket):
    """Parts count towards a container's quota, so a part of exactly its size fits only if there are no others."""
    accounts.swift("owner", "POST", bucket, {"X-Container-Meta-Quota-Bytes": "100"}).raise_for_status()
    return outcome(accounts.owner.upload_part, PartNumber=1, Body=bytes(100), **begin(accounts.owner, bucket)) == "ok"


def test_an_upload_names_its_initiator_to_every_caller(accounts):
    bucket = accounts.bucket()
    accounts.set_policy(bucket, statement("Allow", "s3:*", bucket), statement("Allow", "s3:*", bucket, keys=""))
    uploads = [begin(getattr(accounts, role), bucket, role) for role in ("other", "owner", "plain")]
    expected = [("two:bob", "two:bob"), ("one:ada", "one:ada"), ("one:eve", "one:ada")]
    for s3 in accounts.owner, accounts.other:
        for shown in s3.list_multipart_uploads(Bucket=bucket)["Uploads"], [s3.list_parts(**it) for it in uploads]:
            assert [(upload["Initiator"]["ID"], upload["Owner"]["ID"]) for upload in shown] == expected
