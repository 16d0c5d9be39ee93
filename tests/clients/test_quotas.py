"""Swift's container and account quotas apply to S3 uploads."""

import boto3
import pytest
import requests
import swiftclient
from botocore.exceptions import ClientError
from conftest import configured, until

# The fixtures log in as the first user.
USERS = """
[[user]]
account = "operators"
name = "reseller"
key = "key-of-the-reseller"
admin = true
reseller_admin = true

[[user]]
account = "tenant"
name = "owner"
key = "key-of-the-owner"
admin = true
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with configured(tmp_path_factory.mktemp("quotas") / "data", USERS) as store:
        yield store


def refused(call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        assert (error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]) == (
            "QuotaExceeded", 403)
        return True
    return False


def begin(s3, bucket):
    upload = {"Bucket": bucket, "Key": "parts"}
    return upload | {"UploadId": s3.create_multipart_upload(**upload)["UploadId"]}


def test_every_kind_of_upload_is_held_to_a_container_quota(s3, swift, bucket):
    swift.post_container(bucket, {"X-Container-Meta-Quota-Bytes": "100"})
    s3.put_object(Bucket=bucket, Key="first", Body=bytes(60))
    assert refused(s3.put_object, Bucket=bucket, Key="put", Body=bytes(41))
    assert refused(s3.copy_object, Bucket=bucket, Key="copy", CopySource=f"{bucket}/first")
    form = s3.generate_presigned_post(bucket, "post")
    assert "QuotaExceeded" in requests.post(form["url"], data=form["fields"], files={"file": bytes(41)}).text
    upload = begin(s3, bucket)
    assert refused(s3.upload_part_copy, PartNumber=1, CopySource=f"{bucket}/first", **upload)
    parts = {"Parts": [{"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body=bytes(30), **upload)["ETag"]}]}
    assert refused(s3.upload_part, PartNumber=2, Body=bytes(11), **upload)
    s3.put_object(Bucket=bucket, Key="second", Body=bytes(40))
    assert refused(s3.complete_multipart_upload, MultipartUpload=parts, **upload)
    s3.delete_object(Bucket=bucket, Key="second")
    s3.complete_multipart_upload(MultipartUpload=parts, **upload)
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["first", "parts"]
    swift.post_container(bucket, {"X-Container-Meta-Quota-Count": "2"})
    assert refused(s3.put_object, Bucket=bucket, Key="third", Body=b"")


def test_an_account_quota_applies_at_once(store, swift):
    s3 = boto3.client("s3", endpoint_url=store.endpoints["s3"]["url"], region_name="us-east-1",
                      aws_access_key_id="tenant:owner", aws_secret_access_key="key-of-the-owner")
    s3.create_bucket(Bucket="limited")
    s3.put_object(Bucket="limited", Key="first", Body=bytes(60))
    url, token = swift.get_auth()
    url = url.rpartition("/")[0] + "/AUTH_tenant"
    swiftclient.post_account(url, token, {"X-Account-Quota-Bytes": "100"})
    until(lambda: swiftclient.head_account(url, token)["x-account-bytes-used"] == "60")
    assert refused(s3.put_object, Bucket="limited", Key="put", Body=bytes(41))
    assert refused(s3.upload_part, PartNumber=1, Body=bytes(41), **begin(s3, "limited"))
    assert not refused(s3.put_object, Bucket="limited", Key="put", Body=bytes(40))
