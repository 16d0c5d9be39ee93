"""S3 options in the ways that clients combine them. test_s3_model.py covers each option on its own."""

import base64
import datetime
import hashlib
import socket

import boto3
import pytest
import requests
from botocore.config import Config
from botocore.exceptions import ClientError
from s3_scene import encode
from signing import SIGNED_CHUNKS, UNSIGNED, Signer, crc32

CONTENT = b"original content"


@pytest.fixture
def signer(store):
    return Signer(store.endpoints["s3"])


@pytest.fixture
def send(signer, bucket):
    def send(method, suffix, headers=(), body=b""):
        path = f"/{bucket}{suffix}"
        return signer.send(method, path, signer.headers(method, path, UNSIGNED, headers), body)

    return send


@pytest.fixture
def presigned_put(signer, bucket):
    def put(query, body=CONTENT, headers=()):
        return signer.send("PUT", signer.presign(f"/{bucket}/k?{encode(query)}", 600, "PUT"), headers, body)

    return put


def client(store, signature):
    s3 = store.endpoints["s3"]
    return boto3.client("s3", endpoint_url=s3["url"], aws_access_key_id=s3["access_key"], region_name=s3["region"],
                        aws_secret_access_key=s3["secret_key"], config=Config(signature_version=signature))


def code(call, **arguments):
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]["Code"]


def digest(algorithm, data):
    return base64.b64encode(hashlib.new(algorithm, data).digest()).decode()


def set_versioning(s3, bucket, status):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def test_the_javascript_sdks_empty_checksum_is_ignored_only_in_a_query(s3, bucket, send, presigned_put):
    default = {"x-amz-checksum-crc32": crc32(b""), "x-amz-sdk-checksum-algorithm": "CRC32", "x-id": "PutObject"}
    assert presigned_put(default | {"X-Amz-Meta-Album": "spring"}).status == 200
    assert presigned_put(default | {"x-amz-checksum-crc32": crc32(b"other")}, b"new").code == "BadDigest"
    assert presigned_put({"x-amz-checksum-sha256": digest("sha256", b"")}, b"new").code == "BadDigest"
    assert send("PUT", "/k", {"x-amz-checksum-crc32": crc32(b"")}, b"new").code == "BadDigest"
    stored = s3.get_object(Bucket=bucket, Key="k")
    assert (stored["Body"].read(), stored["Metadata"]) == (CONTENT, {"album": "spring"})
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k", ChecksumAlgorithm="SHA256")["UploadId"]
    part = presigned_put(default | {"partNumber": 1, "uploadId": upload})
    assert part.headers["x-amz-checksum-sha256"] == digest("sha256", CONTENT)


def test_standard_headers_in_a_query_are_honoured(s3, bucket, presigned_put):
    query = {"Content-Type": "a/b", "Cache-Control": "no-store", "Content-MD5": digest("md5", CONTENT)}
    assert presigned_put(query).status == 200
    stored = s3.head_object(Bucket=bucket, Key="k")
    assert (stored["ContentType"], stored["CacheControl"]) == ("a/b", "no-store")
    assert presigned_put(query, b"new").code == "BadDigest"
    assert presigned_put(query, b"new", {"content-md5": digest("md5", b"new")}).code == "InvalidArgument"
    assert presigned_put({"If-None-Match": "*"}, b"new").status == 412
    assert presigned_put({"x-amz-content-sha256": hashlib.sha256(b"").hexdigest()}).code == "XAmzContentSHA256Mismatch"
    assert presigned_put({"x-amz-meta-a": "line\nbreak"}).code == "InvalidArgument"
    assert presigned_put(query, headers={"content-type": "a/c"}).status == 200
    assert s3.head_object(Bucket=bucket, Key="k")["ContentType"] == "a/c"


def test_a_private_upload_to_a_public_bucket_is_private(s3, bucket, send, presigned_put):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert send("PUT", "/k?x-amz-acl=private", {"x-amz-acl": "public-read"}).code == "InvalidArgument"
    assert send("HEAD", "/k").status == 404
    assert presigned_put({"x-amz-acl": "private"}).status == 200
    assert [grant["Permission"] for grant in s3.get_object_acl(Bucket=bucket, Key="k")["Grants"]] == ["FULL_CONTROL"]


def test_version_2_urls_honour_signed_options_and_refuse_others(store, s3, bucket):
    options = {"Metadata": {"album": "spring 1+1"}, "ContentType": "a/b", "Tagging": "a=1"}
    url = client(store, "s3").generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k", **options})
    assert requests.put(url, CONTENT, headers={"x-amz-meta-album": "spring 1+1", "content-type": "a/b"}).ok
    assert requests.put(url, CONTENT).ok
    for changed in (url + "&x-amz-meta-added=1", url.replace("spring", "autumn")):
        assert requests.put(changed, b"new").status_code == 403
    stored = s3.get_object(Bucket=bucket, Key="k")
    assert (stored["Body"].read(), stored["TagCount"]) == (CONTENT, 1)
    assert (stored["Metadata"], stored["ContentType"]) == (options["Metadata"], "a/b")


