"""Every way to change an object, in either API, against every versioning state and every protection."""

import datetime
import json
import socket
import urllib.parse

import pytest
import requests
from accounts import KEY, running, s3_client, statement
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from changes import COPIES, DELETES, NEW, OLD, STATES, VERSION_DELETES, WRITES, Scene, make_sources, status
from conftest import kodiak, until
from receiver import Receiver

EXPIRY = {"X-Delete-After": "3600"}
MARKER = {"Content-Type": "application/x-deleted;swift_versions_deleted=1"}
WRITER = {"X-Container-Write": "one:eve"}
FULL = {"X-Container-Meta-Quota-Count": "0"}
every_state = pytest.mark.parametrize("state", STATES)


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as started:
        yield started


@pytest.fixture(scope="module")
def site(tmp_path_factory, receiver):
    settings = f'\n[proxy.lifecycle]\nday = 1\n[proxy.webhook.main]\nurl = "{receiver.url}"\n'
    with running(tmp_path_factory.mktemp("write-path") / "data", "per-account", settings) as started:
        yield started


@pytest.fixture(scope="module")
def new_scene(site):
    sources = make_sources(site, {})
    return lambda state, keys: Scene(site, sources, state, keys)


def attempt(scene, ways, *arguments):
    """Applies each way to the key of its name. Swift refuses a request without a user with 401, which counts as 403."""
    statuses = {key: way(scene, key, *arguments) for key, way in ways.items()}
    return {key: "ok" if code < 300 else {401: 403}.get(code, code) for key, code in statuses.items()}


def each(keys, value):
    return dict.fromkeys(keys, value)


def deny(scene, action, bucket=None):
    bucket = bucket or scene.bucket
    scene.site.set_policy(bucket, statement("Deny", action, bucket))


def lock(scene):
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    configuration = {"ObjectLockEnabled": "Enabled", "Rule": rule}
    assert status(scene.s3("put_object_lock_configuration", ObjectLockConfiguration=configuration)) == 200


def subscribe(scene):
    wanted = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*", "s3:LifecycleExpiration:*"]
    rules = {"QueueConfigurations": [{"QueueArn": "arn:aws:sqs:us-east-1::main", "Events": wanted}]}
    assert status(scene.s3("put_bucket_notification_configuration", NotificationConfiguration=rules)) == 200


def events(receiver, scene, keys):
    until(lambda: receiver.keys(scene.bucket) >= set(keys), "an event is missing")
    return {record["s3"]["object"]["key"]: record["eventName"] for record in receiver.records(scene.bucket)}


def expiring(scene, keys):
    return {key for key in keys if "X-Delete-At" in scene.swift("HEAD", f"{key}?symlink=get").headers}


def assert_untouched(scene, keys):
    assert scene.current() == each(keys, True)
    assert len(scene.versions()) == len(keys)
    assert not scene.archive or not scene.versions(scene.archive)


@every_state
@pytest.mark.parametrize("role", ["owner", "plain"])
def test_a_write_is_versioned_encrypted_and_announced(new_scene, receiver, state, role):
    scene = new_scene(state, WRITES)
    subscribe(scene)
    encryption = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}
    scene.s3("put_bucket_encryption", ServerSideEncryptionConfiguration=encryption)
    scene.configure(WRITER)
    scene.role = role
    assert attempt(scene, WRITES) == each(WRITES, "ok")
    scene.role = "owner"
    assert scene.current() == each(WRITES, False)
    assert scene.kept() == (set() if state in ("never", "suspended") else set(WRITES))
    # S3 shows a symlink's target instead.
    plain = {key for key in WRITES if "ServerSideEncryption" not in scene.s3("head_object", Key=key)}
    assert plain == {"swift-symlink", "swift-copy-symlink"}
    kinds = each(WRITES, "Put") | each(COPIES, "Copy") | {"s3-form": "Post", "s3-multipart": "CompleteMultipartUpload"}
    assert events(receiver, scene, WRITES) == {key: f"ObjectCreated:{kind}" for key, kind in kinds.items()}


