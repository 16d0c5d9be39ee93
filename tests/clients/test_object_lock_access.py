"""The permissions that object lock and lifecycle rules require."""

import datetime

import pytest
from accounts import outcome, running, statement

LOCK = {
    "ObjectLockMode": "GOVERNANCE",
    "ObjectLockLegalHoldStatus": "OFF",
    "ObjectLockRetainUntilDate": datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC),
}


@pytest.fixture(scope="module")
def accounts(tmp_path_factory):
    with running(tmp_path_factory.mktemp("lock") / "data", "global") as started:
        yield started


def test_a_writer_cannot_set_read_or_bypass_a_lock(accounts):
    owner, writer = accounts.owner, accounts.other
    bucket = accounts.bucket(ObjectLockEnabledForBucket=True, ACL="public-read-write")
    version = {"Bucket": bucket, "Key": "k"}
    version["VersionId"] = owner.put_object(ACL="public-read", **version, **LOCK)["VersionId"]
    assert not LOCK.keys() & writer.head_object(**version).keys()
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}
    for call, arguments in [
        (writer.put_object, {"Bucket": bucket, "Key": "other", **LOCK}),
        (writer.delete_object, {"BypassGovernanceRetention": True, **version}),
        (writer.put_object_retention, {"Retention": {}, "BypassGovernanceRetention": True, **version}),
        (writer.put_object_legal_hold, {"LegalHold": {"Status": "ON"}, **version}),
        (writer.get_object_retention, version),
        (
            writer.put_object_lock_configuration,
            {"Bucket": bucket, "ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}},
        ),
        (writer.put_bucket_lifecycle_configuration, {"Bucket": bucket, "LifecycleConfiguration": rules}),
    ]:
        assert outcome(call, **arguments) == "AccessDenied", call


def test_a_bypass_is_permitted_key_by_key(accounts):
    bucket = accounts.bucket(ObjectLockEnabledForBucket=True)
    versions = [
        {"Key": key, "VersionId": accounts.owner.put_object(Bucket=bucket, Key=key, **LOCK)["VersionId"]}
        for key in ("kept", "tmp/a")
    ]
    accounts.set_policy(
        bucket,
        statement("Allow", "s3:DeleteObjectVersion", bucket),
        statement("Allow", "s3:BypassGovernanceRetention", bucket, "/tmp/*"),
    )
    result = accounts.other.delete_objects(Bucket=bucket, Delete={"Objects": versions}, BypassGovernanceRetention=True)
    assert [entry["Key"] for entry in result["Deleted"]] == ["tmp/a"]
    assert [(entry["Key"], entry["Code"]) for entry in result["Errors"]] == [("kept", "AccessDenied")]
    accounts.set_policy(bucket, statement("Deny", "s3:BypassGovernanceRetention", bucket))
    bypass = {"Bucket": bucket, "BypassGovernanceRetention": True, **versions[0]}
    assert outcome(accounts.owner.delete_object, **bypass) == "AccessDenied"
