"""Version histories that a release stored: reading them, adding to them and deleting them."""

import json

import pytest
from botocore.exceptions import ClientError
from dataset import assert_same_bytes
from dataset.history import BUCKETS, KEYS, LEGACY, PENDING_KEY, PENDING_PART, TAGS, body, versions

pytestmark = pytest.mark.stores("history")
READ_ONLY, CHANGED, SUSPENDED = BUCKETS


def read(s3, bucket, key, **options):
    """Returns None for a key that has no current version."""
    try:
        return s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()
    except s3.exceptions.NoSuchKey:
        return None


def current(key, stored):
    """The content of a key's latest version, or None."""
    label = next((stored["written"][version] for version in stored["listed"]["latest"]), None)
    return label and body(key, label)


def assert_as_stored(s3, bucket, key, stored):
    listed, expected = versions(s3, bucket, key), stored["listed"]
    if "restored" in key:
        # The release listed a restored version at the position of its first write. That order is not promised.
        listed, expected = ({kind: sorted(ids) for kind, ids in it.items()} for it in (listed, expected))
    assert listed == expected, key
    assert read(s3, bucket, key) == current(key, stored), key
    for version in expected["versions"]:
        assert_same_bytes(read(s3, bucket, key, VersionId=version), body(key, stored["written"][version]))


def test_versions_and_delete_markers(client, manifest):
    for key, stored in manifest["history"][READ_ONLY]["keys"].items():
        assert_as_stored(client.s3, READ_ONLY, key, stored)


def test_listings_and_reads_through_swift(client, manifest):
    keys = manifest["history"][READ_ONLY]["keys"]
    contents = {key: data for key in sorted(keys) if (data := current(key, keys[key]))}
    sizes = [(key, len(data)) for key, data in contents.items()]
    assert [(it["Key"], it["Size"]) for it in client.s3.list_objects_v2(Bucket=READ_ONLY)["Contents"]] == sizes
    assert [(it["name"], it["bytes"]) for it in client.swift("GET", f"/{READ_ONLY}?format=json").json()] == sizes
    for key, data in contents.items():
        assert_same_bytes(client.swift("GET", f"/{READ_ONLY}/{key}").content, data)
    entries = client.swift("GET", f"/{READ_ONLY}?versions&format=json").json()
    for key, stored in keys.items():
        listed = [entry["version_id"] for entry in entries if entry["name"] == key]
        # Swift gives a noncurrent null version an ID.
        assert len(listed) == len(stored["written"]) and set(listed) >= stored["written"].keys() - {"null"}, key


def test_usage_tells_the_stored_old_versions_apart(deployment, manifest):
    sizes = []
    for key, stored in manifest["history"][READ_ONLY]["keys"].items():
        for version, label in stored["written"].items():
            if label is None:
                sizes.append(0)
            elif version not in stored["listed"]["latest"]:
                sizes.append(len(body(key, label)))

    (bucket,) = json.loads(deployment.first.cli("usage", "--json", "--bucket", READ_ONLY))["buckets"]
    assert (bucket["old_versions"], bucket["old_version_bytes"]) == (len(sizes), sum(sizes))


def test_tags_of_a_noncurrent_version(client, manifest):
    assert client.s3.get_object_tagging(**manifest["history"][READ_ONLY]["tagged"])["TagSet"] == TAGS


@pytest.mark.once
def test_pending_upload_becomes_the_current_version(client, manifest):
    s3, stored = client.s3, manifest["history"][READ_ONLY]
    [upload] = s3.list_multipart_uploads(Bucket=READ_ONLY)["Uploads"]
    assert upload["UploadId"] == stored["pending"]["UploadId"]
    version = s3.complete_multipart_upload(**stored["pending"])["VersionId"]
    assert read(s3, READ_ONLY, PENDING_KEY) == PENDING_PART
    before, after = stored["keys"][PENDING_KEY]["listed"], versions(s3, READ_ONLY, PENDING_KEY)
    assert (after["latest"], sorted(after["versions"])) == ([version], sorted([version, *before["versions"]]))
    s3.delete_object(Bucket=READ_ONLY, Key=PENDING_KEY, VersionId=version)
    assert_as_stored(s3, READ_ONLY, PENDING_KEY, stored["keys"][PENDING_KEY])


@pytest.mark.once
@pytest.mark.parametrize("key", KEYS)
def test_a_conditional_write_adds_a_version_and_all_can_be_deleted(client, manifest, key):
    s3, name, stored = client.s3, {"Bucket": CHANGED, "Key": key}, manifest["history"][CHANGED]["keys"][key]
    exists = current(key, stored) is not None
    condition = {"IfMatch": s3.head_object(**name)["ETag"]} if exists else {"IfNoneMatch": "*"}
    version = s3.put_object(**name, Body=b"upgraded", **condition)["VersionId"]
    with pytest.raises(ClientError, match="PreconditionFailed"):
        s3.put_object(**name, Body=b"refused", **condition)
    listed = versions(s3, CHANGED, key)
    assert (listed["latest"], listed["versions"][0]) == ([version], version)
    assert sorted(listed["versions"][1:]) == sorted(stored["listed"]["versions"])
    assert read(s3, CHANGED, key) == b"upgraded"

    # Each delete of the latest version uncovers the one that is then listed as the latest.
    remaining = {*stored["listed"]["versions"], *stored["listed"]["markers"]}
    while True:
        s3.delete_object(**name, VersionId=version)
        listed = versions(s3, CHANGED, key)
        assert {*listed["versions"], *listed["markers"]} == remaining
        assert read(s3, CHANGED, key) == current(key, {**stored, "listed": listed})
        if not remaining:
            break
        [version] = listed["latest"]
        if "restored" not in key:
            assert version == [it for it in stored["written"] if it in remaining][-1]
        remaining.remove(version)


@pytest.mark.once
def test_a_write_to_a_suspended_bucket_replaces_only_the_null_version(client, manifest):
    s3 = client.s3
    assert s3.get_bucket_versioning(Bucket=SUSPENDED)["Status"] == "Suspended"
    for key, stored in manifest["history"][SUSPENDED]["keys"].items():
        assert_as_stored(s3, SUSPENDED, key, stored)
        s3.put_object(Bucket=SUSPENDED, Key=key, Body=b"upgraded")
        assert read(s3, SUSPENDED, key) == read(s3, SUSPENDED, key, VersionId="null") == b"upgraded", key
        listed = versions(s3, SUSPENDED, key)
        assert listed["latest"] == ["null"], key
        assert sorted(listed["versions"]) == sorted({"null", *stored["listed"]["versions"]}), key


@pytest.mark.once
def test_swift_restores_a_stored_version(client, manifest):
    ids = manifest["s3"]["versions"]
    contents = {name: read(client.s3, "versioned", "document", VersionId=ids[name]) for name in ("older", "latest")}
    for name, data in contents.items():
        client.swift("PUT", "/versioned/document", params={"version-id": ids[name]})
        assert versions(client.s3, "versioned", "document")["latest"] == [ids[name]]
        assert_same_bytes(read(client.s3, "versioned", "document"), data)


@pytest.mark.once
def test_legacy_versioning_continues(client):
    def archived(container):
        names = client.swift("GET", f"/{container}-archive").text.splitlines()
        return [client.swift("GET", f"/{container}-archive/{name}").text for name in names]

    for container in LEGACY:
        client.swift("PUT", f"/{container}/note", data="third")
        assert archived(container) == ["first", "second"]
        client.swift("DELETE", f"/{container}/note")
    assert client.swift("GET", "/legacy-stack/note").text == "second"
    assert client.swift.status("GET", "/legacy-history/note") == 404
