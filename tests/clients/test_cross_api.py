"""Every kind of object written through one API is read, copied, overwritten and deleted through the other."""

import base64
import hashlib
import json
import random

import pytest
import requests
from botocore.exceptions import ClientError
from swiftclient.exceptions import ClientException
from swiftclient.utils import generate_temp_url

SMALL = random.Random(1).randbytes(3000)
LARGE = random.Random(2).randbytes(300_000)
FIRST_PART = random.Random(3).randbytes(5 << 20)


def write_with_swift(swift, bucket):
    """Stores one object of each kind, and returns their contents by name. Segments go to another container."""
    segments = f"{bucket}-s"[-63:]
    swift.put_container(segments)

    def put(name, content=b"", container=bucket, **options):
        return swift.put_object(container, name, content, **options)

    def slo(name, entries, container=bucket):
        put(name, json.dumps(entries), container, query_string="multipart-manifest=put")

    put("empty")
    put("small", SMALL)
    put("large", LARGE)
    small_etag = put("p/1", SMALL, segments)
    put("p/2", LARGE, segments)
    both = [{"path": f"/{segments}/p/1"}, {"path": f"/{segments}/p/2"}]
    slo("slo", both)
    slo("inner", both, segments)
    slo("nested", [{"path": f"/{segments}/inner", "range": "10-4999"}, {"data": base64.b64encode(b"end").decode()}])
    put("dlo", headers={"X-Object-Manifest": f"{segments}/p/"})
    put("link", headers={"X-Symlink-Target": f"{segments}/inner"})
    put("static-link", headers={"X-Symlink-Target": f"{segments}/p/1", "X-Symlink-Target-Etag": small_etag})
    return {
        "empty": b"",
        "small": SMALL,
        "large": LARGE,
        "slo": SMALL + LARGE,
        "nested": (SMALL + LARGE)[10:5000] + b"end",
        "dlo": SMALL + LARGE,
        "link": SMALL + LARGE,
        "static-link": SMALL,
    }


def multipart(s3, bucket, key, parts, **options):
    upload = {"Bucket": bucket, "Key": key}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **options)["UploadId"]
    done = []
    for number, part in enumerate(parts, 1):
        response = s3.upload_part(**upload, **options, PartNumber=number, Body=part)
        fields = ["ETag", *(f"Checksum{algorithm}" for algorithm in options.values())]
        done.append({"PartNumber": number, **{field: response[field] for field in fields}})
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": done})
    return b"".join(parts)


def write_with_s3(s3, bucket):
    """Stores one object of each kind, and returns their contents by name."""
    objects = {"empty": b"", "small": SMALL, "large": LARGE}
    for key, content in objects.items():
        s3.put_object(Bucket=bucket, Key=key, Body=content, ChecksumAlgorithm="SHA256")
    objects["parts"] = multipart(s3, bucket, "parts", [FIRST_PART, SMALL], ChecksumAlgorithm="CRC32")
    objects["one part ü"] = multipart(s3, bucket, "one part ü", [SMALL])
    objects["empty-part"] = multipart(s3, bucket, "empty-part", [b""])
    return objects


def status(call, *arguments, **options):
    """The status of a request that must fail."""
    with pytest.raises((ClientError, ClientException)) as failure:
        call(*arguments, **options)
    if isinstance(failure.value, ClientError):
        return failure.value.response["ResponseMetadata"]["HTTPStatusCode"]
    return failure.value.http_status


def read(s3, bucket, key, **options):
    """Downloads an object. boto3 verifies the stored checksum, if there is one."""
    return s3.get_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED", **options)["Body"].read()


def keys(s3, bucket):
    return {entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])}


def files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def replacements(folder, names):
    """A folder with a new file for each name."""
    folder.mkdir()
    for name in names:
        (folder / name).write_bytes(b"new")
    return files(folder)


def rclone(store, *arguments):
    """Runs rclone, which reports some failures only in its log."""
    output = store.run("rclone", "--retries=1", "--low-level-retries=1", "--config=", *arguments)
    assert "ERROR" not in output and "Failed" not in output, output


@pytest.fixture(params=["unversioned", "versioned"])
def any_bucket(request, s3, bucket):
    if request.param == "versioned":
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    return bucket


