"""`kodiak bucket rewind`, and the route that it shares with the dashboard."""

import datetime
import json
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from callers import Caller, allow, deny, owner_of_new_store
from conftest import KODIAK, kodiak


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with owner_of_new_store(tmp_path_factory.mktemp("rewind")) as owner:
        yield owner


@pytest.fixture
def s3(owner):
    return owner.s3


@pytest.fixture
def bucket(owner):
    return versioning(owner.s3, owner.bucket())


@pytest.fixture
def swift(owner):
    import swiftclient

    return swiftclient.Connection(authurl=f"{owner.url}/auth/v1.0", user=owner.access, key=owner.secret, retries=0)


def versioning(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
    return bucket


def moment():
    """A time that no later write shares, at a rewind's precision of a millisecond."""
    now = datetime.datetime.now(datetime.UTC).isoformat()
    time.sleep(0.002)
    return now


def command(caller, *arguments):
    environment = {"AWS_ACCESS_KEY_ID": caller.access, "AWS_SECRET_ACCESS_KEY": caller.secret}
    line = [KODIAK, *arguments, "--endpoint", caller.url]
    return subprocess.run(line, env=environment, text=True, capture_output=True, check=False)


def rewind(caller, path, to, mode="--apply"):
    """The action, or the first word of the reason for a skip, by key."""
    done = command(caller, "bucket", "rewind", path, "--to", to, "--json", mode)
    assert done.stdout, done.stderr
    *changes, totals = map(json.loads, done.stdout.splitlines())
    assert done.returncode == bool(totals["skipped"])
    return {it["key"]: it.get("reason", it["action"]).split(":")[0] for it in changes}


def step(caller, method="POST", headers=None, **body):
    request = AWSRequest(method, f"{caller.url}/?kodiak-rewind", headers, json.dumps({"dry_run": False} | body))
    if caller.access:
        S3SigV4Auth(Credentials(caller.access, caller.secret), "s3", "us-east-1").add_auth(request)
    return requests.request(method, request.url, headers=dict(request.headers), data=request.data, timeout=120)


def put(s3, bucket, *keys, body=b"later", **options):
    return [s3.put_object(Bucket=bucket, Key=key, Body=body, **options) for key in keys][-1]


def contents(s3, bucket):
    keys = [it["Key"] for it in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def versions(s3, bucket):
    listed = s3.list_object_versions(Bucket=bucket)
    return {(it["Key"], it["VersionId"]) for it in listed.get("Versions", []) + listed.get("DeleteMarkers", [])}


def test_every_moment_of_a_history_returns_and_no_version_is_lost(owner, s3, swift):
    keys, chance = ["a", "a/b", "a b+%2F", "사진\n<x>", "c", "d"], random.Random(1)
    bucket, states = versioning(s3, owner.bucket(*keys[:3])), []
    for _ in range(8):
        states.append((moment(), contents(s3, bucket)))
        first, second, third = chance.sample(keys, 3)
        put(s3, bucket, first, body=chance.randbytes(chance.choice([0, 9, 300_000])))
        swift.put_object(bucket, second, chance.randbytes(9))
        s3.delete_object(Bucket=bucket, Key=third if third in states[-1][1] else first)
    for _ in range(10):
        to, expected = chance.choice(states)
        states.append((moment(), contents(s3, bucket)))
        before, plan = versions(s3, bucket), rewind(owner, bucket, to, "--dry-run")
        assert versions(s3, bucket) == before
        assert rewind(owner, bucket, to) == plan
        assert contents(s3, bucket) == expected
        assert rewind(owner, bucket, to) == {}
        after = versions(s3, bucket)
        assert before <= after and len(after - before) == len(plan)


def test_an_object_keeps_its_attributes_and_gets_the_default_retention(owner, s3):
    bucket = owner.bucket(ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
    at = {"Bucket": bucket, "Key": "k"}
    options = {"Metadata": {"a": "b"}, "Tagging": "t=%C3%A4%20%2B", "ContentType": "a/b", "ContentEncoding": "gzip"}
    options |= {"ACL": "public-read", "ServerSideEncryption": "aws:kms", "ChecksumAlgorithm": "CRC32"}
    upload, parts = at | {"UploadId": s3.create_multipart_upload(**at, **options)["UploadId"]}, []
    for number, size in ((1, 5 << 20), (2, 9)):
        part = s3.upload_part(**upload, PartNumber=number, Body=random.Random(1).randbytes(size))
        parts.append({"PartNumber": number, "ETag": part["ETag"], "ChecksumCRC32": part["ChecksumCRC32"]})
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})

    def view():
        got = s3.get_object(**at, ChecksumMode="ENABLED")
        got |= {"Body": hash(got["Body"].read())} | s3.get_object_tagging(**at) | s3.get_object_acl(**at)
        assert got.pop("ChecksumCRC32") and got.pop("ChecksumType") and got.pop("ETag")
        return {name: it for name, it in got.items() if name not in ("ResponseMetadata", "VersionId", "LastModified")}

    before, to = view(), moment()
    rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=rule)
    put(s3, bucket, "k", "new")
    for action in ("s3:PutObjectAcl", "s3:PutObjectTagging"):
        assert rewind(owner.user(allow(), deny(action)), f"{bucket}/k", to) == {"k": "AccessDenied"}
    assert rewind(owner, bucket, to) == {"k": "restore", "new": "delete"}
    after = view()
    assert after.pop("ObjectLockMode") == "COMPLIANCE" and after.pop("ObjectLockRetainUntilDate")
    assert after == before and rewind(owner, bucket, to) == {}


