"""The cases in which a real MinIO, as a remote, differs from S3."""

import random
from datetime import timedelta

import pytest
from nodes import TIMEOUT, wait_until
from relay import Relay
from sites import UNTIL, B, Minio, status_of

pytestmark = pytest.mark.long


@pytest.fixture
def far(root):
    minio = Minio(root / "minio").start()
    yield minio
    minio.kill()


def start_slowly(near, far):
    """At this rate the copy does not get past the first keys."""
    for number in range(3):
        far.put(f"!{number}", bytes(300_000))
    near.run("import start far/data --rate 1 --detach")


def finish(near):
    near.run("import start far/data --rate 1GiB")
    near.run("import finish data")


@pytest.mark.parametrize("versioned", [False, True])
def test_listings_match_a_model_for_any_prefix_and_marker(near, far, versioned):
    chance = random.Random(1)

    def name(parts):
        return "".join(chance.choices(["a", "b", "/", "/", ".", "-", " ", "+", "é", "[", "\x01"], k=parts))

    far.create(versioned=versioned)
    drawn = {name(chance.randint(1, 5)).lstrip("/") for _ in range(250)} - {""}
    visible = [key for key in sorted(drawn) if not any(other.startswith(key + "/") for other in drawn)]
    keys = sorted([key for key in visible if status_of(far.put, key, b"") == 200] + ["!0", "!1", "!2"])
    start_slowly(near, far)
    for _ in range(200):
        prefix, delimiter = name(chance.randint(0, 2)), chance.choice(["", "/"])
        query = {"Prefix": prefix, "Delimiter": delimiter, "MaxKeys": chance.choice([1, 3, 20])}
        after = chance.choice(["", prefix]) + name(chance.randint(0, 3))
        rests = [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]
        names = {prefix + "".join(rest.partition(delimiter or "\0")[:2]) for rest in rests}
        listed = [it for it in near.names(**query, StartAfter=after) if it > after]
        assert listed == sorted(it for it in names if it > after), (query, after)
    finish(near)
    assert near.names() == keys


@pytest.mark.parametrize("versioned", [False, True])
def test_impossible_names_are_missing_and_unlisted_keys_are_readable(near, far, versioned):
    far.create(versioned=versioned)
    for key in "a", "a/hidden", "dir/":
        far.put(key, b"")
    assert far.names() == ["a", "dir/"]
    start_slowly(near, far)
    for key in "/a", "dir__XLDIR__", "x/../a", "x//y", "x/.", "x" * 300:
        assert status_of(near.get, key) == 404, key
        near.put(key, IfNoneMatch="*")
    assert near.get("a/hidden") == b""
    finish(near)
    far.kill()
    assert near.get("a/hidden") == b""


def test_a_target_follows_tags_and_locks_and_no_alias_replaces_an_object(near, far):
    for store in near, far:
        store.create(locked=True)
    near.replicate()
    near.put_parts("a", Tagging="a=b", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=UNTIL)
    near.s3.put_object_legal_hold(**B, Key="a", LegalHold={"Status": "ON"})
    near.catch_up()
    stricter = {"Mode": "COMPLIANCE", "RetainUntilDate": UNTIL + timedelta(days=1)}
    near.s3.put_object_retention(**B, Key="a", Retention=stricter, BypassGovernanceRetention=True)
    near.s3.put_object_legal_hold(**B, Key="a", LegalHold={"Status": "OFF"})
    near.s3.delete_object_tagging(**B, Key="a")
    near.catch_up()
    near.put("/a")
    wait_until("the alias fails", lambda: [it["key"] for it in near.report()["failures"]] == ["/a"])
    ignored = {"LastModified": None, "Metadata": None}
    assert [it | ignored for it in far.contents()["a"]] == [near.describe("a") | ignored]


@pytest.mark.parametrize("versioned", [False, True])
def test_a_listing_that_minio_ends_early_is_complete(near, far, versioned):
    far.create(versioned=versioned)
    keys = [f"{folder}/{number:02}" for folder in ("logs-old", "logs") for number in range(30)]
    for key in keys:
        far.put(key)
    assert far.names(StartAfter="logs/00", MaxKeys=3) == []
    start_slowly(near, far)
    assert near.names(StartAfter="logs/00", MaxKeys=3) == keys[31:]
    versions = near.s3.list_object_versions(**B, KeyMarker="logs/00", MaxKeys=3)["Versions"]
    assert [it["Key"] for it in versions] == keys[31:34]


def test_copies_that_minio_hides_are_neither_missing_nor_sent_again(near, far):
    for store in near, far:
        store.create(versioned=True)
    near.replicate()
    for key in "a", *["a/b", "a/deleted", "open/b"] * 3:
        near.put(key)
    near.s3.delete_object(**B, Key="a/deleted")
    assert "Not checked: 5 older versions" in near.run("replication verify data")

    files = [far.folder / "drive/data/a" / name / "xl.meta" for name in ("b", "deleted")]
    before = [file.read_bytes() for file in files]
    near.run("replication verify data --repair")
    assert [file.read_bytes() for file in files] == before

    far.s3.delete_object(**B, Key="a/b")
    far.s3.delete_object(**B, Key="open/b", VersionId=far.versions()["open/b"][-1][0])
    assert near.fails("replication verify data").count("is missing") == 2
    near.run("replication verify data --repair")
    assert far.get("a/b") == b"old"


def test_a_refused_key_leaves_the_backlog_with_its_last_version(near, far):
    for store in near, far:
        store.create(versioned=True)
    near.connect(far, buckets=["data"]).replicate()
    version = near.put("../q")
    assert "could lead out of the buckets" in near.fails("replication verify data")
    near.s3.delete_object(**B, Key="../q", VersionId=version)
    assert "caught up" in near.run("replication verify data")


def test_listings_keep_the_sources_milliseconds(near, far):
    def times(store):
        return {it["Key"]: it["LastModified"] for it in store.s3.list_objects_v2(**B)["Contents"]}

    far.create()
    start_slowly(near, far)
    assert times(near) == times(far)
    finish(near)
    assert times(near) == times(far)


def test_a_write_that_lands_after_a_newer_one_is_corrected_even_after_a_crash(near, far):
    for site in near, far:
        site.create(versioned=True)
    host, port = far.address.split(":")
    with Relay(host, int(port)) as relay:
        near.connect(far, endpoint=f"http://127.0.0.1:{relay.port}").replicate()
        near.catch_up()
        relay.silence_after(b"PUT /data/key")
        near.put("key", b"1")
        assert relay.triggered.wait(TIMEOUT)
        near.kill()
    near.connect(far).catch_up()
    label = far.describe("key")["Metadata"]
    near.put("key", b"2")
    near.catch_up()
    far.put("key", b"1", Metadata=label)
    wait_until("the newer version is current again", lambda: far.get("key") == b"2")
    near.run("replication verify data")


def test_a_lifecycle_element_of_minio_is_refused_by_its_name(near, far):
    def extend(params, **_):
        element = b"<ExpiredObjectAllVersions>true</ExpiredObjectAllVersions>"
        params["body"] = params["body"].replace(b"</Days>", b"</Days>" + element)

    far.create(versioned=True)
    far.s3.meta.events.register_first("before-call.s3.PutBucketLifecycleConfiguration", extend)
    rule = {"ID": "all", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    far.s3.put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [rule]})
    assert "ExpiredObjectAllVersions" in near.fails("import start far --dry-run")
    near.run("import start far --skip-setting lifecycle")