def test_boto3_reads_swift_objects(s3, swift, any_bucket):
    bucket = any_bucket
    objects = write_with_swift(swift, bucket)
    listed = {entry["Key"]: entry for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]}
    for key, content in objects.items():
        etag = s3.head_object(Bucket=bucket, Key=key)["ETag"]
        assert "-" in etag or etag.strip('"') == hashlib.md5(content).hexdigest(), key
        assert s3.get_object_attributes(Bucket=bucket, Key=key, ObjectAttributes=["ETag"])["ETag"] == etag.strip('"')
        for known in etag, swift.head_object(bucket, key)["etag"]:
            assert read(s3, bucket, key, IfMatch=known) == content, key
            assert status(read, s3, bucket, key, IfNoneMatch=known) == 304, key
        assert status(read, s3, bucket, key, IfMatch='"other"') == 412, key
        if content:
            assert read(s3, bucket, key, Range="bytes=2990-3010") == content[2990:3011], key
        if key not in ("dlo", "link", "static-link"):
            assert (listed[key]["ETag"], listed[key]["Size"]) == (etag, len(content)), key


def test_boto3_copies_swift_objects(s3, swift, any_bucket):
    bucket = any_bucket
    for key, content in write_with_swift(swift, bucket).items():
        etag = s3.head_object(Bucket=bucket, Key=key)["ETag"]
        copy = {"Bucket": bucket, "Key": "copy", "CopySource": f"{bucket}/{key}"}
        assert status(s3.copy_object, **copy, CopySourceIfNoneMatch=etag) == 412, key
        s3.copy_object(**copy, CopySourceIfMatch=etag)
        headers, copied = swift.get_object(bucket, "copy")
        assert (copied, headers["etag"]) == (content, hashlib.md5(content).hexdigest()), key
        if content:
            upload = {"UploadId": s3.create_multipart_upload(Bucket=bucket, Key="copy")["UploadId"]}
            part = s3.upload_part_copy(**copy, **upload, PartNumber=1, CopySourceRange="bytes=5-2999")
            parts = {"Parts": [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]}
            s3.complete_multipart_upload(Bucket=bucket, Key="copy", **upload, MultipartUpload=parts)
            assert swift.get_object(bucket, "copy")[1] == content[5:3000], key


def test_boto3_overwrites_and_deletes_swift_objects(s3, swift, any_bucket):
    bucket = any_bucket

    def listed():
        return {entry["Key"]: entry["ETag"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]}

    objects = write_with_swift(swift, bucket)
    for key, etag in listed().items():
        assert status(s3.put_object, Bucket=bucket, Key=key, IfMatch='"other-N"') == 412, key
        s3.put_object(Bucket=bucket, Key=key, Body=b"new", IfMatch=etag)
        headers, content = swift.get_object(bucket, key)
        assert (content, headers["etag"]) == (b"new", hashlib.md5(b"new").hexdigest()), key
    write_with_swift(swift, bucket)
    for key, etag in listed().items():
        s3.delete_object(Bucket=bucket, Key=key, IfMatch=etag)
    assert {status(swift.head_object, bucket, key) for key in objects} == {404}


@pytest.mark.parametrize("source, query", [("link", "symlink=get"), ("large", "part-number=1")])
def test_a_copy_of_a_symlink_or_a_part_honours_if_match(swift, bucket, source, query):
    swift.put_object(bucket, "part", b"data")
    swift.put_object(bucket, "link", b"", headers={"X-Symlink-Target": f"{bucket}/part"})
    swift.put_object(bucket, "large", f'[{{"path": "{bucket}/part"}}]', query_string="multipart-manifest=put")
    headers = {"X-Copy-From": f"{bucket}/{source}", "If-Match": "other"}
    assert status(swift.put_object, bucket, "copy", b"", headers=headers, query_string=query) == 412
    headers["If-Match"] = swift.head_object(bucket, source, query_string="symlink=get")["etag"]
    swift.put_object(bucket, "copy", b"", headers=headers, query_string=query)


def test_swiftclient_reads_and_copies_s3_objects(s3, swift, any_bucket):
    bucket = any_bucket
    for key, content in write_with_s3(s3, bucket).items():
        etag = s3.head_object(Bucket=bucket, Key=key)["ETag"]
        assert swift.get_object(bucket, key, headers={"If-Match": etag})[1] == content, key
        assert status(swift.get_object, bucket, key, headers={"If-None-Match": etag}) == 304, key
        assert status(swift.get_object, bucket, key, headers={"If-Match": "other"}) == 412, key
        assert status(swift.copy_object, bucket, key, f"/{bucket}/copy", headers={"If-Match": "other"}) == 412, key
        swift.copy_object(bucket, key, f"/{bucket}/copy", headers={"If-Match": etag})
        assert read(s3, bucket, "copy") == content, key
        if content:
            assert swift.get_object(bucket, key, headers={"Range": "bytes=-4000"})[1] == content[-4000:], key
            swift.copy_object(bucket, key, f"/{bucket}/copy", headers={"Range": "bytes=5-99"})
            assert read(s3, bucket, "copy") == content[5:100], key


def test_a_swift_copy_compares_the_etag_that_a_read_shows(swift, bucket):
    for key, content in write_with_swift(swift, bucket).items():
        swift.copy_object(bucket, key, f"/{bucket}/copy", headers={"If-Match": swift.head_object(bucket, key)["etag"]})
        assert swift.get_object(bucket, "copy")[1] == content, key


