"""PutBucketLogging, and the log of S3 and Swift requests."""

import hmac
import json
import re
import time
from urllib.parse import parse_qs, unquote, urlsplit

import boto3
import pytest
import requests
from accounts import KEY, outcome, running, s3_client
from conftest import down, until, up

FIELDS = ["owner", "bucket", "time", "address", "requester", "id", "operation", "key", "request", "status", "error",
          "sent", "size", "total", "turnaround", "referrer", "agent", "version", "host_id", "signature", "cipher",
          "authentication", "host", "tls", "access_point", "acl_required", "region"]
DAY, TIME, UNIQUE = r"\d{4}-\d\d-\d\d", r"\d\d-\d\d-\d\d", "[0-9A-F]{16}"
PARTITION = r"one/us-east-1/access-\d+/\d{4}/\d\d/\d\d"


@pytest.fixture(scope="module")
def accounts(tmp_path_factory):
    with running(tmp_path_factory.mktemp("logging") / "data", "global", "[audit]\nbucket_log_interval = 1\n") as it:
        yield it


def enable(s3, source, target, prefix="log/", **options):
    status = {"LoggingEnabled": {"TargetBucket": target, "TargetPrefix": prefix, **options}}
    return outcome(s3.put_bucket_logging, Bucket=source, BucketLoggingStatus=status)


def keys(s3, target):
    return [it["Key"] for it in s3.list_objects_v2(Bucket=target, Prefix="log/").get("Contents", [])]


def records(s3, target):
    text = "".join(s3.get_object(Bucket=target, Key=key)["Body"].read().decode() for key in keys(s3, target))
    return [dict(zip(FIELDS, re.findall(r'\[.*?\]|".*?"|\S+', line), strict=True)) for line in text.splitlines()]


def delivered(s3, source, target):
    """The records of all requests so far."""
    outcome(s3.head_object, Bucket=source, Key="last")
    until(lambda: any(it["key"] == "last" for it in records(s3, target)))
    return records(s3, target)


def one(log, **wanted):
    [found] = [it for it in log if wanted.items() <= it.items()]
    return found


def iam_client(accounts, service):
    return boto3.client(service, endpoint_url=accounts.url, aws_access_key_id="one:ada", aws_secret_access_key=KEY,
                        region_name="us-east-1")


def test_requests_of_both_apis_are_logged(accounts):
    s3, source, target, key = accounts.owner, accounts.bucket(), accounts.bucket(), 'a "b"\n%é'
    s3.put_object(Bucket=source, Key="before", Body=b"")
    assert enable(s3, source, target) == "ok"
    put = s3.put_object(Bucket=source, Key=key, Body=b"0123456789")
    s3.get_object(Bucket=source, Key=key, Range="bytes=0-3")["Body"].read()
    s3.copy_object(Bucket=source, Key="copy", CopySource={"Bucket": source, "Key": key})
    assert outcome(accounts.other.get_object, Bucket=source, Key="copy") == "AccessDenied"
    requests.get(f"{accounts.url}/{source}/copy", headers={"User-Agent": 'x" 200 "y'})
    s3.delete_objects(Bucket=source, Delete={"Objects": [{"Key": "copy"}]})
    form = s3.generate_presigned_post(source, "form")
    assert requests.post(form["url"], form["fields"], files={"file": b"x"}).ok
    accounts.swift("owner", "PUT", f"{source}/swift", data=b"abc")
    assert accounts.swift("owner", "GET", f"{source}/swift").content == b"abc"
    accounts.swift("other", "GET", source)
    accounts.swift("owner", "POST", "?bulk-delete", data=f"{source}/swift\n{source}/missing")

    log = delivered(s3, source, target)
    first = one(log, operation="REST.PUT.OBJECT", owner="one", bucket=source, address="127.0.0.1", requester="one:ada",
                status="200", size="10", sent="-", signature="SigV4", authentication="AuthHeader")
    assert unquote(first["key"]) == key and first["id"] == put["ResponseMetadata"]["RequestId"]
    time.strptime(first["time"], "[%d/%b/%Y:%H:%M:%S +0000]")
    one(log, operation="REST.GET.OBJECT", status="206", sent="4", size="10")
    one(log, operation="REST.COPY.OBJECT", key="copy")
    one(log, operation="REST.COPY.OBJECT_GET", key=first["key"])
    one(log, requester="two:bob", status="403", error="AccessDenied", request=f'"GET /{source}/copy HTTP/1.1"')
    one(log, requester="-", status="403", agent='"x%22 200 %22y"')
    one(log, operation="BATCH.DELETE.OBJECT", key="copy", status="204")
    one(log, operation="REST.POST.OBJECT", key="form")
    one(log, operation="SWIFT.PUT.OBJECT", key="swift", status="201", size="3")
    one(log, operation="SWIFT.GET.OBJECT", key="swift", sent="3")
    one(log, operation="SWIFT.GET.BUCKET", requester="two:bob", status="403")
    one(log, operation="SWIFT.DELETE.OBJECT", key="swift", status="204")
    one(log, operation="SWIFT.DELETE.OBJECT", key="missing", status="404")
    assert "before" not in [it["key"] for it in log]


