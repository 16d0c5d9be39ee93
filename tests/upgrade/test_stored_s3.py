"""Data that a release stored through S3."""

from urllib.parse import quote

import pytest
from botocore.exceptions import ClientError
from dataset import KIB, MIB, assert_same_bytes, content
from dataset.s3 import ATTRIBUTES, OBJECTS, PARTS, TAGS, VERSIONS, listing
from harness.client import Api
from harness.system import wait_until


def read(client, bucket, key, **options):
    return client.s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


def test_object_contents(client):
    for key, body in OBJECTS.items():
        assert_same_bytes(read(client, "objects", key), body)
    assert_same_bytes(read(client, "public", "copy"), OBJECTS["smallest-block"])


@pytest.mark.once
def test_object_contents_through_swift(client):
    for key, body in OBJECTS.items():
        assert_same_bytes(client.swift("GET", f"/objects/{quote(key)}").content, body)


def test_range_across_a_block_boundary(client):
    start, end = 4 * MIB - 100, 4 * MIB + 100
    body = read(client, "objects", "three-blocks", Range=f"bytes={start}-{end - 1}")
    assert_same_bytes(body, OBJECTS["three-blocks"][start:end])


def test_listing_and_usage(client, manifest):
    assert list(listing(client.s3, "objects").items()) == list(manifest["s3"]["listing"].items())
    usage = (len(OBJECTS), sum(map(len, OBJECTS.values())))
    headers = client.swift("HEAD", "/objects").headers
    assert (int(headers["X-Container-Object-Count"]), int(headers["X-Container-Bytes-Used"])) == usage
    [entry] = client.swift("GET", "?format=json&prefix=objects").json()
    assert (entry["count"], entry["bytes"]) == usage


def test_deletions_persist(client):
    with pytest.raises(ClientError, match="NoSuchKey"):
        read(client, "objects", "deleted")
    with pytest.raises(ClientError, match="NoSuchBucket"):
        client.s3.list_objects_v2(Bucket="deleted")
    buckets = {bucket["Name"] for bucket in client.s3.list_buckets()["Buckets"]}
    assert buckets >= {"multipart", "objects", "public", "split", "versioned"}
    assert "deleted" not in buckets


def test_attributes_and_checksum(client, manifest):
    response = client.s3.head_object(Bucket="public", Key="report", ChecksumMode="ENABLED")
    assert {name: response[name] for name in ATTRIBUTES} == ATTRIBUTES
    assert response["ChecksumSHA256"] == manifest["s3"]["checksum"]


def test_tags(client):
    on_bucket = client.s3.get_bucket_tagging(Bucket="public")["TagSet"]
    on_object = client.s3.get_object_tagging(Bucket="public", Key="report")["TagSet"]
    assert {tag["Key"]: tag["Value"] for tag in on_bucket} == TAGS
    assert {tag["Key"]: tag["Value"] for tag in on_object} == TAGS


def test_canned_acls(client):
    grants = client.s3.get_bucket_acl(Bucket="public")["Grants"]
    assert [grant["Permission"] for grant in grants if grant["Grantee"].get("URI", "").endswith("AllUsers")] == ["READ"]
    anonymous = Api(client.swift.url)
    assert anonymous("GET", "/public/report").content == b"a,b"
    assert anonymous.status("GET", "/objects/one-byte") == 401


def test_a_public_bucket_claims_its_name(client):
    anonymous = Api(client.s3.meta.endpoint_url)
    wait_until("the bucket has its name", lambda: anonymous.status("GET", "/public/report") == 200)
    assert anonymous.status("GET", "/objects/one-byte") == 403


def test_completed_multipart_upload(client, manifest):
    assert client.s3.head_object(Bucket="multipart", Key="complete")["ETag"] == manifest["s3"]["multipart"]["etag"]
    assert_same_bytes(read(client, "multipart", "complete"), b"".join(PARTS))
    assert_same_bytes(read(client, "multipart", "complete", PartNumber=2), PARTS[1])


@pytest.mark.once
def test_pending_multipart_upload_can_be_completed(client, manifest):
    pending = manifest["s3"]["multipart"]["pending"]
    [upload] = client.s3.list_multipart_uploads(Bucket="multipart")["Uploads"]
    assert upload["UploadId"] == pending["UploadId"]
    parts = client.s3.list_parts(Bucket="multipart", Key="pending", UploadId=upload["UploadId"])["Parts"]
    assert [part["ETag"] for part in parts] == [part["ETag"] for part in pending["MultipartUpload"]["Parts"]]

    client.s3.complete_multipart_upload(**pending)
    response = client.s3.get_object(Bucket="multipart", Key="pending")
    assert_same_bytes(response["Body"].read(), b"".join(PARTS))
    assert {name: response[name] for name in ATTRIBUTES} == ATTRIBUTES


def test_version_history(client, manifest):
    ids, kept = manifest["s3"]["versions"], ["latest", "older", "unversioned"]
    assert client.s3.get_bucket_versioning(Bucket="versioned")["Status"] == "Enabled"
    versions = client.s3.list_object_versions(Bucket="versioned", Prefix="document")["Versions"]
    assert [version["VersionId"] for version in versions] == [ids[name] for name in kept]
    for name in kept:
        assert_same_bytes(read(client, "versioned", "document", VersionId=ids[name]), VERSIONS[name])
    assert_same_bytes(read(client, "versioned", "document"), VERSIONS["latest"])


def test_delete_marker(client, manifest):
    ids = manifest["s3"]["versions"]
    [marker] = client.s3.list_object_versions(Bucket="versioned")["DeleteMarkers"]
    assert (marker["VersionId"], marker["IsLatest"]) == (ids["delete_marker"], True)
    assert read(client, "versioned", "withdrawn", VersionId=ids["withdrawn"]) == b"withdrawn"
    with pytest.raises(ClientError, match="NoSuchKey"):
        read(client, "versioned", "withdrawn")


def test_new_version_can_be_added_and_removed(client):
    version = client.s3.put_object(Bucket="versioned", Key="document", Body=b"upgraded")["VersionId"]
    assert read(client, "versioned", "document") == b"upgraded"
    client.s3.delete_object(Bucket="versioned", Key="document", VersionId=version)
    assert_same_bytes(read(client, "versioned", "document"), VERSIONS["latest"])


def test_new_bucket_and_object(client, scenario):
    bucket, body = f"new-{scenario}", content(str(scenario), 300 * KIB)
    client.s3.create_bucket(Bucket=bucket)
    client.s3.put_object(Bucket=bucket, Key="new", Body=body)
    assert_same_bytes(read(client, bucket, "new"), body)
    assert list(listing(client.s3, bucket)) == ["new"]
