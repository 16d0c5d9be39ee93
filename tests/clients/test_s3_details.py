"""Small parts of S3's responses that SDKs and tools depend on."""

import base64
import hashlib
import json
import urllib.parse

import pytest
import requests
from conftest import configured
from signing import SIGNED_CHUNKS, UNSIGNED, Signer, crc32, mac


def begin(s3, bucket, key, **options):
    return s3.create_multipart_upload(Bucket=bucket, Key=key, **options)["UploadId"]


def region_errors(store, bucket, region):
    """The error codes for a region in a location constraint, a header, a URL, signed chunks and a form."""
    endpoint, path = store.endpoints["s3"], f"/{bucket}/k"
    own, signer = Signer(endpoint), Signer(endpoint | {"region": region})
    body = f"<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
    length = {"x-amz-decoded-content-length": 1}
    responses = [
        own.send("PUT", f"/{bucket}", own.headers("PUT", f"/{bucket}", UNSIGNED), body.encode()),
        signer.send("PUT", path, signer.headers("PUT", path, UNSIGNED)),
        signer.send("PUT", signer.presign(path, 600, "PUT")),
        signer.send("PUT", path, signer.headers("PUT", path, SIGNED_CHUNKS, length), signer.chunks([b"x"])),
    ]
    fields = {"key": "k", "x-amz-algorithm": "AWS4-HMAC-SHA256", "x-amz-date": signer.time}
    fields["x-amz-credential"] = f"{signer.access}/{signer.scope}"
    conditions = [{"bucket": bucket}, *({name: value} for name, value in fields.items())]
    policy = base64.b64encode(json.dumps({"expiration": "2101-01-01T00:00:00Z", "conditions": conditions}).encode())
    fields |= {"policy": policy, "x-amz-signature": mac(signer.key, policy.decode()).hex()}
    form = requests.Request("POST", endpoint["url"], data=fields, files={"file": b"x"}).prepare()
    responses.append(signer.send("POST", f"/{bucket}", {"content-type": form.headers["Content-Type"]}, form.body))
    return [response.code for response in responses]


@pytest.mark.parametrize("region", ["us-east-1", "eu-west-1", "auto", ""])
def test_any_region_is_accepted(store, s3, region):
    bucket = f"region-{region or 'empty'}"
    assert region_errors(store, bucket, region) == [None] * 5
    assert s3.head_bucket(Bucket=bucket)["BucketRegion"] == "us-east-1"


def test_check_region_refuses_a_wrong_region_and_corrects_it_in_a_header(tmp_path):
    with configured(tmp_path / "data", "\n[proxy.s3]\ncheck_region = true\n") as store:
        assert region_errors(store, "strict", "us-east-1") == [None] * 5
        assert region_errors(store, "strict", "elsewhere-1") == [
            "InvalidLocationConstraint",
            "AuthorizationHeaderMalformed",
            "AuthorizationQueryParametersError",
            "AuthorizationHeaderMalformed",
            "InvalidArgument",
        ]
        signer = Signer(store.endpoints["s3"] | {"region": "elsewhere-1"})
        response = signer.send("HEAD", "/strict", signer.headers("HEAD", "/strict", UNSIGNED))
        assert (response.status, response.headers["x-amz-bucket-region"]) == (400, "us-east-1")


def test_a_location_keeps_the_addressing_style(s3, store, bucket):
    form = s3.generate_presigned_post(bucket, "k")
    url = store.endpoints["s3"]["url"]
    host = f"{bucket}.localhost:{urllib.parse.urlsplit(url).port}"
    response = requests.post(url, headers={"Host": host}, data=form["fields"], files={"file": b"x"})
    assert response.headers["Location"] == f"http://{host}/k"
    upload = {"Bucket": bucket, "Key": "k", "UploadId": begin(s3, bucket, "k")}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body=b"x", **upload)["ETag"]}]
    assert s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)["Location"] == f"{url}/{bucket}/k"


def test_uploads_are_listed_by_age_and_a_delimiter_applies_only_to_keys(s3, bucket):
    uploads = [begin(s3, bucket, "k") for _ in range(8)]
    delimiter = uploads[0][0]
    for key in f"j{delimiter}x", f"j{delimiter}y", f"l{delimiter}":
        begin(s3, bucket, key)
    for size in 1, 3, 1000:
        pages = list(s3.get_paginator("list_multipart_uploads").paginate(
            Bucket=bucket, Delimiter=delimiter, PaginationConfig={"PageSize": size}))
        assert [upload["UploadId"] for page in pages for upload in page.get("Uploads", [])] == uploads
        prefixes = [prefix["Prefix"] for page in pages for prefix in page.get("CommonPrefixes", [])]
        assert prefixes == [f"j{delimiter}", f"l{delimiter}"]