def test_the_swift_command_handles_s3_objects(store, s3, any_bucket, tmp_path):
    bucket = any_bucket
    objects = write_with_s3(s3, bucket)
    store.run("swift", "download", bucket, "-D", tmp_path / "down")
    assert files(tmp_path / "down") == objects
    new = replacements(tmp_path / "new", objects)
    store.run("swift", "upload", "--skip-identical", bucket, *new, cwd=tmp_path / "new")
    assert {key: read(s3, bucket, key) for key in keys(s3, bucket)} == new
    write_with_s3(s3, bucket)
    store.run("swift", "delete", bucket, *objects)
    assert keys(s3, bucket) == set()
    markers = s3.list_object_versions(Bucket=bucket).get("DeleteMarkers", [])
    assert {marker["Key"] for marker in markers} <= set(objects)


@pytest.mark.parametrize("remote", ["swift", "s3"])
def test_rclone_handles_objects_of_the_other_api(store, s3, swift, bucket, tmp_path, remote):
    def write():
        return write_with_s3(s3, bucket) if remote == "swift" else write_with_swift(swift, bucket)

    objects, source, target = write(), f"{remote}:{bucket}", f"{bucket}-t"[-63:]
    rclone(store, "copy", source, tmp_path / "down")
    assert files(tmp_path / "down") == objects
    # A server-side copy followed by a delete: the copy must not depend on its source.
    rclone(store, "move", source, f"{remote}:{target}")
    assert keys(s3, bucket) == set()
    assert {key: read(s3, target, key) for key in objects} == objects
    write()
    new = replacements(tmp_path / "new", objects)
    rclone(store, "copy", tmp_path / "new", source)
    assert {key: swift.get_object(bucket, key)[1] for key in keys(s3, bucket)} == new


def test_the_manifest_of_a_multipart_object_names_readable_segments(s3, swift, bucket):
    multipart(s3, bucket, "k", [SMALL])
    [segment] = json.loads(swift.get_object(bucket, "k", query_string="multipart-manifest=get")[1])
    name = segment["name"].removeprefix(f"/{bucket}/")
    assert (swift.get_object(bucket, name)[1], segment["bytes"]) == (SMALL, len(SMALL))
    swift.delete_object(bucket, name)
    assert read(s3, bucket, "k") == SMALL

    swift.post_container(bucket, {"X-Container-Meta-Temp-URL-Key": "secret"})
    host, account = swift.url.split("/v1/")
    signed = generate_temp_url(f"/v1/{account}/{bucket}/{name}", 600, "secret", "GET")
    assert requests.get(host + signed).status_code == 404

    multipart(s3, bucket, "k", [LARGE])
    assert status(swift.get_object, bucket, name) == 404
    swift.put_object(bucket, name, b"stored")
    assert swift.get_object(bucket, name)[1] == b"stored"
    swift.delete_object(bucket, name)
    assert keys(s3, bucket) == {"k"}


@pytest.mark.parametrize("versioned", [False, True])
def test_swift_honours_or_refuses_if_match(s3, swift, bucket, versioned):
    def status(call, *arguments, **options):
        with pytest.raises(ClientException) as refused:
            call(bucket, *arguments, **options)
        return refused.value.http_status

    if versioned:
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    swift.put_object(bucket, "part", b"new")
    stale = {"If-Match": "0" * 32}
    manifest = json.dumps([{"path": f"/{bucket}/part"}])
    link = {"X-Symlink-Target": f"{bucket}/part"}
    for body, headers, query in (b"new", {}, None), (manifest, {}, "multipart-manifest=put"), (b"", link, None):
        current = headers | {"If-Match": s3.put_object(Bucket=bucket, Key="key", Body=b"old")["ETag"]}
        assert status(swift.put_object, "key", body, headers=headers | stale, query_string=query) == 412
        assert status(swift.put_object, "missing", body, headers=current, query_string=query) == 404
        assert swift.get_object(bucket, "key")[1] == b"old"
        swift.put_object(bucket, "key", body, headers=current, query_string=query)
        assert swift.get_object(bucket, "key")[1] == b"new"

    assert status(swift.put_object, "missing", b"", headers=stale | {"If-None-Match": "*"}) == 412
    assert status(swift.post_object, "part", stale) == 400
    version = s3.head_object(Bucket=bucket, Key="part").get("VersionId", "null")
    for query in f"version-id={version}", "multipart-manifest=delete":
        assert status(swift.delete_object, "part", headers=stale, query_string=query) == 400
    swift.copy_object(bucket, "part", f"/{bucket}/copy", headers={"If-Match": hashlib.md5(b"new").hexdigest()})
