"""`kodiak key`, and what the keys that it creates can reach."""

import copy
import json
import shutil
import subprocess

import boto3
import pytest
import requests
from accounts import KEY, running, s3_client
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from conftest import KODIAK, Store, down, kodiak, up


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running(tmp_path_factory.mktemp("keys") / "data", "per-account") as accounts:
        yield accounts.store


def create(store, bucket, *options):
    return json.loads(kodiak("key", "create", "--data", store.data, "--bucket", bucket, "--json", *options))


def using(store, key):
    """The store as the holder of a key sees it."""
    endpoints = copy.deepcopy(store.endpoints)
    endpoints["s3"] |= {"access_key": key["access_key"], "secret_key": key["secret_key"]}
    return Store(store.data, endpoints)


def client(store, key):
    credentials = {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}
    return boto3.client("s3", "us-east-1", endpoint_url=store.endpoints["s3"]["url"], **credentials)


def remote(store, key, *arguments):
    """Runs `kodiak key` with a key pair instead of the data directory."""
    command = [KODIAK, "key", *arguments, "--json", "--endpoint", store.endpoints["s3"]["url"]]
    return subprocess.run(command, env=using(store, key).environment, text=True, capture_output=True, check=False)


def user(name):
    return {"access_key": name, "secret_key": KEY}


def error(call, **arguments):
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    return caught.value.response["Error"]["Code"]


def test_a_key_works_until_it_is_revoked(store, s3, bucket):
    key = create(store, bucket, "--description", "nightly backup")
    app = client(store, key)
    app.put_object(Bucket=bucket, Key="a", Body=b"x")
    url = app.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "a"})
    assert requests.get(url, timeout=60).content == b"x"
    listed = json.loads(kodiak("key", "list", "--data", store.data, "--json"))
    assert {name: value for name, value in key.items() if name != "secret_key"} in listed
    assert "nightly backup" in kodiak("key", "list", "--data", store.data)
    assert error(client(store, key | {"secret_key": "wrong"}).list_buckets) == "SignatureDoesNotMatch"
    kodiak("key", "revoke", "--data", store.data, key["access_key"])
    assert error(app.get_object, Bucket=bucket, Key="a") == "InvalidAccessKeyId"
    assert requests.get(url, timeout=60).status_code == 403
    assert key["access_key"] not in kodiak("key", "list", "--data", store.data)


def test_an_expiry_is_stored_in_utc_or_refused(store, bucket):
    for given in ("2999-01-31", "2999-01-31T09:00:00+09:00"):
        assert create(store, bucket, "--expires", given)["expires"] == "2999-01-31T00:00:00Z"
    before = kodiak("key", "list", "--data", store.data)
    assert "(read-write until 2999-01-31T00:00:00Z)" in before
    for wrong in ("", "90", "3M", "0s", "2001-01-01", "2999-02-30", "9999-12-31T23:00:00-05:00", "99999999w"):
        done = remote(store, store.endpoints["s3"], "create", "--bucket", bucket, "--expires", wrong)
        assert done.returncode and "expir" in done.stderr, wrong
    s3 = store.endpoints["s3"]
    for field in ({"expiry": "2999-01-31T00:00:00Z"}, {"expires": "soon"}, {"expires": 5}):
        request = AWSRequest("POST", s3["url"] + "/?kodiak-keys", data=json.dumps({"bucket": bucket} | field))
        S3SigV4Auth(Credentials(s3["access_key"], s3["secret_key"]), "s3", s3["region"]).add_auth(request)
        response = requests.post(request.url, request.data, headers=dict(request.headers), timeout=60)
        assert "Invalid key request" in response.text, field
    assert kodiak("key", "list", "--data", store.data) == before


