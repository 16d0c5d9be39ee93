"""The lifecycle job, on a store whose days last one second."""

import concurrent.futures
import datetime
import email.utils
import json
import time

import boto3
import pytest
from conftest import configured, down, until, up
from receiver import Receiver
from test_metrics import metrics, total

PAST = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
SOON = {"Expiration": {"Days": 1}}
NONCURRENT = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
MARKERS = {"Expiration": {"ExpiredObjectDeleteMarker": True}}


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as started:
        yield started


@pytest.fixture(scope="module")
def store(tmp_path_factory, receiver):
    settings = f'[proxy.lifecycle]\nday = 1\n[proxy.webhook.main]\nurl = "{receiver.url}"\n'
    with configured(tmp_path_factory.mktemp("lifecycle") / "data", settings) as short_days:
        yield short_days


def rule(*actions, **conditions):
    return {"Status": "Enabled", "Filter": conditions, **{name: a[name] for a in actions for name in a}}


def configure(s3, bucket, *rules):
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": list(rules)})


def set_versioning(s3, bucket, status):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def keys(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return [entry["Key"] for page in pages for entry in page.get("Contents", [])]


def versions(s3, bucket, kind="Versions"):
    return [entry["VersionId"] for entry in s3.list_object_versions(Bucket=bucket).get(kind, [])]


def counter(store, name):
    return total(metrics(store), f"kodiak_job_{name}_total", job="expire", device="lifecycle")


def settle(store):
    """Waits until everything that expires after one day has been scanned."""
    due = time.time() + 2
    until(lambda: time.time() > due)
    passes = counter(store, "passes")
    until(lambda: counter(store, "passes") >= passes + 2)


def test_filters_select_what_expires(store, s3, swift, bucket):
    expiring = {
        "days/a": {},
        "date/a": {},
        "tag": {"Tagging": "x=1&t=a%20b"},
        "and/a": {"Tagging": "a=1&b=2", "Body": b"123"},
    }
    staying = {
        "day": {},
        "future/a": {},
        "off/a": {},
        "tag-value": {"Tagging": "t=a"},
        "retagged": {"Tagging": "t=a%20b"},
        "and/one-tag": {"Tagging": "a=1", "Body": b"123"},
        "and/small": {"Tagging": "a=1&b=2", "Body": b"12"},
        "and/large": {"Tagging": "a=1&b=2", "Body": b"1234"},
    }
    for key, arguments in (expiring | staying).items():
        s3.put_object(Bucket=bucket, Key=key, **arguments)
    s3.delete_object_tagging(Bucket=bucket, Key="retagged")
    swift.put_object(bucket, "small/plain", b"")
    swift.put_object(
        bucket, "small/manifest", json.dumps([{"path": f"/{bucket}/and/large"}]), query_string="multipart-manifest=put"
    )
    both = [{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2"}]
    configure(
        s3,
        bucket,
        {"Status": "Enabled", "Prefix": "days/", **SOON},
        rule({"Expiration": {"Date": PAST}}, Prefix="date/"),
        rule({"Expiration": {"Date": PAST.replace(year=2099)}}, Prefix="future/"),
        rule(SOON, Prefix="off/") | {"Status": "Disabled"},
        rule(SOON, Tag={"Key": "t", "Value": "a b"}),
        rule(SOON, And={"Prefix": "and/", "Tags": both, "ObjectSizeGreaterThan": 2, "ObjectSizeLessThan": 4}),
        rule(SOON, And={"Prefix": "small/", "ObjectSizeLessThan": 1000}),
    )
    settle(store)
    assert keys(s3, bucket) == sorted([*staying, "small/manifest"])


def test_an_object_stays_until_the_announced_time(s3, bucket):
    configure(s3, bucket, rule({"Expiration": {"Days": 3}}))
    announced = s3.put_object(Bucket=bucket, Key="k")["Expiration"].split('"')[1]
    until(lambda: not keys(s3, bucket))
    assert time.time() >= email.utils.parsedate_to_datetime(announced).timestamp()


@pytest.mark.parametrize("status", ["Enabled", "Suspended"])
def test_a_versioned_object_gets_a_marker_that_outlives_its_versions(store, s3, bucket, status):
    s3.put_object(Bucket=bucket, Key="null")
    set_versioning(s3, bucket, "Enabled")
    version = s3.put_object(Bucket=bucket, Key="k")["VersionId"]
    set_versioning(s3, bucket, status)
    configure(s3, bucket, rule(SOON))
    until(lambda: not keys(s3, bucket))
    configure(s3, bucket, rule(MARKERS))
    settle(store)
    kept = [version, "null"] if status == "Enabled" else [version]
    assert (versions(s3, bucket), len(versions(s3, bucket, "DeleteMarkers"))) == (kept, len(kept))
    configure(s3, bucket, rule(MARKERS, NONCURRENT))
    until(lambda: not versions(s3, bucket, "DeleteMarkers"))
    s3.delete_bucket(Bucket=bucket)


def test_the_newest_noncurrent_versions_are_retained_across_pages(store, s3, bucket):
    set_versioning(s3, bucket, "Enabled")
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: s3.put_object(Bucket=bucket, Key="k"), range(1010)))
    newest = versions(s3, bucket)[:3]
    configure(s3, bucket, rule({"NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 2}}))
    until(lambda: len(versions(s3, bucket)) <= 3)
    settle(store)
    assert versions(s3, bucket) == newest


def test_noncurrent_days_count_from_the_successor(store, s3, bucket):
    set_versioning(s3, bucket, "Enabled")
    s3.put_object(Bucket=bucket, Key="k")
    configure(s3, bucket, rule({"NoncurrentVersionExpiration": {"NoncurrentDays": 2}}))
    settle(store)
    replaced = time.time()
    current = s3.put_object(Bucket=bucket, Key="k")["VersionId"]
    until(lambda: versions(s3, bucket) == [current])
    assert time.time() >= replaced + 2


def test_a_locked_version_expires_only_after_its_lock(store, s3, bucket):
    s3.delete_bucket(Bucket=bucket)
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    retention = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": PAST.replace(year=2099)}
    retained, _, held = (
        s3.put_object(Bucket=bucket, Key="k", **lock)["VersionId"]
        for lock in (retention, {}, {"ObjectLockLegalHoldStatus": "ON"})
    )
    configure(s3, bucket, rule(SOON, NONCURRENT))
    until(lambda: not keys(s3, bucket))
    settle(store)
    assert versions(s3, bucket) == [held, retained] and counter(store, "waiting") >= 2
    s3.put_object_legal_hold(Bucket=bucket, Key="k", VersionId=held, LegalHold={"Status": "OFF"})
    until(lambda: versions(s3, bucket) == [retained])


def test_retention_and_expiry_send_events(s3, bucket, receiver):
    s3.delete_bucket(Bucket=bucket)
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    queue = {"QueueArn": "arn:aws:sqs:::main", "Events": ["s3:LifecycleExpiration:*", "s3:ObjectRetention:Put"]}
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": [queue]})
    s3.put_object(Bucket=bucket, Key="k")
    s3.put_object_retention(Bucket=bucket, Key="k", Retention={})
    configure(s3, bucket, rule(SOON, NONCURRENT))
    expected = {"ObjectRetention:Put", "LifecycleExpiration:DeleteMarkerCreated", "LifecycleExpiration:Delete"}
    until(lambda: {record["eventName"] for record in receiver.records(bucket)} == expected)


def test_incomplete_uploads_are_aborted(store, s3, bucket):
    for key in ("old/a", "other"):
        upload = s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]
        s3.upload_part(Bucket=bucket, Key=key, UploadId=upload, PartNumber=1, Body=b"part")
    s3.put_object(Bucket=bucket, Key="old/a")
    configure(s3, bucket, rule({"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}, Prefix="old/"))
    settle(store)
    assert [upload["Key"] for upload in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["other"]
    assert keys(s3, bucket) == ["old/a"]


def test_a_slow_scan_spares_what_changed_after_its_listing_and_survives_a_restart(tmp_path):
    def connect(endpoints):
        login = endpoints["s3"]
        return boto3.client(
            "s3",
            endpoint_url=login["url"],
            region_name=login["region"],
            aws_access_key_id=login["access_key"],
            aws_secret_access_key=login["secret_key"],
        )

    with configured(tmp_path / "data", "[proxy.lifecycle]\nday = 1\nrate = 5\n") as slow:
        s3 = connect(slow.endpoints)
        s3.create_bucket(Bucket="slow")
        for key in [*(f"{number:02}" for number in range(25)), "replaced", "retagged", "z"]:
            s3.put_object(Bucket="slow", Key=key, Tagging="expire=yes")
        configure(s3, "slow", rule({"Expiration": {"Date": PAST}}, Tag={"Key": "expire", "Value": "yes"}))
        until(lambda: "00" not in keys(s3, "slow"))
        s3.put_object(Bucket="slow", Key="replaced")
        s3.delete_object_tagging(Bucket="slow", Key="retagged")
        assert len(keys(s3, "slow")) > 3, "the rate limit has no effect"
        until(lambda: "z" not in keys(s3, "slow"))
        assert keys(s3, "slow") == ["replaced", "retagged"]
        down(slow.data)
        s3 = connect(up(slow.data))
        s3.put_object(Bucket="slow", Key="later", Tagging="expire=yes")
        until(lambda: keys(s3, "slow") == ["replaced", "retagged"])
