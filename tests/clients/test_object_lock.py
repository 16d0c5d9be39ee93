"""Object lock through S3, and every other way of removing or changing a locked version."""

import datetime
import json
import time

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import until

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
SOON, LATER = NOW + datetime.timedelta(days=1), NOW + datetime.timedelta(days=2, milliseconds=250)
COMPLIANCE = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": SOON}
GOVERNANCE = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": SOON}
DENIED = (403, "AccessDenied")
# Large enough to be stored in blocks.
CONTENT = b"locked content" * 30_000


def error(call, **arguments):
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    return caught.value.response["ResponseMetadata"]["HTTPStatusCode"], caught.value.response["Error"]["Code"]


def configure(s3, bucket, **default):
    rule = {"Rule": {"DefaultRetention": default}} if default else {}
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule})


def set_versioning(s3, bucket, status):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def put(s3, bucket, key="k", **arguments):
    """Writes a version, and returns the arguments that address it."""
    version = s3.put_object(Bucket=bucket, Key=key, Body=CONTENT, **arguments)["VersionId"]
    return {"Bucket": bucket, "Key": key, "VersionId": version}


def assert_intact(s3, version):
    assert s3.get_object(**version)["Body"].read() == CONTENT
    assert error(s3.delete_object, **version) == DENIED


@pytest.fixture
def locked(s3, bucket):
    """A bucket that was created with object lock."""
    s3.delete_bucket(Bucket=bucket)
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    return bucket


@pytest.fixture
def send(swift):
    """Sends a Swift request for a path in the account."""
    url, token = swift.get_auth()
    return lambda method, path, headers=None, data=None: requests.request(
        method, url + path, headers={"X-Auth-Token": token, **(headers or {})}, data=data, timeout=60
    )


def test_a_versioned_bucket_can_get_object_lock_and_then_stays_versioned(s3, bucket, send):
    assert error(s3.get_object_lock_configuration, Bucket=bucket) == (404, "ObjectLockConfigurationNotFoundError")
    assert error(s3.put_object, Bucket=bucket, Key="k", **COMPLIANCE) == (400, "InvalidRequest")
    assert error(s3.get_object_retention, Bucket=bucket, Key="k") == (400, "InvalidRequest")
    assert error(configure, s3=s3, bucket=bucket) == (409, "InvalidBucketState")
    set_versioning(s3, bucket, "Suspended")
    assert error(configure, s3=s3, bucket=bucket) == (409, "InvalidBucketState")
    set_versioning(s3, bucket, "Enabled")
    configure(s3, bucket)
    assert error(set_versioning, s3=s3, bucket=bucket, status="Suspended") == (409, "InvalidBucketState")
    for method in ("POST", "PUT"):
        assert send(method, f"/{bucket}", {"X-Versions-Enabled": "false"}).status_code == 403
        assert send(method, f"/{bucket}", {"X-Versions-Location": "other"}).status_code == 400
        send(
            method,
            f"/{bucket}",
            {"X-Container-Sysmeta-S3-Object-Lock": "", "X-Remove-Container-Sysmeta-S3-Object-Lock": "x"},
        )
    assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == "Enabled"
    assert s3.get_object_lock_configuration(Bucket=bucket)["ObjectLockConfiguration"] == {
        "ObjectLockEnabled": "Enabled"
    }


def test_an_invalid_configuration_leaves_the_previous_one(s3, locked):
    configure(s3, locked, Mode="GOVERNANCE", Years=2)
    for default, code in [
        ({"Mode": "GOVERNANCE", "Days": 1, "Years": 1}, "MalformedXML"),
        ({"Mode": "GOVERNANCE"}, "MalformedXML"),
        ({"Mode": "governance", "Days": 1}, "MalformedXML"),
        ({"Days": 1}, "MalformedXML"),
        ({"Mode": "GOVERNANCE", "Days": 0}, "InvalidRetentionPeriod"),
        ({"Mode": "GOVERNANCE", "Years": -1}, "InvalidRetentionPeriod"),
        ({"Mode": "GOVERNANCE", "Years": 101}, "InvalidRetentionPeriod"),
    ]:
        assert error(configure, s3=s3, bucket=locked, **default) == (400, code), default
    disabled = {"ObjectLockEnabled": "Disabled"}
    assert error(s3.put_object_lock_configuration, Bucket=locked, ObjectLockConfiguration=disabled) == (
        400,
        "MalformedXML",
    )
    rule = s3.get_object_lock_configuration(Bucket=locked)["ObjectLockConfiguration"]["Rule"]
    assert rule == {"DefaultRetention": {"Mode": "GOVERNANCE", "Years": 2}}