def test_a_key_stays_in_its_bucket_and_prefix(store, s3, bucket):
    other = f"{bucket[-20:].strip('-')}-other"
    s3.create_bucket(Bucket=other)
    for name, path in ((bucket, "in/a"), (bucket, "out/a"), (other, "in/a")):
        s3.put_object(Bucket=name, Key=path, Body=b"x")
    foreign = s3.create_multipart_upload(Bucket=bucket, Key="out/big")["UploadId"]
    app = client(store, create(store, bucket, "--prefix", "in/"))
    assert [found["Name"] for found in app.list_buckets()["Buckets"]] == [bucket]
    app.head_bucket(Bucket=bucket)
    assert [found["Key"] for found in app.list_objects_v2(Bucket=bucket, Prefix="in/")["Contents"]] == ["in/a"]
    assert error(app.get_object, Bucket=bucket, Key="in/missing") == "NoSuchKey"
    app.copy_object(Bucket=bucket, Key="in/b", CopySource=f"{bucket}/in/a")
    part = {"Key": "in/big", "PartNumber": 1}
    own = app.create_multipart_upload(Bucket=bucket, Key="in/big")["UploadId"]
    denied = [
        (app.get_object, {"Key": "out/a"}),
        (app.get_object, {"Key": "out/missing"}),
        (app.get_object, {"Bucket": other, "Key": "in/a"}),
        (app.put_object, {"Key": "inside"}),
        (app.list_objects_v2, {}),
        (app.list_objects, {"Prefix": "in"}),
        (app.list_object_versions, {}),
        (app.list_multipart_uploads, {}),
        (app.copy_object, {"Key": "in/c", "CopySource": f"{bucket}/out/a"}),
        (app.copy_object, {"Key": "in/c", "CopySource": f"{other}/in/a"}),
        (app.copy_object, {"Key": "in/c", "CopySource": "no-such-bucket/in/a"}),
        (app.upload_part_copy, {**part, "UploadId": own, "CopySource": f"{bucket}/out/a"}),
        (app.abort_multipart_upload, {"Key": "out/big", "UploadId": foreign}),
        (app.put_object, {"Key": "in/c", "ACL": "public-read"}),
        (app.put_object_acl, {"Key": "in/a", "ACL": "public-read"}),
        (app.put_bucket_acl, {"ACL": "public-read"}),
        (app.put_bucket_policy, {"Policy": "{}"}),
        (app.delete_bucket_policy, {}),
        (app.put_bucket_versioning, {"VersioningConfiguration": {"Status": "Enabled"}}),
        (app.delete_bucket, {}),
        (app.create_bucket, {"Bucket": f"{other}-new"}),
    ]
    for call, arguments in denied:
        assert error(call, **{"Bucket": bucket, **arguments}) == "AccessDenied", (call.__name__, arguments)
    assert error(app.upload_part, Bucket=bucket, **part, UploadId=foreign, Body=b"x") == "NoSuchUpload"
    deleted = app.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "in/b"}, {"Key": "out/a"}]})
    assert ([done["Key"] for done in deleted["Deleted"]], deleted["Errors"][0]["Key"]) == (["in/b"], "out/a")
    for name, status in (("in/form", 204), ("out/form", 403)):
        form = app.generate_presigned_post(bucket, name)
        assert requests.post(form["url"], form["fields"], files={"file": b"x"}, timeout=60).status_code == status


def test_symlinks_and_manifests_do_not_leave_the_prefix(store, swift, bucket):
    for folder in ("in", "out"):
        swift.put_object(bucket, f"{folder}/data", b"content")
        swift.put_object(bucket, f"in/link-{folder}", b"", headers={"X-Symlink-Target": f"{bucket}/{folder}/data"})
        swift.put_object(bucket, f"in/dlo-{folder}", b"", headers={"X-Object-Manifest": f"{bucket}/{folder}/data"})
        manifest = json.dumps([{"path": f"/{bucket}/{folder}/data"}])
        swift.put_object(bucket, f"in/slo-{folder}", manifest, query_string="multipart-manifest=put")
    app = client(store, create(store, bucket, "--prefix", "in/"))
    for kind in ("link", "dlo", "slo"):
        assert app.get_object(Bucket=bucket, Key=f"in/{kind}-in")["Body"].read() == b"content", kind
        with pytest.raises(ClientError):
            app.get_object(Bucket=bucket, Key=f"in/{kind}-out")


def test_a_read_only_key_changes_nothing(store, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"x")
    app = client(store, create(store, bucket, "--read-only"))
    assert app.get_object(Bucket=bucket, Key="a")["Body"].read() == b"x"
    for call in (app.put_object, app.delete_object, app.delete_object_tagging, app.create_multipart_upload):
        assert error(call, Bucket=bucket, Key="a") == "AccessDenied"


