"""SSE-S3, SSE-KMS and SSE-C through both APIs."""

import hashlib
import io
import itertools
import json
import tarfile
import urllib.parse

import pytest
import requests
from conftest import Store, down, up
from encrypted import (
    CHUNK,
    MODES,
    OTHER_KEY,
    PART,
    SSE,
    b64,
    content,
    customer_arguments,
    customer_headers,
    error_of,
    key_of,
    mode_of,
    put_parts,
    read,
    s3_client,
    set_default,
    swift_client,
)
from signing import UNSIGNED, Signer
from swiftclient import ClientException

ENCRYPTED = ["s3", "kms", "customer"]
WRONG_KEY = customer_arguments(OTHER_KEY)
SETTINGS = """
[proxy.encryption]
customer_keys_over_http = true

[[user]]
account = "other"
name = "owner"
key = "owner-key"
admin = true
"""


def keyring_request(endpoint, method, action, body=b""):
    signer, path = Signer(endpoint), f"/?kodiak-keyring={action}"
    return signer.send(method, path, signer.headers(method, path, UNSIGNED), body)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    data = tmp_path_factory.mktemp("encryption") / "data"
    up(data)
    down(data)
    with (data / "kodiak.toml").open("a") as settings:
        settings.write(SETTINGS)
    endpoints = up(data)
    try:
        assert keyring_request(endpoints["s3"], "POST", "create", b"finance").status == 200
        yield Store(data, endpoints)
    finally:
        down(data)


@pytest.fixture(scope="module")
def s3(store):
    return s3_client(store.endpoints)


@pytest.fixture
def send(store, bucket):
    signer = Signer(store.endpoints["s3"])

    def send(method, suffix, headers=(), body=b""):
        path = f"/{bucket}{suffix}"
        return signer.send(method, path, signer.headers(method, path, UNSIGNED, headers), body)

    return send


@pytest.mark.parametrize("mode", ENCRYPTED)
def test_objects_and_ranges_show_plaintext_values(s3, bucket, mode):
    for size in (0, 1, 2 * CHUNK, 300_000):
        body, name = content(size), {"Bucket": bucket, "Key": "k"}
        written = s3.put_object(**name, Body=body, ChecksumAlgorithm="SHA256", **MODES[mode])
        got = s3.get_object(**name, ChecksumMode="ENABLED", **key_of(mode))
        head = s3.head_object(**name, **key_of(mode))
        assert got["Body"].read() == body and got["ChecksumSHA256"] == b64(hashlib.sha256(body).digest())
        assert {mode_of(response) for response in (written, got, head)} == {mode}
        listed = s3.list_objects_v2(Bucket=bucket)["Contents"][0]
        assert (listed["Size"], listed["ETag"]) == (size, f'"{hashlib.md5(body).hexdigest()}"')
        for first, last in [(CHUNK - 1, CHUNK), (CHUNK, size - 1), (size - 1, size - 1)] if size > CHUNK else []:
            assert read(s3, bucket, "k", mode, Range=f"bytes={first}-{last}") == body[first:last + 1]


def test_copies_and_part_copies_between_all_modes(s3, bucket):
    body = content(300_000)
    for mode, arguments in MODES.items():
        s3.put_object(Bucket=bucket, Key=mode, Body=body, Metadata={"kept": "yes"}, **arguments)
    for source, target in itertools.product(MODES, MODES):
        name = {"Bucket": bucket, "Key": "copy"}
        origin = {"CopySource": f"{bucket}/{source}", **key_of(source, "CopySource")}
        assert mode_of(s3.copy_object(**name, **origin, **MODES[target])) == target
        got = s3.get_object(**name, **key_of(target))
        assert (got["Body"].read(), mode_of(got), got["Metadata"]) == (body, target, {"kept": "yes"})
        name["UploadId"] = s3.create_multipart_upload(**name, **MODES[target])["UploadId"]
        part = s3.upload_part_copy(**name, PartNumber=1, CopySourceRange="bytes=7-200000", **origin, **key_of(target))
        assert mode_of(part) == target
        parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
        assert mode_of(s3.complete_multipart_upload(**name, MultipartUpload={"Parts": parts})) == target
        assert read(s3, bucket, "copy", target) == body[7:200_001]


def test_a_copy_onto_itself_changes_the_encryption(s3, bucket):
    name = {"Bucket": bucket, "Key": "k", "CopySource": f"{bucket}/k"}
    s3.put_object(Bucket=bucket, Key="k", Body=b"content")
    assert error_of(s3.copy_object, **name) == "InvalidRequest"
    for source, target in itertools.pairwise(["plain", "s3", "customer", "kms", "plain"]):
        assert mode_of(s3.copy_object(**name, **key_of(source, "CopySource"), **MODES[target])) == target
        assert read(s3, bucket, "k", target) == b"content"