@every_state
def test_a_refused_write_changes_nothing(new_scene, state):
    scene = new_scene(state, WRITES)
    deny(scene, "s3:PutObject")
    assert attempt(scene, WRITES) == each(WRITES, 403)
    deny(scene, "s3:DeleteObject")
    scene.headers = EXPIRY
    assert attempt(scene, WRITES) == each(WRITES, 403)
    assert scene.swift("POST", "s3-put").status_code == 403
    scene.headers = {}
    scene.configure(FULL)
    assert attempt(scene, WRITES) == {key: 403 if key.startswith("s3") else 413 for key in WRITES}
    scene.configure({"X-Remove-Container-Meta-Quota-Count": "x"})
    assert status(scene.s3("put_object", Key="s3-put", Body=NEW, IfMatch='"other"')) == 412
    assert_untouched(scene, WRITES)


def test_every_write_gets_the_default_retention(new_scene):
    scene = new_scene("enabled", [])
    lock(scene)
    indirect = {key for key in WRITES if "manifest" in key or "symlink" in key}
    assert attempt(scene, WRITES) == each(WRITES, "ok") | each(indirect, 403)
    modes = {key: scene.s3("head_object", Key=key).get("ObjectLockMode") for key in scene.current()}
    assert modes == each(WRITES.keys() - indirect, "COMPLIANCE")


def test_every_write_can_set_an_expiry(new_scene):
    scene = new_scene("never", [])
    scene.headers = EXPIRY
    assert attempt(scene, WRITES) == each(WRITES, "ok")
    assert expiring(scene, WRITES) == set(WRITES)


@every_state
def test_a_copy_inherits_an_expiry_only_where_deletes_are_allowed(site, state):
    scene = Scene(site, make_sources(site, EXPIRY), state, [])
    assert attempt(scene, COPIES) == each(COPIES, "ok")
    assert expiring(scene, COPIES) == set(COPIES)
    deny(scene, "s3:DeleteObject")
    assert attempt(scene, COPIES) == each(COPIES, "ok")
    assert expiring(scene, COPIES) == set()


@every_state
@pytest.mark.parametrize("role", ["owner", "plain"])
def test_a_delete_is_versioned_and_announced(new_scene, receiver, state, role):
    scene = new_scene(state, DELETES)
    subscribe(scene)
    scene.configure(WRITER | FULL | {"X-Container-Read": "one:eve"})
    deny(scene, "s3:DeleteObject")
    scene.role = role
    assert attempt(scene, DELETES) == each(DELETES, 403)
    assert_untouched(scene, DELETES)
    deny(scene, "s3:DeleteObjectVersion")
    assert attempt(scene, DELETES) == each(DELETES, "ok")
    assert scene.current() == {}
    assert scene.kept() == (set(DELETES) if state in ("enabled", "history") else set())
    marked = [key for key in DELETES if state == "enabled" or state == "suspended" and key.startswith("s3")]
    expected = each(DELETES, "ObjectRemoved:Delete") | each(marked, "ObjectRemoved:DeleteMarkerCreated")
    assert events(receiver, scene, DELETES) == expected


@pytest.mark.parametrize("state", ["enabled", "suspended"])
@pytest.mark.parametrize("way", VERSION_DELETES)
def test_only_the_permission_to_delete_versions_destroys_one(new_scene, receiver, state, way):
    scene = new_scene("enabled", ["null"])
    version = scene.s3("put_object", Key="id", Body=OLD)["VersionId"]
    scene.configure(STATES[state] | WRITER)
    subscribe(scene)
    targets = {"null": "null", "id": version}
    if (state, way) == ("suspended", "swift-delete"):
        # There it is the same as a plain delete, which destroys the null version.
        scene.swift("DELETE", "null?version-id=null").raise_for_status()
        del targets["null"]

    def statuses():
        return {VERSION_DELETES[way](scene, key, version) for key, version in targets.items()}

    scene.role = "plain"
    assert statuses() == {403}
    scene.role = "owner"
    deny(scene, "s3:DeleteObjectVersion")
    assert statuses() == {403}
    assert_untouched(scene, targets)
    scene.s3("delete_bucket_policy")
    assert statuses() <= {200, 204}
    assert scene.versions() == []
    assert events(receiver, scene, ["null", "id"]) == each(["null", "id"], "ObjectRemoved:Delete")


def test_no_removal_destroys_a_locked_version(new_scene):
    scene = new_scene("enabled", [])
    lock(scene)
    versions = {key: scene.s3("put_object", Key=key, Body=OLD)["VersionId"] for key in DELETES}
    assert {way(scene, key, versions[key]) for key, way in VERSION_DELETES.items()} == {403}
    assert scene.swift("DELETE", "s3-delete?version-id=null").status_code == 403
    assert scene.swift("POST", "s3-delete", EXPIRY).status_code == 403
    assert attempt(scene, DELETES) == each(DELETES, "ok")
    assert scene.kept() == set(DELETES)


