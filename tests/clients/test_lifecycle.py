"""Lifecycle configurations and the response headers that they cause, with days of normal length."""

import datetime
import email.utils

import pytest
from botocore.exceptions import ClientError

DATE = datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)
TAG = {"Key": "kind", "Value": "a b&c"}
EXPIRE = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
ABORT = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}}


def configure(s3, bucket, *rules, **arguments):
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": list(rules)}, **arguments)


def code(call, *positional, **arguments):
    with pytest.raises(ClientError) as caught:
        call(*positional, **arguments)
    return caught.value.response["Error"]["Code"]


def midnight_after(start, days):
    return start.replace(hour=0, minute=0, second=0) + datetime.timedelta(days=days + 1)


def test_rules_are_returned_as_they_were_written(s3, bucket):
    sizes = {"ObjectSizeGreaterThan": 0, "ObjectSizeLessThan": 1 << 40}
    rules = [
        {"ID": "legacy <&>", "Status": "Disabled", "Prefix": "", "Expiration": {"Date": DATE}, **ABORT},
        EXPIRE | {"ID": "all"},
        EXPIRE | {"ID": "prefix", "Filter": {"Prefix": " ü/"}, "Expiration": {"ExpiredObjectDeleteMarker": True}},
        EXPIRE | {"ID": "tag", "Filter": {"Tag": TAG}},
        EXPIRE
        | {
            "ID": "and",
            "Filter": {"And": {"Prefix": "a", "Tags": [TAG, {"Key": "b", "Value": ""}], **sizes}},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 3, "NewerNoncurrentVersions": 100},
        },
    ]
    configure(s3, bucket, *rules, EXPIRE, TransitionDefaultMinimumObjectSize="varies_by_storage_class")
    shown = s3.get_bucket_lifecycle_configuration(Bucket=bucket)
    assert shown["Rules"][:-1] == rules and shown["Rules"][-1]["ID"]
    assert shown["TransitionDefaultMinimumObjectSize"] == "varies_by_storage_class"
    s3.delete_bucket_lifecycle(Bucket=bucket)
    assert code(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"


def test_an_invalid_configuration_leaves_the_previous_one(s3, bucket):
    most = [EXPIRE | {"ID": f"rule-{number}", "Filter": {"Prefix": f"{number}/"}} for number in range(1000)]
    configure(s3, bucket, *most)
    markers = {"Expiration": {"ExpiredObjectDeleteMarker": True}}
    retain = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 1}}
    invalid = {
        "MalformedXML": [
            [],
            [EXPIRE | {"Status": "enabled"}],
            [EXPIRE | {"Prefix": "a"}],
            [EXPIRE | {"Expiration": {}}],
            [{"Status": "Enabled", **ABORT}],
            [EXPIRE | {"Filter": {"Prefix": "a", "Tag": TAG}}],
            [EXPIRE | {"Expiration": {"Days": 1, "Date": DATE}}],
            [EXPIRE | {"NoncurrentVersionExpiration": {}}],
            [EXPIRE | {"Transitions": [{"StorageClass": "STANDARD"}]}],
            [EXPIRE | {"Transitions": [{"Days": 1}]}],
            [EXPIRE | {"Expiration": {"Days": 1, "ExpiredObjectDeleteMarker": True}}],
        ],
        "InvalidArgument": [
            [EXPIRE | {"ID": "x" * 256}],
            [EXPIRE | {"ID": "same"}] * 2,
            [EXPIRE | {"Expiration": {"Days": 0}}],
            [EXPIRE | {"Transitions": [{"Days": -1, "StorageClass": "STANDARD"}]}],
            [EXPIRE | {"Expiration": {"Date": DATE.replace(hour=1)}}],
            [EXPIRE | {"NoncurrentVersionExpiration": {"NoncurrentDays": -1}}],
            [EXPIRE | {"NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 101}}],
            [EXPIRE | {"Transitions": [{"Date": DATE.replace(hour=1), "StorageClass": "GLACIER"}]}],
        ],
        "InvalidRequest": [
            [*most, EXPIRE],
            [{"Status": "Enabled", "Filter": {}}],
            [{"Status": "Enabled", "Prefix": "", **retain}],
            [EXPIRE | ABORT | {"Filter": {"Tag": TAG}}],
            [EXPIRE | markers | {"Filter": {"Tag": TAG}}],
            [EXPIRE | {"Filter": {"And": {"Tags": [TAG, TAG]}}}],
            [EXPIRE | {"Filter": {"And": {"ObjectSizeGreaterThan": 5, "ObjectSizeLessThan": 5}}}],
        ],
        "MaxMessageLengthExceeded": [[EXPIRE | {"Filter": {"Prefix": "x" * 1000}}] * 300],
        "InvalidStorageClass": [
            [EXPIRE | {"Transitions": [{"Days": 30, "StorageClass": "GLACIER"}]}],
            [EXPIRE | {"NoncurrentVersionTransitions": [{"NoncurrentDays": 30, "StorageClass": "GLACIER"}]}],
        ],
    }
    for expected, configurations in invalid.items():
        for rules in configurations:
            assert code(configure, s3, bucket, *rules) == expected, rules[-1:]
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == most


def test_responses_announce_the_earliest_expiry(s3, swift, bucket):
    configure(
        s3,
        bucket,
        {"ID": "logs & more", "Status": "Enabled", "Prefix": "logs/", "Expiration": {"Days": 3}, **ABORT},
        EXPIRE | {"ID": "tagged", "Filter": {"Tag": {"Key": "a", "Value": "1"}}, "Expiration": {"Date": DATE}},
        EXPIRE | {"Status": "Disabled"},
    )
    named = {"Bucket": bucket, "Key": "logs/k"}
    responses = [s3.put_object(Tagging="a=1", **named), s3.head_object(**named), s3.get_object(**named)]
    responses.append(s3.copy_object(Bucket=bucket, Key="logs/copy", CopySource=named))
    created = s3.create_multipart_upload(**named)
    upload = named | {"UploadId": created["UploadId"]}
    etag = s3.upload_part(PartNumber=1, Body=b"part", **upload)["ETag"]
    start = s3.list_multipart_uploads(Bucket=bucket)["Uploads"][0]["Initiated"]
    for response in (created, s3.list_parts(**upload)):
        assert (response["AbortDate"], response["AbortRuleId"]) == (midnight_after(start, 2), "logs%20%26%20more")
    responses.append(
        s3.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}, **upload)
    )
    date = email.utils.format_datetime(midnight_after(start, 3).astimezone(datetime.UTC), usegmt=True)
    assert {response["Expiration"] for response in responses} == {f'expiry-date="{date}", rule-id="logs%20%26%20more"'}
    tagged = s3.put_object(Bucket=bucket, Key="other", Tagging="a=1")["Expiration"]
    assert tagged == 'expiry-date="Thu, 01 Jan 2099 00:00:00 GMT", rule-id="tagged"'
    assert "Expiration" not in s3.put_object(Bucket=bucket, Key="other", Tagging="a=2")
    swift.put_object(bucket, "logs/soon", b"", headers={"X-Delete-After": "600"})
    assert "swift-object-expiration" in s3.head_object(Bucket=bucket, Key="logs/soon")["Expiration"]