@pytest.mark.parametrize("mode", ["kms", "customer"])
def test_multipart_objects_in_a_versioned_bucket(s3, bucket, mode):
    name, parts = {"Bucket": bucket, "Key": "k"}, [content(PART + 1), content(100)]
    s3.put_object(**name, Body=b"null version", **MODES[mode])
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    version = put_parts(s3, bucket, "k", mode, parts)["VersionId"]
    s3.put_object_tagging(**name, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert read(s3, bucket, "k", mode, Range=f"bytes={PART}-{PART + 1}") == parts[0][-1:] + parts[1][:1]
    assert read(s3, bucket, "k", mode, PartNumber=2) == parts[1]
    found = s3.get_object_attributes(**name, ObjectAttributes=["ObjectParts", "ObjectSize"], **key_of(mode))
    assert [found["ObjectSize"], *(p["Size"] for p in found["ObjectParts"]["Parts"])] == [PART + 101, PART + 1, 100]
    assert mode_of(s3.put_object(**name, Body=b"newer")) == "plain"
    assert read(s3, bucket, "k", mode, VersionId=version) == b"".join(parts)
    assert read(s3, bucket, "k", mode, VersionId="null") == b"null version"


def test_customer_keys_must_match(s3, bucket):
    name = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**name, Body=b"secret", **MODES["customer"])
    for key in ({}, WRONG_KEY):
        assert error_of(s3.get_object, **name, **key) == "InvalidRequest"
        assert error_of(s3.head_object, **name, **key) == "400"
        assert error_of(s3.get_object_attributes, **name, ObjectAttributes=["ETag"], **key) == "InvalidRequest"
        source = {f"CopySource{option}": value for option, value in key.items()}
        assert error_of(s3.copy_object, Bucket=bucket, Key="c", CopySource=f"{bucket}/k", **source) == "InvalidRequest"
    upload = name | {"UploadId": s3.create_multipart_upload(**name, **MODES["customer"])["UploadId"]}
    for key in ({}, WRONG_KEY):
        assert error_of(s3.upload_part, **upload, PartNumber=1, Body=b"x", **key) == "InvalidRequest"
    for body in (b"first attempt", b"second"):
        etag = s3.upload_part(**upload, PartNumber=1, Body=body, **key_of("customer"))["ETag"]
    assert s3.list_parts(**upload)["Parts"][0]["Size"] == 6
    parts = {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}
    assert error_of(s3.complete_multipart_upload, **upload, **parts, **WRONG_KEY) == "InvalidRequest"
    s3.complete_multipart_upload(**upload, **parts, **key_of("customer"))
    assert read(s3, bucket, "k", "customer") == b"second"
    for mode in ("plain", "s3"):
        s3.put_object(**name, Body=b"other", **MODES[mode])
        assert error_of(s3.get_object, **name, **WRONG_KEY) == "InvalidRequest"


def test_invalid_headers_store_nothing(s3, bucket, send):
    customer, kms = customer_headers(), {SSE: "aws:kms"}
    invalid = [
        *({name: value} for name, value in customer.items()),
        *({name: value for name, value in customer.items() if name != missing} for missing in customer),
        customer | {f"{SSE}-customer-key-md5": b64(bytes(16))}, customer_headers(bytes(16)),
        customer | {f"{SSE}-customer-key": "not base64"}, customer | {SSE: "AES256"}, customer | kms,
        {SSE: "aes:kms"}, {SSE: ""}, {f"{SSE}-aws-kms-key-id": "finance"}, {f"{SSE}-context": "e30="},
        {SSE: "AES256", f"{SSE}-aws-kms-key-id": "finance"}, kms | {f"{SSE}-bucket-key-enabled": "yes"},
        kms | {f"{SSE}-aws-kms-key-id": "k" * 2049}, kms | {f"{SSE}-context": b64(b'{"a": 1}')},
        kms | {f"{SSE}-context": b64(json.dumps({"a": "b" * 7000}).encode())},
    ]
    for headers, code in [
        *((headers, "InvalidArgument") for headers in invalid),
        (customer | {f"{SSE}-customer-algorithm": "AES128"}, "InvalidEncryptionAlgorithmError"),
        (kms | {f"{SSE}-aws-kms-key-id": "unknown"}, "KMS.NotFoundException"),
        ({SSE: "aws:kms:dsse"}, "NotImplemented"),
    ]:
        assert [send("PUT", "/k", headers, b"x").code, send("POST", "/k?uploads", headers).code] == [code] * 2, headers
    assert "Contents" not in s3.list_objects_v2(Bucket=bucket)
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)
    send("PUT", "/k", {SSE: "AES256"}, b"x")
    assert send("GET", "/k", {SSE: "AES256"}).code == "InvalidArgument"
    part = f"/k?partNumber=1&uploadId={s3.create_multipart_upload(Bucket=bucket, Key='k')['UploadId']}"
    assert send("PUT", part, {SSE: "AES256"}, b"x").code == "InvalidArgument"
    assert send("PUT", part, customer, b"x").code == "InvalidRequest"


