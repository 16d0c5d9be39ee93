"""What the tests of encryption at rest share."""

import base64
import hashlib
import random

import boto3
import pytest
import swiftclient
from botocore.config import Config
from botocore.exceptions import ClientError

CHUNK = 65_520
PART = 5 << 20
KEY, OTHER_KEY = random.Random(1).randbytes(32), random.Random(2).randbytes(32)
SSE = "x-amz-server-side-encryption"


def b64(data):
    return base64.b64encode(data).decode()


def customer_arguments(key):
    return {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b64(key),
            "SSECustomerKeyMD5": b64(hashlib.md5(key).digest())}


# The arguments of a write in each mode.
MODES = {
    "plain": {},
    "s3": {"ServerSideEncryption": "AES256"},
    "kms": {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "finance"},
    "customer": customer_arguments(KEY),
}


def s3_client(endpoints):
    s3 = endpoints["s3"]
    return boto3.client(
        "s3", endpoint_url=s3["url"], region_name=s3["region"], verify=endpoints.get("ca_file"),
        aws_access_key_id=s3["access_key"], aws_secret_access_key=s3["secret_key"],
        config=Config(signature_version="s3v4", retries={"max_attempts": 0}),
    )


def swift_client(endpoints):
    swift = endpoints["swift"]
    return swiftclient.Connection(authurl=swift["auth_url"], user=swift["user"], key=swift["key"], retries=0)


def content(size, seed=0):
    return random.Random(size + seed).randbytes(size)


def customer_headers(key=KEY):
    return {f"{SSE}-customer-algorithm": "AES256", f"{SSE}-customer-key": b64(key),
            f"{SSE}-customer-key-md5": b64(hashlib.md5(key).digest())}


def key_of(mode, prefix=""):
    """The arguments of a read, a part or, with the prefix `CopySource`, a copy."""
    return {prefix + name: value for name, value in MODES[mode].items() if mode == "customer"}


def mode_of(response):
    if f"{SSE}-customer-algorithm" in response["ResponseMetadata"]["HTTPHeaders"]:
        return "customer"
    return {None: "plain", "AES256": "s3", "aws:kms": "kms"}[response.get("ServerSideEncryption")]


def error_of(call, **arguments):
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]["Code"]


def read(s3, bucket, key, mode="plain", **arguments):
    return s3.get_object(Bucket=bucket, Key=key, **key_of(mode), **arguments)["Body"].read()


def set_default(s3, bucket, algorithm="AES256", **default):
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm, **default}}
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})


def put_parts(s3, bucket, key, mode, parts):
    """Uploads parts 1, 3, 5 and so on, and completes the upload without a key."""
    name = {"Bucket": bucket, "Key": key}
    name["UploadId"] = s3.create_multipart_upload(**name, **MODES[mode])["UploadId"]
    done = []
    for index, part in enumerate(parts):
        etag = s3.upload_part(**name, PartNumber=2 * index + 1, Body=part, **key_of(mode))["ETag"]
        done.append({"PartNumber": 2 * index + 1, "ETag": etag})
    return s3.complete_multipart_upload(**name, MultipartUpload={"Parts": done})