@pytest.mark.parametrize("payload,expected", [("0" * 64, "XAmzContentSHA256Mismatch"),
                                              (SIGNED_CHUNKS, "InvalidRequest")], ids=["hash", "chunks"])
def test_version_2_requests_do_not_drop_the_payload_header(store, bucket, payload, expected):
    def add_header(request, **_):
        request.headers["x-amz-content-sha256"] = payload

    s3 = client(store, "s3")
    s3.meta.events.register("before-sign.s3.PutObject", add_header)
    assert code(s3.put_object, Bucket=bucket, Key="k", Body=CONTENT) == expected


def test_forms_honour_or_refuse_their_options(store, bucket, send):
    s3 = client(store, "s3v4")

    def post(fields, headers=None, repeated=()):
        conditions = [{name: value} for name, value in fields.items()]
        form = s3.generate_presigned_post(bucket, "k", Fields=dict(fields), Conditions=conditions)
        data = [*form["fields"].items(), *repeated]
        return requests.post(form["url"], data, files={"file": b"new"}, headers=headers).status_code

    send("PUT", "/k", body=CONTENT)
    for name, (value, status) in {
        "x-amz-server-side-encryption-customer-key": ("key", 400), "x-amz-copy-source": (f"{bucket}/k", 501),
        "x-amz-checksum-sha512": (digest("sha512", b""), 400), "Content-MD5": (digest("md5", b""), 400),
        "x-amz-expected-bucket-owner": ("another", 403), "If-None-Match": ("*", 412),
    }.items():
        assert post({name: value}) == status, name
    for name, value in {"x-amz-server-side-encryption": "AES256", "x-amz-acl": "private", "If-Match": "*"}.items():
        assert post({}, headers={name: value}) == 400, name
    assert post({"x-amz-meta-a": "1"}, repeated=[("x-amz-meta-a", "2")]) == 400
    assert send("GET", "/k").body == CONTENT
    assert post({"acl": "private"}, headers={"x-amz-acl": "private"}) == 204


def test_options_outside_the_model_are_refused(bucket, send):
    send("PUT", "/k", body=CONTENT)
    date = "Mon, 01 Jan 2001 00:00:00 GMT"
    for method, suffix, headers in [
        ("PUT", "/k", {"x-amz-future-option": "1"}),
        ("PUT", "/k", {"content-range": "bytes 0-2/16"}),
        ("PUT", "/k", {"x-amz-if-match-size": 1}),
        ("PUT", "/k", {"x-amz-copy-source": f"{bucket}/k", "x-amz-copy-source-range": "bytes=0-2"}),
        ("PUT", "/k", {"x-amz-copy-source": f"{bucket}/k", "x-amz-checksum-crc32": crc32(b"")}),
        ("POST", "/k?uploads", {"if-none-match": "*"}),
        ("DELETE", "/k", {"if-unmodified-since": date}),
        ("DELETE", "/k", {"if-none-match": "*"}),
        ("DELETE", "/k?tagging", {"if-match": '"0"'}),
        ("POST", "?delete", {"if-match": '"0"'}),
    ]:
        assert send(method, suffix, headers).code == "NotImplemented", headers
    unknown = b"<Delete><Object><Key>k</Key><FutureCondition>1</FutureCondition></Object></Delete>"
    assert send("POST", "?delete", body=unknown).code == "MalformedXML"
    assert send("GET", "/k").body == CONTENT


def test_what_clients_add_on_their_own_is_accepted(send):
    headers = {"x-amz-user-agent": "sdk", "x-amz-api-version": "2006-03-01", "x-amz-te": "append-md5",
               "x-amz-tagging-count": 1, "x-amz-metadata-directive": "COPY", "x-amz-storage-class": "STANDARD",
               "x-amz-server-side-encryption-bucket-key-enabled": "false", "x-amz-acl": "private"}
    assert send("PUT", "/k", headers, CONTENT).status == 200
    assert send("POST", "/k?uploads", headers | {"if-match": "*"}).status == 200
    assert send("GET", "/k", headers).body == CONTENT
    assert send("PUT", "-2", {"x-amz-object-ownership": "ObjectWriter", "x-amz-acl": "public-read"}).status == 200
    indented = b'<Delete>\n  <Object xmlns="urn:s3">\n    <Key>k</Key>\n  </Object>\n</Delete>\n'
    assert b"<Deleted><Key>k<" in send("POST", "?delete", body=indented).body


