"""Imports, replication and checkpoints with Ceph RGW, Garage and SeaweedFS."""

import io
import json
import random
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from checkpoints import SECRET, checkpoint, content
from database_clouds import add_image, read_image
from framework import Api, wait_until
from quirks import Gateway
from servers import to
from sites import ACCOUNT, HEADERS, LOCKED, ODD_KEYS, B, fill, rules, status_of

versioned = pytest.mark.only("ceph", "seaweedfs")
#: More than a page of a listing, with names that a wrongly decoded marker would skip.
MANY_KEYS = ["t=10%3A00 +.txt"] + [f"t=10%3A00 +/{number:04}" for number in range(1010)]


def populate(store, locked=False):
    for key in ODD_KEYS:
        store.put(key, key.encode())
    store.put("empty", b"")
    store.put("headers", **HEADERS, Tagging="team=a%20b")
    store.put_parts("parts")
    store.put("folder/", b"")
    for key, body in ("history", b"1"), ("history", None), ("history", b"2"), ("deleted", b"1"), ("deleted", None):
        store.put(key, body) if body else store.s3.delete_object(**B, Key=key)
    if locked:
        store.put("retained", **LOCKED)
        store.put("held", ObjectLockLegalHoldStatus="ON")


def current(store):
    # Garage has no default content type.
    return {key: {"ContentType": "binary/octet-stream"} | store.describe(key) for key in store.names()}


def portable(store, bucket, underscore="_"):
    """The versions, without what a target chooses itself."""
    contents = store.contents(bucket)
    for versions in contents.values():
        for version in filter(None, versions):
            version["Metadata"].pop("kodiak-version", None)
            version["Metadata"] = {name.replace("_", underscore): it for name, it in version["Metadata"].items()}
            version.setdefault("ObjectLockLegalHoldStatus", "OFF")
            version.pop("ServerSideEncryption", None)
            del version["LastModified"]
    return contents


def named_keys(output):
    return set(re.findall(r'^  "(.*?)": ', output, re.MULTILINE))


def run_import(site, bucket):
    site.run(f"import start far/{bucket}")
    site.run(f"import finish {bucket} --deep")


def test_import(remote, sites, bucket):
    remote.create(bucket)
    populate(remote)
    run_import(sites[0], bucket)
    assert set(sites[-1].names()) == {*ODD_KEYS, "empty", "folder/", "headers", "parts", "history"}
    assert current(sites[-1]) == current(remote)


@versioned
def test_import_of_versions(remote, sites, bucket):
    remote.create(bucket, locked=True)
    populate(remote, locked=True)
    run_import(sites[0], bucket)
    assert sites[-1].contents(bucket) == remote.contents(bucket)


def test_import_of_several_pages(remote, site, bucket):
    remote.create(bucket, versioned=remote.name == "ceph")
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(remote.put, MANY_KEYS))
    site.run(f"import start far/{bucket}")
    site.run(f"import finish {bucket}")
    assert site.names() == MANY_KEYS

    if remote.name == "seaweedfs":
        remote.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
        assert "can skip keys" in site.fails(f"import start far/{bucket} --to copy")
        assert status_of(site.s3.head_bucket, Bucket="copy") == 404


@pytest.fixture
def hidden_headers(remote, site):
    """Connects the site through a gateway that replaces `Server`, and that removes the headers in this list."""
    hidden = []

    def forward(request):
        response = gateway.forward(request, as_kodiak=True)
        response.headers = {name: value for name, value in response.headers.items() if name not in hidden}
        response.headers["server"] = "nginx"
        return response

    with Gateway(remote) as gateway:
        gateway.quirk = forward
        site.connect(gateway, region=remote.region)
        yield hidden


@pytest.mark.only("seaweedfs")
def test_an_import_does_not_finish_while_keys_are_listed_out_of_order(remote, site, bucket, hidden_headers):
    remote.create(bucket)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(remote.put, MANY_KEYS))
    hidden_headers.append("x-amz-request-id")
    assert "out of order" in site.fails(f"import start far/{bucket}")
    assert "out of order" in site.fails(f"import finish {bucket}")

    hidden_headers.clear()
    site.run(f"import start far/{bucket}")
    site.run(f"import finish {bucket}")
    assert site.names() == MANY_KEYS