def test_only_owners_manage_their_own_accounts_keys(store, bucket):
    key = create(store, bucket)
    for caller in (key, user("one:eve")):
        for arguments in (["create", "--bucket", bucket], ["list"], ["revoke", key["access_key"]]):
            assert "AccessDenied" in remote(store, caller, *arguments).stderr
    assert remote(store, user("two:bob"), "list").stdout.strip() == "[]"
    assert "NoSuchEntity" in remote(store, user("two:bob"), "revoke", key["access_key"]).stderr
    assert "NoSuchBucket" in remote(store, user("two:bob"), "create", "--bucket", bucket).stderr
    for method in ("GET", "POST", "DELETE"):
        url = f"{store.endpoints['s3']['url']}/?kodiak-keys"
        assert requests.request(method, url, timeout=60).status_code == 403
    login = {"X-Auth-User": key["access_key"], "X-Auth-Key": key["secret_key"]}
    assert requests.get(store.endpoints["swift"]["auth_url"], headers=login, timeout=60).status_code == 401
    client(store, key).head_bucket(Bucket=bucket)


def test_a_version_2_url_cannot_be_turned_into_a_key_listing(store):
    owner = s3_client(store.endpoints["s3"]["url"], "two:bob", signature_version="s3")
    url = owner.generate_presigned_url("list_buckets")
    assert [requests.get(url + extra, timeout=60).status_code for extra in ("", "&kodiak-keys")] == [200, 403]


def test_keys_survive_a_restart_but_not_their_user(tmp_path):
    with running(tmp_path / "data", "per-account") as accounts:
        store = accounts.store
        bob = user("two:bob")
        for owner in (bob, store.endpoints["s3"]):
            client(store, owner).create_bucket(Bucket="shared")
        kept, orphan = create(store, "shared"), json.loads(remote(store, bob, "create", "--bucket", "shared").stdout)
        client(store, orphan).put_object(Bucket="shared", Key="of-bob", Body=b"x")
        down(store.data)
        for file in filter(lambda path: path.is_file() and path.stat().st_size < 1 << 26, store.data.rglob("*")):
            assert kept["secret_key"].encode() not in file.read_bytes(), file
        config = store.data / "kodiak.toml"
        config.write_text(config.read_text().replace('name = "bob"', 'name = "grace"'))
        store.endpoints = up(store.data)
        assert client(store, kept).list_objects_v2(Bucket="shared")["KeyCount"] == 0
        assert error(client(store, orphan).list_buckets) == "InvalidAccessKeyId"


def test_a_keystone_users_key_ends_with_its_credential(store, openstack):
    credential = openstack("ec2", "credentials", "create")
    parent = {"access_key": credential["access"], "secret_key": credential["secret"]}
    client(store, parent).create_bucket(Bucket="of-a-project")
    app = client(store, json.loads(remote(store, parent, "create", "--bucket", "of-a-project").stdout))
    app.put_object(Bucket="of-a-project", Key="a", Body=b"x")
    openstack("ec2", "credentials", "delete", credential["access"], prints=False)
    assert error(app.get_object, Bucket="of-a-project", Key="a") == "InvalidAccessKeyId"


def test_the_command_works_over_https(tls_store):
    assert kodiak("key", "list", "--data", tls_store.data) == "No limited keys.\n"
    assert remote(tls_store, tls_store.endpoints["s3"], "list").stdout == "[]\n"


@pytest.mark.parametrize("tool", ["aws", "rclone", "restic"])
def test_tools_work_within_a_prefix(store, bucket, tmp_path, tool):
    if tool != "aws" and not shutil.which(tool, path=store.environment["PATH"]):
        pytest.skip(f"{tool} is not installed")
    app, source, back = using(store, create(store, bucket, "--prefix", "app/")), tmp_path / "source", tmp_path / "back"
    source.mkdir()
    content = bytes(range(256)) * 36_000
    (source / "large").write_bytes(content)
    if tool == "aws":
        app.run("aws", "s3", "sync", source, f"s3://{bucket}/app/")
        app.run("aws", "s3", "sync", f"s3://{bucket}/app", back)
    elif tool == "rclone":
        rclone = ["rclone", "--config=", "--retries=1", "--s3-upload-cutoff=5M"]
        app.run(*rclone, "copyto", source / "large", f"s3:{bucket}/app/single")
        app.run(*rclone, "sync", source, f"s3:{bucket}/app")
        app.run(*rclone, "sync", f"s3:{bucket}/app", back)
    else:
        restic = ["env", "RESTIC_PASSWORD=password", "restic", "-r", f"s3:{store.endpoints['s3']['url']}/{bucket}/app"]
        app.run(*restic, "init")
        app.run(*restic, "backup", "large", cwd=source)
        app.run(*restic, "restore", "latest", "--target", back)
    assert (back / "large").read_bytes() == content