def test_swifts_manifests_links_and_edits(owner, s3, swift):
    segments, bucket = owner.bucket("1", "2"), owner.bucket("old")
    versioning(s3, bucket)
    manifest = json.dumps([{"path": f"{segments}/{name}"} for name in "12"])
    swift.put_object(bucket, "large", manifest, query_string="multipart-manifest=put")
    swift.put_object(bucket, "link", b"", headers={"X-Symlink-Target": f"{segments}/1"})
    first = put(s3, bucket, "edited", "restored", body=b"first")["VersionId"]
    put(s3, bucket, "restored")
    swift.put_object(bucket, "restored", b"", query_string=f"version-id={first}")
    before, sizes, to = contents(s3, bucket), [it["bytes"] for it in swift.get_container(bucket)[1]], moment()
    put(s3, bucket, "large", "link")
    for key in ("old", "edited"):
        swift.post_object(bucket, key, {"X-Object-Meta-A": "b"})
    assert rewind(owner, bucket, to) == {"large": "restore", "link": "restore"}
    assert contents(s3, bucket) == before and [it["bytes"] for it in swift.get_container(bucket)[1]] == sizes


def test_each_key_needs_the_callers_permissions(owner, s3, bucket):
    put(s3, bucket, "in/unreadable", "in/unwritable", "in/free", "out", body=b"old")
    to = moment()
    put(s3, bucket, "in/unreadable", "in/unwritable", "in/free", "out", "in/undeletable")
    limited, reader = owner.limited(bucket, "--prefix", "in/"), owner.limited(bucket, "--read-only")
    strangers = [Caller(owner.url, name) for name in (None, "two:bob", "one:eve")]
    for caller in [*strangers, limited, owner.user(allow(), deny("s3:ListBucketVersions"))]:
        for dry_run in (True, False):
            assert step(caller, bucket=f"AUTH_one__{bucket}", to=to, dry_run=dry_run).status_code == 403
    assert set(rewind(reader, bucket, to).values()) == {"AccessDenied"}
    denied = {"in/unreadable": "GetObjectVersion", "in/unwritable": "PutObject", "in/undeletable": "DeleteObject"}
    user = owner.user(allow(), *(deny(f"s3:{action}", f"{bucket}/{key}") for key, action in denied.items()))
    for mode in ("--dry-run", "--apply"):
        assert rewind(user, f"{bucket}/in/", to, mode) == dict.fromkeys(denied, "AccessDenied") | {"in/free": "restore"}
    entry = json.loads(command(owner, "audit", "action=RewindBucket", "--json", "--limit", "1").stdout)
    assert entry["resource"] == bucket and user.arn in entry.values()
    assert entry["details"].items() >= {"prefix": "in/", "restored": "1", "skipped": "3"}.items()
    assert rewind(limited, f"s3://{bucket}/in/", to).keys() == denied.keys()
    assert [key for key, body in contents(s3, bucket).items() if body != b"old"] == ["out"]


def test_a_concurrent_write_always_wins(owner, s3, bucket):
    keys = [f"k{number:02}" for number in range(16)]
    put(s3, bucket, *keys[::2], body=bytes(1 << 20))
    to = moment()
    put(s3, bucket, *keys)
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys[::4]]})
    started = step(owner, bucket=bucket, to=to, dry_run=True).json()["started"]
    put(s3, bucket, keys[0], body=b"concurrent")
    with ThreadPoolExecutor(4) as pool:
        running = pool.submit(step, owner, bucket=bucket, to=to, started=started)
        list(pool.map(lambda key: put(s3, bucket, key, body=b"concurrent"), keys[1:]))
    assert "after the rewind began" in running.result().json()["changes"][0]["reason"]
    assert contents(s3, bucket) == dict.fromkeys(keys, b"concurrent")