def test_only_a_reseller_administrator_manages_the_keyring(store):
    endpoint = store.endpoints["s3"]
    owner = endpoint | {"access_key": "other:owner", "secret_key": "owner-key"}
    before = keyring_request(endpoint, "GET", "").body
    for method, action in [("GET", ""), *(("POST", action) for action in ("create", "rotate", "rewrap", "import"))]:
        assert b"reseller administrator" in keyring_request(owner, method, action, b"default").body
        assert Signer(endpoint).send(method, f"/?kodiak-keyring={action}", body=b"default").status in (401, 403)
    assert keyring_request(endpoint, "GET", "").body == before and b"finance" in before


def test_kms_options_are_reported(s3, bucket):
    name, context = {"Bucket": bucket, "Key": "k"}, b64(b'{"team": "red"}')
    assert s3.put_object(**name, ServerSideEncryption="aws:kms")["SSEKMSKeyId"] == "alias/aws/s3"
    for key_id in ("alias/finance", "arn:aws:kms:us-east-1:123456789012:key/finance"):
        written = s3.put_object(**name, Body=b"x", ServerSideEncryption="aws:kms", SSEKMSKeyId=key_id,
                                SSEKMSEncryptionContext=context, BucketKeyEnabled=True)
        got = s3.get_object(**name)
        assert written["SSEKMSEncryptionContext"] == context
        assert (got["Body"].read(), got["SSEKMSKeyId"], got["BucketKeyEnabled"]) == (b"x", key_id, True)


def test_bucket_configuration(s3, bucket, send):
    missing, name = "ServerSideEncryptionConfigurationNotFoundError", {"Bucket": bucket, "Key": "k"}
    assert error_of(s3.get_bucket_encryption, Bucket=bucket) == missing
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "finance"},
            "BucketKeyEnabled": True, "BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]}}
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
    default = "<Rule><ApplyServerSideEncryptionByDefault>{}</ApplyServerSideEncryptionByDefault></Rule>".format
    aes = "<SSEAlgorithm>AES256</SSEAlgorithm>"
    for rules, code in [
        *((text, "MalformedXML") for text in (
            "", "<Rule/>", default(""), default(aes) * 2, default("<SSEAlgorithm>DES</SSEAlgorithm>"),
            default(f"{aes}<Unknown/>"), "<Rule><BucketKeyEnabled>maybe</BucketKeyEnabled></Rule>")),
        (default(f"{aes}<KMSMasterKeyID>finance</KMSMasterKeyID>"), "InvalidArgument"),
    ]:
        body = f"<ServerSideEncryptionConfiguration>{rules}</ServerSideEncryptionConfiguration>".encode()
        assert send("PUT", "?encryption", body=body).code == code, rules
    assert s3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"] == {"Rules": [rule]}
    for written in (s3.put_object(**name), put_parts(s3, bucket, "k", "plain", [b"x"])):
        assert (written["SSEKMSKeyId"], written["BucketKeyEnabled"]) == ("finance", True)
    assert mode_of(s3.put_object(**name, Body=b"x", **MODES["s3"])) == "s3"
    assert error_of(s3.put_object, **name, **MODES["customer"]) == "AccessDenied"
    s3.delete_bucket_encryption(Bucket=bucket)
    assert error_of(s3.get_bucket_encryption, Bucket=bucket) == missing
    assert read(s3, bucket, "k") == b"x" and mode_of(s3.put_object(**name)) == "plain"