@pytest.mark.parametrize("route", ["direct", "gateway"])
def test_clients_see_exactly_the_sources_keys_during_an_import(request, remote, site, bucket, route):
    if route == "gateway":
        request.getfixturevalue("hidden_headers")
    draw = random.Random(1)
    folders = ["a/", "a-/", "a-b/", "a.b/", "a0/", "b/"]
    files = ["a!", "a-a", "a-b.c", "a.c", "a1"]
    keys = sorted({"".join(draw.choices(folders, k=draw.randrange(4))) + draw.choice(files) for _ in range(80)})
    remote.create(bucket)
    for key in keys:
        remote.put(key, bytes(2000))
    site.run(f"import start far/{bucket} --rate 1 --detach")

    for size in 2, 3, 7:
        for prefix in "", "a", "a/", "a-":
            matching = [key for key in keys if key.startswith(prefix)]
            folded = {prefix + "".join(key.removeprefix(prefix).partition("/")[:2]) for key in matching}
            assert site.names(Prefix=prefix, MaxKeys=size) == matching
            assert site.names(Prefix=prefix, MaxKeys=size, Delimiter="/") == sorted(folded)
    for missing in "a", "a/", f"/{keys[-1]}", keys[-1].replace("/", "//"):
        assert status_of(site.get, missing) == 404, missing

    run_import(site, bucket)
    assert site.names() == keys


def test_a_client_accepts_the_checksum_of_an_imported_multipart_object(remote, site, bucket):
    remote.create(bucket)
    remote.s3.upload_fileobj(io.BytesIO(content(1, 9)), bucket, "key", {"ChecksumAlgorithm": "CRC32"})
    run_import(site, bucket)
    assert site.get("key", ChecksumMode="ENABLED") == content(1, 9)


@versioned
def test_replication(remote, sites, bucket):
    first, last = sites[0], sites[-1]
    for store in first, remote:
        store.create(bucket, locked=True)
    first.put("existing")
    first.replicate(to(bucket))
    first.run(f"replication confirm {bucket} --allow-loss encryption")
    fill(last)
    first.run(f"replication verify {bucket}")

    last.s3.put_object_tagging(**B, Key="existing", Tagging={"TagSet": [{"Key": "added", "Value": "later"}]})
    first.run(f"replication verify {bucket} --deep")
    assert portable(remote, bucket) == portable(first, bucket, "-" if remote.name == "ceph" else "_")

    last.s3.put_object_legal_hold(**B, Key="held", LegalHold={"Status": "OFF"})
    first.run(f"replication verify {bucket}")
    assert remote.describe("held")["ObjectLockLegalHoldStatus"] == "OFF"


@pytest.mark.only("garage")
def test_a_target_without_versioning_is_refused(remote, site, bucket):
    remote.create(bucket)
    site.create(bucket, versioned=True)
    with pytest.raises(ClientError, match="cannot be a target"):
        site.replicate(to(bucket))


@pytest.fixture
def source(remote, site, bucket):
    for store in site, remote:
        store.create(bucket, versioned=True)
    site.replicate(to(bucket))
    return site


@versioned
def test_metadata_from_swift_is_sent_once(remote, source, bucket):
    source.put("key")
    source.run(f"replication verify {bucket}")
    source.node.swift()("POST", f"/{bucket}/key", headers={"X-Object-Meta-snake_case": "1"})
    source.run(f"replication verify {bucket} --repair")
    assert len(remote.versions(bucket)["key"]) == 2


@versioned
def test_another_host_name_does_not_give_a_target_a_second_source(remote, source, bucket):
    twin = {"endpoint": remote.url.replace("127.0.0.1", "localhost"), "region": remote.region, "accounts": [ACCOUNT]}
    source.node.configure("proxy.remote.twin", access_key=remote.keys[0], secret_key=remote.keys[1], **twin)
    source.start().create("second", versioned=True)
    configuration = rules(to(bucket)) | {"Role": "arn:aws:iam:::role/twin"}
    with pytest.raises(ClientError, match="Another bucket already replicates"):
        source.s3.put_bucket_replication(Bucket="second", ReplicationConfiguration=configuration)
    wait_until("the probe is aborted", lambda: not remote.s3.list_multipart_uploads(**B).get("Uploads"))
    assert remote.versions(bucket) == {}


