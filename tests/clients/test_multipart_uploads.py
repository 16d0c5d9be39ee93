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


@pytest.mark.parametrize("route", ["s3", "swift", "bulk"])
def test_deleting_a_bucket_removes_its_uploads(accounts, route):
    s3, bucket = accounts.owner, accounts.bucket()
    upload = begin(s3, bucket)
    s3.upload_part(PartNumber=1, Body=b"left behind", **upload)
    if route == "s3":
        s3.delete_bucket(Bucket=bucket)
    elif route == "swift":
        accounts.swift("owner", "DELETE", bucket).raise_for_status()
    else:
        assert "Number Deleted: 1" in accounts.swift("owner", "POST", "?bulk-delete", data=bucket).text
    s3.create_bucket(Bucket=bucket)
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)
    assert outcome(s3.list_parts, **upload) == "NoSuchUpload"
    assert has_no_parts(accounts, bucket)


def test_a_refused_deletion_keeps_the_uploads(accounts):
    s3, bucket = accounts.owner, accounts.bucket()
    upload = begin(s3, bucket)
    s3.upload_part(PartNumber=1, Body=b"kept", **upload)
    s3.put_object(Bucket=bucket, Key="object", Body=b"x")
    assert accounts.swift("owner", "DELETE", bucket).status_code == 409
    assert len(s3.list_parts(**upload)["Parts"]) == 1
    assert not has_no_parts(accounts, bucket)


def test_a_part_that_outlasts_its_upload_is_not_kept(accounts):
    s3, bucket = accounts.owner, accounts.bucket()
    upload = begin(s3, bucket)
    url = urllib.parse.urlsplit(s3.generate_presigned_url("upload_part", upload | {"PartNumber": 1}))
    head = f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 4\r\n"
    with socket.create_connection((url.hostname, url.port), timeout=60) as client, client.makefile("rb") as lines:
        client.sendall(f"{head}Expect: 100-continue\r\n\r\n".encode())
        assert [lines.readline(), lines.readline()] == [b"HTTP/1.1 100 Continue\r\n", b"\r\n"]
        s3.abort_multipart_upload(**upload)
        client.sendall(b"late")
        assert lines.readline().split()[1] == b"404"
    assert has_no_parts(accounts, bucket)