@pytest.mark.parametrize("mode", ENCRYPTED)
def test_forms_and_presigned_urls(store, s3, bucket, mode):
    headers = {"s3": {SSE: "AES256"}, "kms": {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "finance"},
               "customer": customer_headers()}[mode]
    form = s3.generate_presigned_post(bucket, "form", Fields=dict(headers),
                                      Conditions=[{name: value} for name, value in headers.items()])
    assert requests.post(form["url"], data=form["fields"], files={"file": b"content"}).status_code == 204
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "signed", **MODES[mode]})
    assert requests.put(url, b"content", headers=headers).status_code == 200
    signer = Signer(store.endpoints["s3"])
    query = urllib.parse.urlencode(headers)
    assert signer.send("PUT", signer.presign(f"/{bucket}/query?{query}", 60, "PUT"), body=b"content").status == 200
    for key in ("form", "signed", "query"):
        got = s3.get_object(Bucket=bucket, Key=key, **key_of(mode))
        assert (got["Body"].read(), mode_of(got)) == (b"content", mode)


def test_swift_writes_follow_the_bucket_default(store, s3, bucket):
    swift, body = swift_client(store.endpoints), content(300_000)
    set_default(s3, bucket, "aws:kms", KMSMasterKeyID="finance")
    swift.put_object(bucket, "segment/1", body)
    swift.post_object(bucket, "segment/1", {"X-Object-Meta-Changed": "yes"})
    swift.copy_object(bucket, "segment/1", f"/{bucket}/segment/2")
    manifest = json.dumps([{"path": f"/{bucket}/segment/{number}"} for number in (1, 2)])
    swift.put_object(bucket, "static", manifest, query_string="multipart-manifest=put")
    swift.put_object(bucket, "dynamic", b"", headers={"X-Object-Manifest": f"{bucket}/segment/"})
    swift.put_object(bucket, "link", b"", headers={"X-Symlink-Target": f"{bucket}/segment/1"})
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("extracted")
        member.size = len(body)
        tar.addfile(member, io.BytesIO(body))
    swift.put_object(bucket, None, archive.getvalue(), query_string="extract-archive=tar")
    for key, times in {"segment/2": 1, "static": 2, "dynamic": 2, "link": 1, "extracted": 1}.items():
        got = s3.get_object(Bucket=bucket, Key=key)
        assert (got["Body"].read(), mode_of(got)) == (body * times, "kms"), key
        assert swift.get_object(bucket, key, headers={"Range": "bytes=299990-"})[1] == (body * times)[299_990:]
    assert not [name for name in swift.head_object(bucket, "segment/1") if "encryption" in name]
    s3.delete_bucket_encryption(Bucket=bucket)
    swift.copy_object(bucket, "segment/1", f"/{bucket}/plain")
    assert read(s3, bucket, "plain") == body and mode_of(s3.head_object(Bucket=bucket, Key="plain")) == "plain"


def test_legacy_versioning_keeps_copies_encrypted(store, s3, bucket):
    swift, archive = swift_client(store.endpoints), f"{bucket}-v"
    swift.put_container(archive)
    swift.post_container(bucket, {"X-Versions-Location": archive})
    s3.put_object(Bucket=bucket, Key="k", Body=b"old", **MODES["kms"])
    swift.put_object(bucket, "k", b"new")
    assert mode_of(s3.head_object(Bucket=archive, Key=swift.get_container(archive)[1][0]["name"])) == "kms"
    swift.delete_object(bucket, "k")
    assert read(s3, bucket, "k") == b"old"
    assert error_of(s3.put_object, Bucket=bucket, Key="c", **MODES["customer"]) == "InvalidRequest"


def test_swift_cannot_use_an_object_with_a_customer_key(store, s3, bucket):
    swift = swift_client(store.endpoints)
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"secret", **MODES["customer"])["ETag"].strip('"')
    link = {"X-Symlink-Target": f"{bucket}/k"}
    swift.put_object(bucket, "link", b"", headers=link)
    swift.put_object(bucket, "dynamic", b"", headers={"X-Object-Manifest": f"{bucket}/k"})
    for attempt in (
        lambda: swift.get_object(bucket, "k"),
        lambda: swift.get_object(bucket, "link"),
        lambda: swift.get_object(bucket, "dynamic"),
        lambda: swift.copy_object(bucket, "k", f"/{bucket}/copy"),
        lambda: swift.put_object(bucket, "static-link", b"", headers=link | {"X-Symlink-Target-Etag": etag}),
    ):
        with pytest.raises(ClientException) as raised:
            attempt()
        assert raised.value.http_status == 400 and b"SSE-C" in raised.value.http_response_content
    with pytest.raises(ClientException) as raised:
        swift.put_object(bucket, "static", json.dumps([{"path": f"/{bucket}/k"}]),
                         query_string="multipart-manifest=put")
    assert raised.value.http_status == 400 and b"SSE-C" in raised.value.http_response_content
    assert swift.head_object(bucket, "k")["content-length"] == "6"
    swift.delete_object(bucket, "k")
