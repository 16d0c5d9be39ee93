"""CORS rules, preflights and the headers of real responses."""

import datetime

import pytest
import requests
from botocore.exceptions import ClientError
from signing import UNSIGNED, Signer

APP = "https://app.example.com"
UPLOADS = {
    "ID": "uploads",
    "AllowedOrigins": ["https://*.example.com"],
    "AllowedMethods": ["PUT", "POST"],
    "AllowedHeaders": ["Content-Type", "x-amz-meta-*"],
    "ExposeHeaders": ["ETag"],
    "MaxAgeSeconds": 600,
}
READS = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}


@pytest.fixture
def url(store, s3, bucket):
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [UPLOADS, READS]})
    return f"{store.endpoints['s3']['url']}/{bucket}"


def granted(response):
    """The CORS headers, without the common part of their names."""
    headers = {name.lower(): value for name, value in response.headers.items()}
    return {name[15:]: value for name, value in headers.items() if name.startswith("access-control-")}


def preflight(url, origin=APP, method="PUT", headers=None):
    asks = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": headers}
    return requests.options(url, headers=asks, timeout=60)


def test_rules_are_read_back_until_deleted(s3, bucket, url):
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [UPLOADS, READS]
    s3.delete_bucket_cors(Bucket=bucket)
    with pytest.raises(ClientError, match="NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket=bucket)
    assert preflight(url).status_code == 403


def test_invalid_rules_leave_the_previous_ones(s3, bucket, url):
    cases = [
        ([], "MalformedXML"),
        ([READS | {"AllowedOrigins": []}], "MalformedXML"),
        ([READS | {"AllowedMethods": ["PATCH"]}], "InvalidRequest"),
        ([READS | {"AllowedOrigins": ["*.*"]}], "InvalidRequest"),
        ([READS | {"AllowedHeaders": ["a b"]}], "InvalidRequest"),
        ([READS | {"ExposeHeaders": ["*"]}], "InvalidRequest"),
        ([READS] * 101, "InvalidRequest"),
        ([READS | {"AllowedOrigins": ["x" * 70_000]}], "MaxMessageLengthExceeded"),
    ]
    for rules, code in cases:
        with pytest.raises(ClientError, match=code):
            s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [UPLOADS, READS]


def test_a_file_written_by_hand_is_accepted_unless_it_has_a_typo(store, s3, bucket):
    text = """\ufeff<?xml version="1.0"?>\r\n<CORSConfiguration>\r\n <CORSRule><!-- reads -->\r
      <AllowedMethod>GET</AllowedMethod>\r\n<AllowedOrigin> * </AllowedOrigin><AllowedMethod>HEAD</AllowedMethod>
      </CORSRule>\r\n</CORSConfiguration>\r\n"""
    signer, path = Signer(store.endpoints["s3"]), f"/{bucket}?cors"
    for body, status in ((text, 200), (text.replace("<!-- reads -->", "<MaxAge>1</MaxAge>"), 400)):
        assert signer.send("PUT", path, signer.headers("PUT", path, UNSIGNED), body.encode()).status == status
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [READS | {"AllowedMethods": ["GET", "HEAD"]}]


def test_a_preflight_uses_the_first_rule_that_allows_everything(url):
    allowed = preflight(f"{url}/key?uploads", headers="content-type,X-Amz-Meta-Name")
    assert (allowed.status_code, granted(allowed)) == (200, {
        "allow-origin": APP, "allow-credentials": "true", "allow-methods": "PUT, POST",
        "allow-headers": "content-type, x-amz-meta-name", "expose-headers": "ETag", "max-age": "600",
    })
    assert granted(preflight(url, "null", "GET")) == {"allow-origin": "*", "allow-methods": "GET"}
    for refused in (preflight(url, "https://example.org"), preflight(url, method="DELETE"),
                    preflight(url, headers="x-amz-acl"), preflight(f"{url}x")):
        assert (refused.status_code, granted(refused)) == (403, {})
    assert [preflight(url, origin=None).status_code, preflight(url, method=None).status_code] == [400, 400]


def test_responses_and_errors_carry_the_headers(store, s3, bucket, url):
    endpoint = store.endpoints["s3"]
    fresh = endpoint["url"] + Signer(endpoint).presign(f"/{bucket}/key", 60, "PUT")
    expired = endpoint["url"] + Signer(endpoint, datetime.timedelta(hours=1)).presign(f"/{bucket}/key", 60, "PUT")
    form = s3.generate_presigned_post(bucket, "form")
    options = {"headers": {"Origin": APP}, "timeout": 60}
    assert preflight(fresh).status_code == 200
    responses = [
        requests.put(fresh, b"x", **options),
        requests.post(form["url"], form["fields"], files={"file": b"x"}, **options),
        requests.put(expired, b"x", **options),
        requests.put(f"{url}/key", b"x", **options),
    ]
    assert [response.status_code for response in responses] == [200, 204, 403, 403]
    for response in responses:
        assert (granted(response)["allow-origin"], granted(response)["expose-headers"]) == (APP, "ETag")
    assert granted(requests.put(fresh, b"x", headers={"Origin": "https://example.org"}, timeout=60)) == {}
    plain = s3.get_object(Bucket=bucket, Key="key")["ResponseMetadata"]["HTTPHeaders"]
    assert "Origin" in plain["vary"]
    assert "access-control-allow-origin" not in plain
