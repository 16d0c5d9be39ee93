"""The cases in which a real MinIO, as a remote, differs from S3."""

import json
import random
import shutil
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


@pytest.mark.parametrize("versioned", [False, True])
def test_a_scan_imports_every_version_of_the_keys_that_minio_hides(near, far, versioned):
    far.create()
    far.put("a/read", b"before versioning")
    if versioned:
        far.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    for key in "a/read", "a/b c+é", "a/deep/er", "a/deleted", "open/key":
        for body in b"1", b"2", b"3":
            far.put(key, body, Tagging="a=b")
    far.s3.delete_object(**B, Key="a/deleted")
    far.put("a/folder/", b"")
    far.put_parts("a/parts")
    expected = far.contents()
    far.put("a", bytes(1 << 20))
    if versioned:
        far.s3.delete_object(**B, Key="a")
    assert list(far.versions()) == ["a", "open/key"]
    expected |= far.contents()

    near.run("import start far")
    assert near.get("a/read") == b"3"
    for _ in range(2):
        found = map(json.loads, near.run(f"import scan far {far.folder}/drive --json").splitlines())
        hidden = {key: len(versions) for key, versions in expected.items() if key.startswith("a/")}
        assert {it["key"]: it["versions"] for it in found} == hidden
    done = near.node.cli("import", "finish", "--all", "--deep")
    far.kill()

    count = sum(it is not None for versions in expected.values() for it in versions)
    assert f"{count} by reading both sides" in done.stdout and "Not checked" not in done.stderr
    assert near.contents() == expected


def test_what_no_scan_has_covered_is_named(near, far):
    scan = f"import scan far {far.folder}/drive"
    far.create("empty")
    far.create(versioned=True)
    for key in "a/b", "a/b", "a":
        far.put(key)
    assert near.node.cli("import", "start", "far").stderr.count("a/b") == 1
    assert "Not checked in data:" in near.node.cli("import", "finish", "--all").stderr
    assert '"a/b": the import has finished' in near.fails(scan)


def test_a_deleted_key_or_a_finished_bucket_does_not_hold_up_the_rest_of_a_scan(near, far):
    for bucket in "absent", "closed", "data":
        far.create(bucket, versioned=True)
        for key in "a/b", "a/b", "a/c", "a":
            far.put(key, Bucket=bucket)
    near.run("import start far")
    for bucket in "absent", "closed":
        near.run(f"import finish {bucket}")
    shutil.rmtree(far.folder / "drive/absent")
    near.s3.delete_object(**B, Key="a/b")

    output = near.fails(f"import scan far {far.folder}/drive")
    assert 'data: "a/b": A client has deleted' in output and "cannot scan absent" in output
    assert "Not checked" not in near.node.cli("import", "finish", "data").stderr
    far.kill()
    assert near.get("a/c") == b"old"


@pytest.mark.parametrize("fault", ["lacks the newest", "has a deleted version", "damaged"])
def test_a_bad_drive_neither_passes_for_a_good_one_nor_undoes_its_scan(near, far, root, fault):
    far.create(versioned=True)
    far.put("a/b", b"1")
    if fault == "lacks the newest":
        metadata = (far.folder / "drive/data/a/b/xl.meta").read_bytes()
    deleted = far.put("a/b")
    far.put("a/b", b"2")
    if fault != "lacks the newest":
        metadata = (far.folder / "drive/data/a/b/xl.meta").read_bytes()
    far.s3.delete_object(**B, Key="a/b", VersionId=deleted)
    expected = far.contents()["a/b"]
    far.put("a")
    shutil.copytree(far.folder / "drive/data", root / "bad/data")
    (root / "bad/.minio.sys").symlink_to(far.folder / "drive/.minio.sys")
    (root / "bad/data/a/b/xl.meta").write_bytes(metadata[:30] if fault == "damaged" else metadata)

    near.run("import start far")
    assert '"a/b": ' in near.fails(f"import scan far {root}/bad")
    output = near.fails("import finish data")
    assert '"a/b": it is hidden, and its older versions are unknown' in output
    assert sum(near.report()["pass"]["checks"].values()) == 2

    near.run(f"import scan far {far.folder}/drive")
    near.fails(f"import scan far {root}/bad")
    assert "3 by reading both sides" in near.run("import finish data --deep")
    far.kill()
    assert near.contents()["a/b"] == expected


def test_a_scan_needs_every_erasure_set_and_refuses_damaged_metadata(near, far, root):
    for bucket in "data", "second":
        far.create(bucket)
        far.put("a", Bucket=bucket)
        for drive in "one", "two":
            (root / drive / bucket / "a/b").mkdir(parents=True)
    for drive in "one", "two":
        (root / drive / ".minio.sys").mkdir()
        layout = {"xl": {"this": drive, "sets": [["one"], ["two"]]}}
        (root / drive / ".minio.sys/format.json").write_text(json.dumps(layout))
    near.run("import start far")
    assert "1 of 2 erasure sets" in near.node.cli("import", "scan", "far", root / "one").stderr
    assert "Not checked" in near.node.cli("import", "finish", "second").stderr

    metadata = (far.folder / "drive/data/a/xl.meta").read_bytes()
    (root / "two/data/a/xl.meta").write_bytes(metadata)
    for content, reason in (metadata[:30], "damaged"), (metadata, "does not serve"):
        (root / "two/data/a/b/xl.meta").write_bytes(content)
        assert reason in near.fails(f"import scan far {root}/two")
    (root / "two/data/a/b/xl.meta").unlink()
    near.run(f"import scan far {root}/two")
    assert "Not checked" not in near.node.cli("import", "finish", "data").stderr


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