def test_invalid_locks_are_refused(s3, locked):
    for arguments in [
        {"ObjectLockMode": "COMPLIANCE"},
        {"ObjectLockRetainUntilDate": SOON},
        COMPLIANCE | {"ObjectLockMode": "compliance"},
        COMPLIANCE | {"ObjectLockRetainUntilDate": NOW},
        {"ObjectLockLegalHoldStatus": "on"},
    ]:
        assert error(s3.put_object, Bucket=locked, Key="k", **arguments) == (400, "InvalidArgument"), arguments
    version = put(s3, locked)
    for retention, code in [
        ({"Mode": "COMPLIANCE"}, "MalformedXML"),
        ({"Mode": "other", "RetainUntilDate": SOON}, "MalformedXML"),
        ({"Mode": "COMPLIANCE", "RetainUntilDate": NOW}, "InvalidArgument"),
    ]:
        assert error(s3.put_object_retention, Retention=retention, **version) == (400, code), retention
    assert error(s3.put_object_legal_hold, LegalHold={"Status": "on"}, **version) == (400, "MalformedXML")
    for read in (s3.get_object_retention, s3.get_object_legal_hold):
        assert error(read, **version) == (404, "NoSuchObjectLockConfiguration")
    marker = s3.delete_object(Bucket=locked, Key="k")["VersionId"]
    for call, arguments in [(s3.get_object_retention, {}), (s3.put_object_legal_hold, {"LegalHold": {"Status": "ON"}})]:
        assert error(call, Bucket=locked, Key="k", **arguments) == (404, "NoSuchKey")
        assert error(call, Bucket=locked, Key="k", VersionId=marker, **arguments) == (405, "MethodNotAllowed")
        assert error(call, Bucket=locked, Key="k", VersionId="1000000000.00000", **arguments) == (404, "NoSuchVersion")


def test_compliance_retention_can_only_be_extended(s3, locked):
    version = put(s3, locked, **COMPLIANCE)
    put(s3, locked)
    extended = {"Mode": "COMPLIANCE", "RetainUntilDate": LATER}
    s3.put_object_retention(Retention=extended, **version)
    bypass = {"BypassGovernanceRetention": True, **version}
    for retention in ({}, extended | {"RetainUntilDate": SOON}, extended | {"Mode": "GOVERNANCE"}):
        assert error(s3.put_object_retention, Retention=retention, **bypass) == DENIED
    assert error(s3.delete_object, **bypass) == DENIED
    s3.put_object_tagging(Tagging={"TagSet": [{"Key": "still", "Value": "allowed"}]}, **version)
    assert s3.get_object_retention(**version)["Retention"] == extended
    assert_intact(s3, version)


def test_governance_retention_yields_to_a_bypass(s3, locked):
    first, second = put(s3, locked, **GOVERNANCE), put(s3, locked, **GOVERNANCE)
    stricter = {"Mode": "COMPLIANCE", "RetainUntilDate": SOON}
    assert error(s3.put_object_retention, Retention=stricter, **first) == DENIED
    assert error(s3.put_object_retention, Retention={}, **first) == DENIED
    s3.put_object_retention(Retention={}, BypassGovernanceRetention=True, **first)
    batch = {"Objects": [{"Key": "k", "VersionId": version["VersionId"]} for version in (first, second)]}
    result = s3.delete_objects(Bucket=locked, Delete=batch)
    assert [entry["VersionId"] for entry in result["Deleted"]] == [first["VersionId"]]
    assert [(entry["VersionId"], entry["Code"]) for entry in result["Errors"]] == [
        (second["VersionId"], "AccessDenied")
    ]
    assert s3.head_object(Bucket=locked, Key="k")["VersionId"] == second["VersionId"]
    assert "Errors" not in s3.delete_objects(Bucket=locked, Delete=batch, BypassGovernanceRetention=True)
    s3.delete_bucket(Bucket=locked)


def test_a_legal_hold_outlasts_retention_and_bypass(s3, locked):
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=2)
    version = put(
        s3, locked, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=end, ObjectLockLegalHoldStatus="ON"
    )
    until(lambda: time.time() > end.timestamp())
    assert error(s3.delete_object, BypassGovernanceRetention=True, **version) == DENIED
    s3.put_object_legal_hold(LegalHold={"Status": "OFF"}, **version)
    assert s3.get_object_legal_hold(**version)["LegalHold"] == {"Status": "OFF"}
    s3.delete_object(**version)
    assert "Versions" not in s3.list_object_versions(Bucket=locked)