def test_lost_versions_and_full_quotas_are_reported(owner, s3, swift, bucket):
    lost, to = put(s3, bucket, "large", "lost")["VersionId"], moment()
    objects = [{"Key": "large"}, {"Key": "lost"}, {"Key": "lost", "VersionId": lost}]
    s3.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    swift.post_container(bucket, {"X-Container-Meta-Quota-Bytes": "1"})
    rule = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    done = command(owner, "bucket", "rewind", bucket, "--to", to, "--apply")
    assert "quota" in done.stdout and "No version from that time" in done.stdout
    assert "lifecycle" in done.stderr and "2 skipped" in done.stderr and contents(s3, bucket) == {}


def test_the_delete_of_a_key_that_never_existed_is_no_loss(owner, s3, bucket):
    to = moment()
    for _ in range(2):
        s3.delete_object(Bucket=bucket, Key="single")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "batch"}]})
    outcome = step(owner, bucket=bucket, to=to).json()
    assert (outcome["changes"], outcome["unchanged"]) == ([], 2)


def test_customer_keys(tls_store):
    import boto3

    login = tls_store.endpoints["s3"]
    session = boto3.Session(login["access_key"], login["secret_key"], region_name=login["region"])
    s3 = session.client("s3", endpoint_url=login["url"], verify=tls_store.endpoints["ca_file"])
    s3.create_bucket(Bucket="ransom")
    key = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    put(s3, versioning(s3, "ransom"), "plain", body=b"old")
    put(s3, "ransom", "secret", **key)
    arguments = ["bucket", "rewind", "--data", tls_store.data, "--to", moment()]
    s3.copy_object(Bucket="ransom", Key="plain", CopySource="ransom/plain", **key)
    put(s3, "ransom", "secret")
    assert "1 to restore" in kodiak(*arguments, "ransom/plain")
    printed = tls_store.run(KODIAK, *arguments, "ransom", "--apply", check=False)
    assert "SSE-C" in printed and "1 restored" in printed
    assert contents(s3, "ransom") == {"plain": b"old", "secret": b"later"}


def test_bad_requests_change_nothing(owner, s3, bucket):
    good = {"bucket": bucket, "to": moment()}
    put(s3, bucket, "k")
    wrong = [{"to": it} for it in ("", "2020-01-01T00:00:00", "9999-01-01T00:00:00Z", "1969-01-01T00:00:00Z")]
    wrong += [{"bucket": it} for it in ("", "a/b", owner.bucket(), versioning(s3, owner.bucket(), "Suspended"))]
    for change in [*wrong, {"prefix": "\0"}, {"marker": "m" * 2000}, {"dry_run": None}, {"dryrun": True}]:
        assert step(owner, **good | change).status_code == 400, change
    assert step(owner, **good | {"bucket": "missing"}).status_code == 404
    assert step(owner, "GET", **good).status_code == 405
    assert step(owner, headers={"x-amz-acl": "public-read"}, **good).status_code == 501
    for to in ("20260131", "yesterday", "2026-01-31 12:00"):
        assert command(owner, "bucket", "rewind", bucket, "--to", to, "--apply").returncode == 2
    assert rewind(owner, bucket, "1h", "--dry-run") == {"k": "delete"}


def test_a_swift_restore_counts_from_its_time(owner, s3, swift, bucket):
    first = put(s3, bucket, "k", body=b"1")["VersionId"]
    put(s3, bucket, "k", body=b"2")
    before = moment()
    swift.put_object(bucket, "k", b"", query_string=f"version-id={first}")
    after = moment()
    put(s3, bucket, "k", body=b"3")
    for to, body in (after, b"1"), (before, b"2"):
        assert rewind(owner, bucket, to) == {"k": "restore"}
        assert contents(s3, bucket) == {"k": body}


def test_an_overwritten_version_returns_without_its_swift_expiry(owner, s3, swift, bucket):
    swift.put_object(bucket, "k", b"expiring", headers={"X-Delete-After": "3600"})
    to = moment()
    put(s3, bucket, "k")
    assert rewind(owner, bucket, to) == {"k": "restore"}
    assert "x-delete-at" not in swift.head_object(bucket, "k")