@pytest.mark.parametrize("target", ["unversioned", "current", "version", "null"])
def test_a_delete_happens_only_if_all_its_conditions_hold(s3, bucket, target):
    name = {"Bucket": bucket, "Key": "k"}
    if target in ("current", "version"):
        set_versioning(s3, bucket, "Enabled")
    version = s3.put_object(Body=CONTENT, **name).get("VersionId", "null")
    if target in ("version", "null"):
        set_versioning(s3, bucket, "Enabled")
        s3.put_object(Body=b"newer", **name)
        name["VersionId"] = version
    head = s3.head_object(**name)
    right = {"IfMatch": head["ETag"], "IfMatchSize": len(CONTENT), "IfMatchLastModifiedTime": head["LastModified"]}
    wrong = {"IfMatch": '"0"', "IfMatchSize": 5,
             "IfMatchLastModifiedTime": head["LastModified"] - datetime.timedelta(seconds=1)}
    for condition, value in wrong.items():
        assert code(s3.delete_object, **name, **{condition: value}) == "PreconditionFailed"
        assert code(s3.delete_object, **name, **right | {condition: value}) == "PreconditionFailed"
    assert s3.get_object(**name)["Body"].read() == CONTENT
    s3.delete_object(**name, **right)
    assert code(s3.head_object, **name) == "404"
    assert s3.delete_object(**name, IfMatchSize=5)["ResponseMetadata"]["HTTPStatusCode"] == 204


def test_a_batch_delete_checks_each_entry(s3, bucket):
    etag = [s3.put_object(Bucket=bucket, Key=key, Body=CONTENT)["ETag"] for key in "ab"][0]
    modified = s3.head_object(Bucket=bucket, Key="a")["LastModified"]
    objects = [{"Key": "a", "ETag": etag, "Size": len(CONTENT), "LastModifiedTime": modified}, {"Key": "b", "Size": 1}]
    result = s3.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert [(error["Key"], error["Code"]) for error in result["Errors"]] == [("b", "PreconditionFailed")]
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["b"]


def test_conditions_on_delete_markers_and_replaceable_versions_delete_nothing(s3, bucket):
    name = {"Bucket": bucket, "Key": "k"}
    etag = s3.put_object(Body=CONTENT, **name)["ETag"]
    set_versioning(s3, bucket, "Enabled")
    marker = s3.delete_object(**name)["VersionId"]
    assert code(s3.delete_object, **name, VersionId=marker, IfMatch=etag) == "PreconditionFailed"
    set_versioning(s3, bucket, "Suspended")
    assert code(s3.delete_object, **name, VersionId="null", IfMatch=etag) == "NotImplemented"
    listed = s3.list_object_versions(Bucket=bucket)
    assert (len(listed["Versions"]), len(listed["DeleteMarkers"])) == (1, 1)


def test_an_abort_with_the_right_initiation_time_succeeds(s3, bucket):
    s3.create_multipart_upload(Bucket=bucket, Key="k")
    (upload,) = s3.list_multipart_uploads(Bucket=bucket)["Uploads"]
    s3.abort_multipart_upload(Bucket=bucket, Key="k", UploadId=upload["UploadId"],
                              IfMatchInitiatedTime=upload["Initiated"])
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


@pytest.mark.parametrize("algorithm", ["md5", "sha512"])
def test_newer_checksums_are_stored(send, algorithm):
    header, value = f"x-amz-checksum-{algorithm}", digest(algorithm, CONTENT)
    assert send("PUT", "/k", {header: value}, CONTENT).status == 200
    assert send("HEAD", "/k", {"x-amz-checksum-mode": "ENABLED"}).headers[header] == value


def test_a_completion_checksum_is_verified_from_the_parts_and_on_a_retry(s3, bucket):
    name = {"Bucket": bucket, "Key": "k"}
    name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
    etag = s3.upload_part(PartNumber=1, Body=CONTENT, ChecksumAlgorithm="CRC32", **name)["ETag"]
    name["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    for _ in ("first request", "retry"):
        assert code(s3.complete_multipart_upload, ChecksumCRC32=crc32(b"other"), **name) == "BadDigest"
        assert s3.complete_multipart_upload(ChecksumCRC32=crc32(CONTENT), **name)["ChecksumCRC32"] == crc32(CONTENT)


def test_tabs_in_signed_headers_may_be_folded_or_not(s3, bucket, send):
    s3.put_object(Bucket=bucket, Key="folded", Metadata={"a": "1\t 2"})
    assert send("PUT", "/kept", {"x-amz-meta-a": "1\t 2"}).status == 200
    for key in ("folded", "kept"):
        assert s3.head_object(Bucket=bucket, Key=key)["Metadata"] == {"a": "1\t 2"}


@pytest.mark.parametrize("body", [b"", CONTENT], ids=["empty", "content"])
def test_a_connection_is_kept_only_after_100_continue(signer, bucket, body):
    headers = signer.headers("PUT", f"/{bucket}/k", UNSIGNED) | {"expect": "100-continue", "content-length": len(body)}
    lines = [f"PUT /{bucket}/k HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    host, port = signer.host.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection, connection.makefile("rb") as reader:
        connection.sendall("\r\n".join(lines).encode())
        if body:
            assert reader.readline().startswith(b"HTTP/1.1 100") and reader.readline() == b"\r\n"
            connection.sendall(body)
        head = list(iter(lambda: reader.readline().strip(), b""))
    assert head[0] == b"HTTP/1.1 200 OK"
    assert (b"connection: close" in head) == (not body)