def test_every_kind_of_upload_takes_a_lock(s3, locked):
    lock = COMPLIANCE | {"ObjectLockLegalHoldStatus": "ON"}
    put(s3, locked, "put", **lock)
    s3.copy_object(Bucket=locked, Key="copy", CopySource=f"{locked}/put", **lock)
    upload = {"Bucket": locked, "Key": "multipart"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **lock)["UploadId"]
    etag = s3.upload_part(PartNumber=1, Body=CONTENT, **upload)["ETag"]
    s3.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}, **upload)
    assert error(s3.abort_multipart_upload, **upload) == (404, "NoSuchUpload")
    fields = {
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-object-lock-retain-until-date": SOON.isoformat(),
        "x-amz-object-lock-legal-hold": "ON",
    }
    form = s3.generate_presigned_post(locked, "form", dict(fields), [{name: value} for name, value in fields.items()])
    assert requests.post(form["url"], data=form["fields"], files={"file": CONTENT}, timeout=60).status_code == 204
    for key in ("put", "copy", "multipart", "form"):
        head = s3.head_object(Bucket=locked, Key=key)
        assert {name: head[name] for name in lock} == lock, key
        assert_intact(s3, {"Bucket": locked, "Key": key, "VersionId": head["VersionId"]})


def test_a_copy_does_not_inherit_the_lock(s3, locked, send):
    put(s3, locked, **COMPLIANCE)
    s3.copy_object(Bucket=locked, Key="by-s3", CopySource=f"{locked}/k")
    assert send("COPY", f"/{locked}/k", {"Destination": f"{locked}/by-swift"}).status_code == 201
    for key in ("by-s3", "by-swift"):
        assert "ObjectLockMode" not in s3.head_object(Bucket=locked, Key=key)


def test_default_retention_applies_to_both_apis(s3, locked, send):
    configure(s3, locked, Mode="COMPLIANCE", Days=3)
    put(s3, locked, "s3", ObjectLockLegalHoldStatus="OFF")
    assert send("PUT", f"/{locked}/swift", data=CONTENT).status_code == 201
    assert send("COPY", f"/{locked}/swift", {"Destination": f"{locked}/copy"}).status_code == 201
    upload = {"Bucket": locked, "Key": "multipart"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    etag = s3.upload_part(PartNumber=1, Body=CONTENT, **upload)["ETag"]
    s3.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}, **upload)
    assert s3.head_object(**put(s3, locked, "own", **GOVERNANCE))["ObjectLockMode"] == "GOVERNANCE"
    configure(s3, locked)
    assert "ObjectLockMode" not in s3.head_object(**put(s3, locked, "later"))
    for key in ("s3", "swift", "copy", "multipart"):
        head = s3.head_object(Bucket=locked, Key=key)
        assert abs((head["ObjectLockRetainUntilDate"] - head["LastModified"]).total_seconds() - 3 * 86400) < 5
        assert_intact(s3, {"Bucket": locked, "Key": key, "VersionId": head["VersionId"]})


