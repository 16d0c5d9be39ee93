"""Kodiak on an emulated x86-64 CPU without AVX2, SSE4, PCLMULQDQ, AES or SHA instructions."""

import concurrent.futures
import hashlib
import json
import platform
import random
import subprocess

import boto3
import pytest
from conftest import KODIAK, down, until, up

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="the binary is not for x86-64")
CONTENTS = {f"o{size}": random.Random(size).randbytes(size) for size in (1000, 600_000, 700_001, 800_002)}


def client(endpoints):
    s3 = endpoints["s3"]
    keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]}
    return boto3.client("s3", endpoint_url=s3["url"], region_name=s3["region"], **keys)


def write(s3, bucket):
    def put(key):
        options = {"ServerSideEncryption": "AES256"} if key.endswith("2") else {}
        etag = s3.put_object(Bucket=bucket, Key=key, Body=CONTENTS[key], **options)["ETag"]
        assert options or etag == f'"{hashlib.md5(CONTENTS[key]).hexdigest()}"'

    s3.create_bucket(Bucket=bucket)
    with concurrent.futures.ThreadPoolExecutor(len(CONTENTS)) as pool:
        list(pool.map(put, CONTENTS))


def read(s3, bucket):
    keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]]
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def test_a_store_moves_to_a_basic_cpu_and_back(tmp_path):
    data = tmp_path / "data"
    try:
        write(client(up(data)), "native")
    finally:
        down(data)

    ready = data / "endpoints.json"
    ready.unlink(missing_ok=True)
    command = ["qemu-x86_64", "-cpu", "qemu64", KODIAK, "up", "--data", data]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as emulated:
        try:
            until(lambda: ready.exists() or emulated.poll() is not None, "the emulated node did not start")
            assert emulated.poll() is None
            s3 = client(json.loads(ready.read_text()))
            assert read(s3, "native") == CONTENTS
            write(s3, "emulated")
        finally:
            emulated.terminate()
    assert emulated.returncode == 0

    try:
        assert read(client(up(data)), "emulated") == CONTENTS
    finally:
        down(data)