def test_signatures_and_tokens_are_not_logged(accounts):
    s3, source, target = accounts.owner, accounts.bucket(), accounts.bucket()
    s3.put_object(Bucket=source, Key="k", Body=b"x")
    accounts.swift("owner", "POST", source, {"X-Container-Meta-Temp-URL-Key": "key"})
    enable(s3, source, target)
    session = iam_client(accounts, "sts").get_session_token()["Credentials"]
    temporary = boto3.client("s3", "us-east-1", endpoint_url=accounts.url, aws_access_key_id=session["AccessKeyId"],
                             aws_secret_access_key=session["SecretAccessKey"],
                             aws_session_token=session["SessionToken"])
    clients = [temporary, *(s3_client(accounts.url, "one:ada", signature_version=it) for it in ("s3", "s3v4"))]
    urls = [client.generate_presigned_url("get_object", {"Bucket": source, "Key": "k"}) for client in clients]
    path, expires = f"/v1/AUTH_one/{source}/k", int(time.time()) + 600
    signature = hmac.new(b"key", f"GET\n{expires}\n{path}".encode(), "sha256").hexdigest()
    urls.append(f"{accounts.url}{path}?temp_url_sig={signature}&temp_url_expires={expires}")
    assert all(requests.get(url, headers={"Referer": url}).ok for url in urls)
    log = delivered(s3, source, target)
    assert [it["authentication"] for it in log if it["key"] == "k"] == ["QueryString"] * 4
    secrets = [value for url in urls for [value] in parse_qs(urlsplit(url).query).values() if len(value) > 20]
    assert len(secrets) >= 5 and not [it for it in secrets if it[:40] in unquote(str(log))]


@pytest.mark.parametrize(("key_format", "pattern"), [
    ({"SimplePrefix": {}}, f"{DAY}-{TIME}"),
    ({"PartitionedPrefix": {"PartitionDateSource": "EventTime"}}, f"{PARTITION}/{DAY}-00-00-00"),
    ({"PartitionedPrefix": {"PartitionDateSource": "DeliveryTime"}}, f"{PARTITION}/{DAY}-{TIME}"),
])
def test_key_formats(accounts, key_format, pattern):
    s3, source, target = accounts.owner, accounts.bucket(), accounts.bucket()
    assert enable(s3, source, target, TargetObjectKeyFormat=key_format) == "ok"
    expected = {"TargetBucket": target, "TargetPrefix": "log/", "TargetObjectKeyFormat": key_format}
    assert s3.get_bucket_logging(Bucket=source)["LoggingEnabled"] == expected
    until(lambda: keys(s3, target))
    assert re.fullmatch(f"log/{pattern}-{UNIQUE}", keys(s3, target)[0])
    s3.put_bucket_logging(Bucket=source, BucketLoggingStatus={})
    assert "LoggingEnabled" not in s3.get_bucket_logging(Bucket=source)


def test_invalid_configurations_change_nothing(accounts):
    s3, source = accounts.owner, accounts.bucket()
    accounts.other.create_bucket(Bucket="foreign", ACL="public-read-write")
    for target in ("missing", "foreign", "AUTH_two__foreign", f"{source}/x", ""):
        assert enable(s3, source, target) == "InvalidTargetBucketForLogging"
    assert enable(s3, source, source, "x" * 513) == "InvalidArgument"
    grant = {"Grantee": {"Type": "CanonicalUser", "ID": "two:bob"}, "Permission": "READ"}
    assert enable(s3, source, source, TargetGrants=[grant]) == "NotImplemented"
    for it in ({}, {"SimplePrefix": {}, "PartitionedPrefix": {}}, {"PartitionedPrefix": {"PartitionDateSource": "x"}}):
        assert enable(s3, source, source, TargetObjectKeyFormat=it) == "MalformedXML"
    assert "LoggingEnabled" not in s3.get_bucket_logging(Bucket=source)
    assert enable(s3, source, source, "", TargetGrants=[]) == "ok"


def test_the_caller_must_be_able_to_write_the_target(accounts):
    iam, source, target = iam_client(accounts, "iam"), accounts.bucket(), accounts.bucket()
    arn = iam.create_user(UserName="logger")["User"]["Arn"]
    allowed = {"s3:PutBucketLogging": "*", "s3:PutObject": [f"arn:aws:s3:::{target}/{it}" for it in ("log/*", "exact")]}
    statements = [{"Effect": "Allow", "Action": action, "Resource": it} for action, it in allowed.items()]
    iam.put_user_policy(UserName="logger", PolicyName="p",
                        PolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": statements}))
    key = iam.create_access_key(UserName="logger")["AccessKey"]
    user = s3_client(accounts.url, key["AccessKeyId"], key["SecretAccessKey"])
    for bucket, prefix in [(source, "log/"), (target, "other/"), (target, "exact"), (target, "log")]:
        assert enable(user, source, bucket, prefix) == "AccessDenied"
    assert enable(user, source, target) == "ok"
    outcome(user.list_objects_v2, Bucket=source)
    one(delivered(accounts.owner, source, target), requester=arn, operation="REST.GET.BUCKET")


def test_a_missing_target_fails_no_request(accounts):
    s3, source, target = accounts.owner, accounts.bucket(), accounts.bucket()
    enable(s3, source, target)
    s3.delete_bucket(Bucket=target)
    s3.put_object(Bucket=source, Key="k", Body=b"x")
    dropped = 'kodiak_bucket_log_records_total{outcome="dropped"} 1\n'
    until(lambda: dropped in requests.get(accounts.store.endpoints["metrics"]).text)


def test_a_stop_delivers_the_log_and_deliveries_are_not_logged(tmp_path):
    data = tmp_path / "data"
    with running(data, "global", '[audit]\nbucket_log_interval = "1h"\n') as accounts:
        source = accounts.bucket()
        enable(accounts.owner, source, source)
        accounts.owner.put_object(Bucket=source, Key="k", Body=b"x")
        for _ in range(2):
            down(data)
            s3 = s3_client(up(data)["s3"]["url"], "one:ada")
        assert [(it["operation"], it["key"]) for it in records(s3, source)] == [("REST.PUT.OBJECT", "k")]