def test_an_object_from_before_versioning_can_be_locked(s3, bucket, send):
    s3.put_object(Bucket=bucket, Key="k", Body=CONTENT)
    set_versioning(s3, bucket, "Enabled")
    configure(s3, bucket)
    before = s3.list_object_versions(Bucket=bucket)["Versions"]
    s3.put_object_retention(Bucket=bucket, Key="k", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": SOON})
    assert s3.list_object_versions(Bucket=bucket)["Versions"] == before
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["LastModified"] == before[0]["LastModified"]
    null = {"Bucket": bucket, "Key": "k", "VersionId": "null"}
    assert_intact(s3, null)
    send("DELETE", f"/{bucket}/k?version-id=null")
    put(s3, bucket)
    assert_intact(s3, null)
    s3.delete_object(BypassGovernanceRetention=True, **null)
    assert error(s3.get_object, **null) == (404, "NoSuchVersion")


def test_swift_cannot_remove_or_change_a_locked_version(s3, locked, send):
    version, path = put(s3, locked, **COMPLIANCE), f"/{locked}/k"
    assert send("DELETE", f"{path}?version-id={version['VersionId']}").status_code == 403
    assert send("DELETE", f"{path}?version-id=null").status_code == 403
    for headers in ({"X-Delete-After": "1"}, {"X-Object-Manifest": "other/prefix"}, {"X-Object-Meta-A": "b"}):
        assert send("POST", path, headers).status_code == 403
    assert s3.head_object(Bucket=locked, Key="k")["VersionId"] == version["VersionId"]
    # Each of these hides the version, as an S3 write or delete without a version ID does.
    for method, target, headers, data in [
        ("PUT", path, None, b"other"),
        ("PUT", path, {"X-Copy-From": path, "Range": "bytes=0-1"}, None),
        ("DELETE", path, None, None),
        ("POST", "?bulk-delete", {"Content-Type": "text/plain"}, f"{path}\n/{locked}".encode()),
    ]:
        assert send("PUT", f"{path}?version-id={version['VersionId']}", data=b"").status_code == 201
        assert send(method, target, headers, data).ok
        assert_intact(s3, version)
    assert send("DELETE", f"/{locked}").status_code == 409
    assert error(s3.delete_bucket, Bucket=locked) == (409, "BucketNotEmpty")


def test_swift_can_unlink_a_version_that_is_not_locked(s3, locked, send):
    version = put(s3, locked)
    assert [send("DELETE", f"/{locked}/k?version-id=null").status_code for _ in range(2)] == [204, 404]
    assert s3.get_object(**version)["Body"].read() == CONTENT


def test_the_content_type_of_delete_markers_is_refused(s3, locked, send):
    marker = "application/x-deleted;swift_versions_deleted=1"
    version = put(s3, locked)
    target = {"Bucket": locked, "Key": "k", "ContentType": marker}
    assert error(s3.put_object, **target) == DENIED
    assert error(s3.create_multipart_upload, **target) == DENIED
    assert error(s3.copy_object, CopySource=version, MetadataDirective="REPLACE", **target) == DENIED
    for method, headers in ("PUT", {}), ("PUT", {"X-Copy-From": f"/{locked}/k"}), ("POST", {}):
        assert send(method, f"/{locked}/k", {"Content-Type": marker, **headers}, b"").status_code == 403
    assert s3.head_object(Bucket=locked, Key="k")["VersionId"] == version["VersionId"]


def test_swift_expiry_only_hides_a_locked_version(s3, locked, send):
    configure(s3, locked, Mode="COMPLIANCE", Days=1)
    version = send("PUT", f"/{locked}/k", {"X-Delete-After": "2"}, CONTENT).headers["X-Object-Version-Id"]
    until(lambda: "Contents" not in s3.list_objects_v2(Bucket=locked))
    assert_intact(s3, {"Bucket": locked, "Key": "k", "VersionId": version})


def test_manifests_and_symlinks_cannot_be_locked(s3, locked, send):
    segment = put(s3, locked, "segment", **COMPLIANCE)
    writes = {
        "static?multipart-manifest=put": (None, json.dumps([{"path": f"/{locked}/segment"}])),
        "dynamic": ({"X-Object-Manifest": f"{locked}/segment"}, b""),
        "symlink": ({"X-Symlink-Target": f"{locked}/segment"}, b""),
    }
    for target, (headers, data) in writes.items():
        assert send("PUT", f"/{locked}/{target}", headers, data).status_code == 201
        named = {"Bucket": locked, "Key": target.split("?")[0]}
        assert error(s3.put_object_legal_hold, LegalHold={"Status": "ON"}, **named) == DENIED
        assert "ObjectLockMode" not in s3.head_object(**named)
    send("DELETE", f"/{locked}/static?multipart-manifest=delete")
    assert_intact(s3, segment)
    configure(s3, locked, Mode="COMPLIANCE", Days=1)
    put(s3, locked, "segment")
    for target, (headers, data) in writes.items():
        assert send("PUT", f"/{locked}/{target}", headers, data).status_code == 403


def test_legacy_versioning_cannot_consume_a_locked_archive(s3, locked, send):
    configure(s3, locked, Mode="COMPLIANCE", Days=1)
    source = f"/{locked[:55]}-source"
    assert send("PUT", source, {"X-Versions-Location": locked}).status_code == 201
    for data in (CONTENT, b"newer"):
        assert send("PUT", f"{source}/k", data=data).status_code == 201
    (archived,) = s3.list_object_versions(Bucket=locked)["Versions"]
    assert send("DELETE", f"{source}/k").status_code == 204
    assert_intact(s3, {"Bucket": locked, "Key": archived["Key"], "VersionId": archived["VersionId"]})
    assert "ObjectLockMode" not in s3.head_object(Bucket=source[1:], Key="k")


def test_an_account_with_object_lock_cannot_be_deleted(s3, locked, send):
    version = put(s3, locked, **COMPLIANCE)
    response = send("DELETE", "")
    assert response.status_code == 403 and "object lock" in response.text
    assert_intact(s3, version)