def test_attributes_have_the_checksum_of_each_part(s3, bucket):
    upload = {"Bucket": bucket, "Key": "k", "UploadId": begin(s3, bucket, "k", ChecksumAlgorithm="SHA256")}
    parts = []
    for number, body in (1, bytes(5 << 20)), (2, b"end"):
        part = s3.upload_part(PartNumber=number, Body=body, ChecksumAlgorithm="SHA256", **upload)
        parts.append({"PartNumber": number, "ETag": part["ETag"], "ChecksumSHA256": part["ChecksumSHA256"]})
    s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)
    for marker in 0, 1:
        shown = s3.get_object_attributes(Bucket=bucket, Key="k", ObjectAttributes=["ObjectParts"],
                                         PartNumberMarker=marker)["ObjectParts"]["Parts"]
        assert [part["ChecksumSHA256"] for part in shown] == [part["ChecksumSHA256"] for part in parts[marker:]]


@pytest.mark.parametrize("kind, bodies, shown", [
    ("COMPOSITE", [bytes(5 << 20), b"end"], True),
    ("COMPOSITE", [b"only"], True),
    ("FULL_OBJECT", [b"only"], True),
    ("FULL_OBJECT", [bytes(5 << 20), b"end"], False),
], ids=["composite", "composite of one", "full of one", "full"])
def test_a_read_of_a_part_has_that_parts_checksum_or_none(s3, bucket, kind, bodies, shown):
    where = {"Bucket": bucket, "Key": "k"}
    upload = where | {"UploadId": begin(s3, bucket, "k", ChecksumAlgorithm="CRC32", ChecksumType=kind)}
    parts = []
    for number, body in enumerate(bodies, 1):
        part = s3.upload_part(PartNumber=number, Body=body, ChecksumAlgorithm="CRC32", **upload)
        parts.append({"PartNumber": number, "ETag": part["ETag"], "ChecksumCRC32": crc32(body)})
    s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)
    for number, body in enumerate(bodies, 1):
        head = s3.head_object(PartNumber=number, ChecksumMode="ENABLED", **where)
        assert (head.get("ChecksumCRC32"), head.get("ChecksumType")) == ((crc32(body), kind) if shown else (None, None))
        assert s3.get_object(PartNumber=number, ChecksumMode="ENABLED", **where)["Body"].read() == body
        assert "ChecksumCRC32" not in s3.head_object(PartNumber=number, **where)


@pytest.mark.parametrize("method, path, root, content", [
    ("PUT", "?versioning", "VersioningConfiguration", "<Status>Enabled</Status><MFADelete>Disabled</MFADelete>"),
    ("PUT", "-new", "CreateBucketConfiguration", "<LocationConstraint>us-east-1</LocationConstraint>"),
    ("PUT", "?tagging", "Tagging", "<TagSet/>"),
    ("POST", "?delete", "Delete", "<Object><Key>k</Key></Object>"),
    ("POST", "/k?uploadId={}", "CompleteMultipartUpload", "<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>"),
], ids=["versioning", "creation", "tags", "delete", "completion"])
def test_unknown_xml_elements_are_refused(store, s3, bucket, method, path, root, content):
    upload, signer = begin(s3, bucket, "k"), Signer(store.endpoints["s3"])
    etag = s3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"x")["ETag"]

    def send(more):
        target, body = f"/{bucket}{path.format(upload)}", f"<{root}>\n {content.format(etag)}\n{more}</{root}>".encode()
        digest = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        return signer.send(method, target, signer.headers(method, target, UNSIGNED, digest), body)

    assert send("<ExcludedPrefixes><Prefix>tmp/</Prefix></ExcludedPrefixes>").code == "MalformedXML"
    assert send("").status in (200, 204)


def test_a_form_policy_applies_to_the_expanded_file_name(s3, bucket):
    form = s3.generate_presigned_post(bucket, "${filename}", Conditions=[["starts-with", "$key", "scan"]])
    responses = [requests.post(form["url"], data=form["fields"], files={"file": (name, b"x")})
                 for name in ("scan1.png", "other.png")]
    assert [response.status_code for response in responses] == [204, 403]
    assert responses[0].headers["Location"].endswith("/scan1.png")


def test_content_encoding_is_kept_as_sent(s3, bucket):
    for sent, kept in ("br, gzip", "br, gzip"), ("aws-chunked, gzip", "gzip"), ("aws-chunked", None):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", ContentEncoding=sent)
        assert s3.head_object(Bucket=bucket, Key="k").get("ContentEncoding") == kept


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE"])
def test_s3_control_is_refused_so_that_terraform_falls_back(store, s3, method):
    if "v20180820" not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]:
        s3.create_bucket(Bucket="v20180820")
    same_path = {"Bucket": "v20180820", "Key": "tags/arn:aws:s3:::files"}
    s3.put_object(**same_path, Body=b"kept")

    signer = Signer(store.endpoints["s3"])
    path = "/v20180820/tags/arn%3Aaws%3As3%3A%3A%3Afiles"
    response = signer.send(method, path, signer.headers(method, path, UNSIGNED, {"x-amz-account-id": "123456789012"}))

    assert response.status == 405
    assert b"<ErrorResponse><Error><Code>MethodNotAllowed<" in response.body
    assert s3.get_object(**same_path)["Body"].read() == b"kept"