@pytest.mark.only("seaweedfs")
def test_what_seaweedfs_cannot_keep_is_named(remote, source, bucket):
    source.put("a/b", b"kept")
    source.put("a//b")
    source.put("folder/", b"")
    source.put("public", ACL="public-read")
    assert named_keys(source.fails(f"replication verify {bucket}")) == {"a//b", "folder/", "public"}
    assert remote.names() == ["a/b", "folder/"] and remote.get("a/b") == b"kept"


@pytest.mark.only("seaweedfs")
def test_a_key_that_seaweedfs_cannot_list_is_not_sent_again(remote, source, bucket):
    source.put("log")
    source.run(f"replication verify {bucket}")
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(remote.put, [f"log-{number}" for number in range(1002)]))
    assert "cannot list this key's versions" in source.fails(f"replication verify {bucket} --repair")


@pytest.mark.only("ceph")
def test_ceph_keeps_public_and_private_acls(remote, source, bucket):
    def public_keys():
        return [key for key in remote.names() if Api(remote.url).send("GET", f"/{bucket}/{key}").ok]

    verify = f"replication verify {bucket}"
    source.put("first", ACL="public-read")
    source.put("second")
    source.run(verify)
    assert public_keys() == ["first"]

    source.s3.put_bucket_acl(**B, ACL="public-read")
    source.s3.put_object_acl(**B, Key="first", ACL="private")
    source.s3.put_object_acl(**B, Key="second", ACL="public-read")
    source.run(verify)
    assert public_keys() == ["second"]

    remote.s3.put_object_acl(**B, Key="first", ACL="public-read")
    assert "has another ACL" in source.fails(verify)
    source.run(f"{verify} --repair")
    source.s3.put_object_acl(**B, Key="second", ACL="authenticated-read")
    assert named_keys(source.fails(verify)) == {"second"}
    assert public_keys() == []

    everyone = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    remote.s3.put_bucket_policy(**B, Policy=json.dumps({"Version": "2012-10-17", "Statement": [everyone]}))
    source.put("third", ACL="private")
    assert "third" in named_keys(source.fails(verify))
    assert remote.names() == ["first", "second"]


def test_checkpoints(remote, bucket, nodes, new_node, new_database, root):
    def protect(node):
        access, secret = remote.keys
        node.configure("proxy.remote.far", endpoint=remote.url, region=remote.region)
        node.configure("proxy.remote.far", access_key=access, secret_key=secret)
        return node.configure("checkpoint", remote="far", bucket=bucket, keep=1).up()

    is_locked = nodes == 1 and remote.has_versioning
    remote.create(bucket, locked=is_locked)
    if is_locked:
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
        remote.s3.put_object_lock_configuration(**B, ObjectLockConfiguration=lock)

    first = new_node("n0")
    if nodes == 1:
        first.up("--devices", 1, "--services", "image").stop()
    else:
        first.init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=new_database())
    cloud = [protect(first)]
    for number in range(1, nodes):
        cloud.append(new_node(f"n{number}").join(first, "--devices", 1).up())
        first.cli("cluster", "watch")
    first.cli("recovery", "create", root / "kit", **SECRET)

    kept, deleted = (add_image(first, content(seed)) for seed in (1, 2))
    checkpoint(first)
    first.glance(first.admin_token())("DELETE", f"/images/{deleted}")
    assert "Sent 0 new" in cloud[-1].cli("checkpoint", "create").stdout
    assert [sum(part in name for name in remote.names()) for part in ("/heads/", "/data/")] == [1, 2]
    for node in cloud:
        node.kill()

    new = new_node("new")
    new.cli("checkpoint", "restore", root / "kit", "--listen", "127.0.0.1:0", "--devices", 1, **SECRET)
    assert read_image(new.up(), kept) == content(1)