@every_state
def test_deleting_a_manifest_treats_its_segments_as_any_delete(new_scene, state):
    scene = new_scene(state, ["segment"])
    scene.swift("PUT", "k?multipart-manifest=put", json=[{"path": f"/{scene.bucket}/segment"}]).raise_for_status()
    deny(scene, "s3:DeleteObject")
    assert scene.swift("DELETE", "k?multipart-manifest=delete").status_code == 403
    scene.s3("delete_bucket_policy")
    scene.swift("DELETE", "k?multipart-manifest=delete").raise_for_status()
    assert (scene.current(), scene.kept()) == ({}, {"segment"} if state in ("enabled", "history") else set())


def test_expiry_destroys_nothing_while_versioning_is_enabled(new_scene, receiver):
    keys = ["posted", "uploaded", "lifecycle"]
    scenes = {state: new_scene(state, ["posted", "lifecycle"]) for state in STATES}
    past = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    rule = {"Status": "Enabled", "Filter": {"Prefix": "lifecycle"}, "Expiration": {"Date": past}}
    for scene in scenes.values():
        subscribe(scene)
        scene.configure(WRITER)
        scene.s3("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
        scene.role, scene.headers = "plain", {"X-Delete-After": "2"}
        scene.swift("POST", "posted").raise_for_status()
        scene.swift("PUT", "uploaded", data=OLD).raise_for_status()

    def announced(scene):
        records = receiver.records(scene.bucket)
        return {record["s3"]["object"]["key"] for record in records if "Expiration" in record["eventName"]}

    for state, scene in scenes.items():
        until(lambda scene=scene: announced(scene) == set(keys), "an object has not expired")
        assert (scene.current(), scene.kept()) == ({}, set(keys) if state == "enabled" else set()), state


@pytest.mark.parametrize("state", ["enabled", "suspended"])
def test_a_restore_keeps_what_it_replaces(new_scene, receiver, state):
    scene = new_scene("enabled", [])
    version = scene.s3("put_object", Key="k", Body=NEW)["VersionId"]
    scene.configure(STATES[state])
    scene.s3("put_object", Key="k", Body=OLD)
    subscribe(scene)
    deny(scene, "s3:PutObject")
    assert scene.swift("PUT", f"k?version-id={version}", data=b"").status_code == 403
    scene.s3("delete_bucket_policy")
    assert scene.swift("PUT", f"k?version-id={version}", data=b"").status_code == 201
    assert (scene.current(), scene.kept()) == ({"k": False}, {"k"})
    assert events(receiver, scene, ["k"]) == {"k": "ObjectCreated:Put"}


@pytest.mark.parametrize("state", ["enabled", "suspended"])
def test_a_version_cannot_become_a_delete_marker(new_scene, state):
    scene = new_scene(state, ["k"])
    assert [scene.swift(method, "k", MARKER).status_code for method in ("POST", "PUT")] == [400, 400]
    assert status(scene.s3("put_object", Key="k", ContentType=MARKER["Content-Type"])) == 400
    assert_untouched(scene, ["k"])


@pytest.mark.parametrize("state", ["stack", "history"])
def test_the_archive_obeys_its_policy_and_quota(new_scene, state):
    scene = new_scene(state, WRITES)
    deny(scene, "s3:PutObject", scene.archive)
    assert attempt(scene, WRITES) == each(WRITES, 403)
    if state == "history":
        assert {way(scene, "s3-put") for way in DELETES.values()} == {403}
    scene.site.owner.delete_bucket_policy(Bucket=scene.archive)
    deny(scene, "s3:GetObject")
    assert attempt(scene, WRITES) == each(WRITES, 403)
    scene.s3("delete_bucket_policy")
    scene.site.swift("owner", "POST", scene.archive, FULL).raise_for_status()
    assert attempt(scene, WRITES) == {key: 403 if key.startswith("s3") else 413 for key in WRITES}
    assert_untouched(scene, WRITES)


@pytest.mark.parametrize("action, of_archive", [("s3:GetObject", True), ("s3:DeleteObject", True),
                                                ("s3:PutObject", False)])
def test_a_delete_takes_nothing_from_the_archive_against_a_policy(new_scene, action, of_archive):
    scene = new_scene("stack", DELETES)
    for key in DELETES:
        scene.swift("PUT", key, data=NEW).raise_for_status()
    deny(scene, action, scene.archive if of_archive else scene.bucket)
    assert attempt(scene, DELETES) == each(DELETES, 403)
    assert (scene.current(), scene.kept()) == (each(DELETES, False), set(DELETES))
    deny(scene, "s3:PutObjectAcl", scene.archive if of_archive else scene.bucket)
    assert attempt(scene, DELETES) == each(DELETES, "ok")
    assert_untouched(scene, DELETES)


def test_an_archived_copy_does_not_expire_where_deletes_are_denied(new_scene):
    scene = new_scene("stack", [])
    deny(scene, "s3:DeleteObject", scene.archive)
    for _ in range(2):
        scene.swift("PUT", "k", EXPIRY, data=OLD).raise_for_status()
    (copy,) = scene.versions(scene.archive)
    assert "Expiration" not in scene.site.owner.head_object(Bucket=scene.archive, Key=copy["Key"])


def test_a_deny_binds_a_limited_key_outside_its_scope(site, new_scene):
    scene = new_scene("stack", ["k"])
    environment = site.store.environment | {"AWS_ACCESS_KEY_ID": "one:ada", "AWS_SECRET_ACCESS_KEY": KEY}
    options = ["--endpoint", site.url, "--bucket", scene.bucket, "--json"]
    key = json.loads(kodiak("key", "create", *options, env=environment))
    site.limited, scene.role = s3_client(site.url, key["access_key"], key["secret_key"]), "limited"
    deny(scene, "s3:PutObject", scene.archive)
    assert status(scene.s3("put_object", Key="k", Body=NEW)) == 403
    site.owner.delete_bucket_policy(Bucket=scene.archive)
    assert status(scene.s3("put_object", Key="k", Body=NEW)) == 200


@pytest.mark.parametrize("api", ["s3", "swift"])
def test_versioning_that_is_enabled_during_an_upload_applies_to_it(site, new_scene, api):
    scene = new_scene("never", ["k"])
    presigned = site.owner.generate_presigned_url("put_object", {"Bucket": scene.bucket, "Key": "k"})
    url = urllib.parse.urlsplit(presigned if api == "s3" else scene.temporary_url("PUT", "k"))
    with socket.create_connection((url.hostname, url.port)) as connection, connection.makefile("rb") as response:
        connection.sendall(f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nExpect: 100-continue\r\n"
                           f"Content-Length: {len(NEW)}\r\n\r\n".encode())
        assert response.readline().split()[1] == b"100" and response.readline() == b"\r\n"
        scene.configure(STATES["enabled"])
        connection.sendall(NEW)
        assert response.readline().split()[1] in (b"200", b"201")
    assert (scene.current(), scene.kept()) == ({"k": False}, {"k"})


@pytest.mark.parametrize("expiry", [EXPIRY, {"X-Delete-At": "9000000000"}], ids=["after", "at"])
def test_the_holder_of_a_signature_cannot_add_an_expiry(site, new_scene, expiry):
    scene = new_scene("never", ["k"])
    target = {"Bucket": scene.bucket, "Key": "k"}
    for version in "s3", "s3v4":
        client = s3_client(site.url, "one:ada", signature_version=version)
        upload = client.generate_presigned_url("put_object", target)
        begin = client.generate_presigned_url("create_multipart_upload", target)
        form = client.generate_presigned_post(**target)
        assert requests.put(upload, NEW, headers=expiry).status_code == 403
        assert requests.post(begin, headers=expiry).status_code == 403
        assert requests.post(form["url"], form["fields"] | expiry, files={"file": NEW}).status_code == 403
        assert requests.post(form["url"], form["fields"], files={"file": NEW}, headers=expiry).status_code == 400
    assert requests.post(scene.temporary_url("POST", "k"), headers=expiry).status_code == 400
    assert_untouched(scene, ["k"])
    assert expiring(scene, ["k"]) == set()
    signed = AWSRequest("PUT", f"{site.url}/{scene.bucket}/k", expiry)
    S3SigV4QueryAuth(Credentials("one:ada", KEY), "s3", "us-east-1").add_auth(signed)
    assert requests.put(signed.url, NEW, headers=expiry).ok
    assert expiring(scene, ["k"]) == {"k"}
