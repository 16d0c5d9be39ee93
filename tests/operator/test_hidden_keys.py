"""`kodiak import scan`, against a real MinIO on one drive, on several erasure sets and on two server pools."""

import io
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from framework import wait_until
from sites import B, Minio

pytestmark = pytest.mark.long


@pytest.fixture
def far(root, request):
    minio = Minio(root / "minio")
    minio.pools = getattr(request, "param", minio.pools)
    yield minio.start()
    minio.kill()


def scan(far, *drives):
    return "import scan far " + " ".join(str(far.folder / drive) for drive in drives)


def assert_finishes_with(near, far, expected):
    done = near.node.cli("import", "finish", "--all", "--deep")
    assert ": finished\n" in done.stdout and "Not checked" not in done.stderr
    far.kill()
    assert near.contents() == expected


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
    assert f"copied, {sum(map(len, expected.values()))} versions (6.0 MiB)" in near.run("import status --wait")
    done = near.node.cli("import", "finish", "--all", "--deep")
    near.run(scan(far, "drive"))
    far.kill()

    count = sum(it is not None for versions in expected.values() for it in versions)
    assert f"{count} by reading both sides" in done.stdout and "Not checked" not in done.stderr
    assert near.contents() == expected


def test_a_finish_without_a_scan_says_so_until_a_later_scan_finds_nothing_missing(near, far):
    def states(run):
        return [line.split(": ")[1] for line in run("import status").splitlines() if " from far/" in line]

    for bucket in "data", "empty", "whole":
        far.create(bucket, versioned=True)
    for key in "a/b", "a/b", "a":
        far.put(key)
    for key in "a/read", "a":
        far.put(key, Bucket="whole")
    started = near.node.cli("import", "start", "far")
    assert started.stderr.count("a/b") == 1 and "Next: `kodiak import scan" in started.stdout
    near.get("a/b")
    near.get("a/read", Bucket="whole")
    near.run("import start far")

    done = near.node.cli("import", "finish", "--all")
    assert "Not checked in data, whole:" in done.stderr and "Keep the source running" in done.stdout
    partly = "finished for the listed keys only"
    assert states(near.run) == [partly, "finished", partly]

    output = near.fails(scan(far, "drive"))
    assert 'data: "a/b": ' in output and "the import has finished" in output and "1 of 2 hidden keys" in output
    assert states(near.fails) == [partly, "finished", "finished"]


def start_with_hidden_key(near, far):
    """Returns the source's id of the key's older version."""
    far.create(versioned=True)
    far.put("a")
    older = far.put("a/b", b"1")
    far.put("a/b", b"2")
    assert "can switch after `kodiak import scan`" in near.run("import start far")
    return older


def history(near, key, bucket="data"):
    versions = near.versions(bucket)[key]
    return [None if is_marker else near.get(key, Bucket=bucket, VersionId=it) for it, is_marker in versions]


@pytest.mark.parametrize("rounds", [[[b"3"]], [[b"3", b"4"], [None], [b"5"]]])
def test_writes_to_a_scanned_key_need_another_scan_and_duplicate_nothing(near, far, rounds):
    start_with_hidden_key(near, far)
    expected = [b"2", b"1"]
    for bodies in rounds:
        near.run(scan(far, "drive"))
        near.run("import status --wait")
        for body in bodies:
            far.put("a/b", body) if body else far.s3.delete_object(**B, Key="a/b")
            expected.insert(0, body)
        near.fails("import finish data")
        near.run("import start far")
        output = near.fails("import finish data")
        assert "`kodiak import scan` again" in output and "deleted at the source" not in output

    near.run(scan(far, "drive"))
    near.run("import finish data --deep")
    assert history(near, "a/b") == expected


@pytest.mark.parametrize("far", [["a{1...4}"]], indirect=True)
def test_a_listed_write_after_the_scan_needs_another_scan_of_every_drive(near, far):
    start_with_hidden_key(near, far)
    near.run(scan(far, "a1", "a2", "a3", "a4"))
    later = datetime.now(UTC) + timedelta(seconds=2)
    wait_until("the clocks' tolerance has passed", lambda: datetime.now(UTC) > later)
    for key in "a", "a/c":
        far.put(key)
    near.run("import start far")

    for drives in ["a1", "a2"], ["a3", "a4"]:
        assert '"a": it was written at the source after the scan' in near.fails("import finish data")
        near.run(scan(far, *drives))
    stated = re.search(r"as of the scan at (\S+Z)", near.run("import finish data"))[1]
    assert later.replace(microsecond=0) <= datetime.fromisoformat(stated) <= datetime.now(UTC)
    assert history(near, "a/c") == [b"old"]


@pytest.mark.parametrize("scanned", [False, True])
def test_a_scan_takes_back_a_finish_and_a_second_import_gets_the_missing_keys(near, far, scanned):
    start_with_hidden_key(near, far)
    if scanned:
        near.run(scan(far, "drive"))
    far.put("a/c")
    near.run("import finish data")
    assert '"a/c": ' in near.fails(scan(far, "drive"))
    output = near.fails("import finish --all")
    assert "missing in data" in output and ": finished\n" not in output

    assert "is not imported from far" in near.fails(scan(far, "drive") + " --bucket again")
    near.run("import start far/data --to again")
    near.run(scan(far, "drive") + " --bucket again")
    assert ": finished\n" in near.run("import finish again")
    far.kill()
    assert history(near, "a/b", "again") == [b"2", b"1"]
    near.s3.copy_object(**B, Key="a/c", CopySource="again/a/c")
    assert near.get("a/c") == b"old"


def test_a_finish_names_the_versions_that_a_delete_before_the_scan_has_kept_out(near, far):
    older = start_with_hidden_key(near, far)
    near.s3.delete_object(**B, Key="a/b")
    near.fails(scan(far, "drive"))
    output = near.run("import finish data")
    assert "Warning: Only at the source" in output and f'"a/b": version {older}' in output
    assert history(near, "a/b") == [None, b"2"]


def test_a_scan_checks_a_bucket_whose_import_is_not_reported(near, far):
    far.create()
    assert "no bucket is being imported" in near.fails(scan(far, "drive"))
    near.create()
    assert "Found 0 hidden keys in 1 bucket" in near.run(scan(far, "drive"))
    for key in "a/b", "a":
        far.put(key)
    assert 'data: "a/b": ' in near.fails(scan(far, "drive"))

    far.create("logs")
    near.run("import start far/logs")
    assert 'data: "a/b": ' in near.fails(scan(far, "drive"))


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
    assert 'data: "a/b": A client has deleted' in output and "the scan of absent is incomplete" in output
    assert "Not checked" not in near.node.cli("import", "finish", "data").stderr
    far.kill()
    assert near.get("a/c") == b"old"


@pytest.mark.parametrize("fault", ["lacks the newest", "damaged"])
def test_a_bad_drive_neither_passes_for_a_good_one_nor_undoes_its_scan(near, far, root, fault):
    far.create(versioned=True)
    far.put("a/b", b"1")
    metadata = (far.folder / "drive/data/a/b/xl.meta").read_bytes()
    far.put("a/b", b"2")
    expected = far.contents()["a/b"]
    far.put("a")
    shutil.copytree(far.folder / "drive/data", root / "bad/data")
    (root / "bad/.minio.sys").symlink_to(far.folder / "drive/.minio.sys")
    (root / "bad/data/a/b/xl.meta").write_bytes(metadata[:30] if fault == "damaged" else metadata)

    near.run("import start far")
    assert '"a/b": ' in near.fails(f"import scan far {root}/bad")
    output = near.fails("import finish data")
    assert '"a/b": it is hidden, and its older versions are unknown' in output
    assert sum(near.report()["pass"]["checks"].values()) == (2 if fault == "damaged" else 3)

    near.run(f"import scan far {far.folder}/drive")
    near.run(f"import scan far {root}/bad")
    assert "3 by reading both sides" in near.run("import finish data --deep")
    far.kill()
    assert near.contents()["a/b"] == expected


@pytest.mark.parametrize("far", [["a{1...4}"]], indirect=True)
@pytest.mark.parametrize("order", [["a1", "a2", "a3", "a4"], ["a4", "a3", "a2", "a1"]])
def test_drives_that_have_each_missed_a_change_add_up_to_the_history(near, far, root, order):
    def without(drive, change):
        shutil.copytree(far.folder / drive / "data", root / "saved")
        change()
        shutil.rmtree(far.folder / drive / "data")
        (root / "saved").rename(far.folder / drive / "data")

    def delete(key, **version):
        return far.s3.delete_object(**B, Key=key, **version)["VersionId"]

    far.create(versioned=True)
    far.put("a", b"a")
    for key in "a/gap", "a/deleted", "a/restored":
        far.put(key, b"1")
    erased = {"a/erased": far.put("a/erased"), "a/restored": delete("a/restored")}
    without("a1", lambda: [far.put(key, b"2") for key in ("a/gap", "a/deleted", "a/missed")])
    without("a2", lambda: [delete(key, VersionId=version) for key, version in erased.items()])
    far.put("a/gap", b"3")
    delete("a/deleted")
    # MinIO can heal what the first scan reads.
    for drive in order:
        shutil.copytree(far.folder / drive / "data", root / drive / "data")
        (root / drive / ".minio.sys").symlink_to(far.folder / drive / ".minio.sys")

    near.run("import start far")
    for drive in order[:-1]:
        assert "no scan has covered" in near.fails(scan(far, root / drive))
    assert f"no scan has covered drive {order[-1][1]} of" in near.fails("import finish data")
    near.run(scan(far, root / order[-1]))
    near.run("import finish data --deep")
    far.kill()

    assert {
        key: [None if is_marker else near.get(key, VersionId=it) for it, is_marker in versions]
        for key, versions in near.versions().items()
    } == {
        "a": [b"a"],
        "a/deleted": [None, b"2", b"1"],
        "a/gap": [b"3", b"2", b"1"],
        "a/missed": [b"2"],
        "a/restored": [b"1"],
    }


@pytest.mark.parametrize("far", [["a{1...18}", "b{1...9}"]], indirect=True)
@pytest.mark.parametrize("versioned", [False, True])
def test_a_finish_needs_every_erasure_set_of_every_pool(near, far, versioned):
    far.create(versioned=versioned)
    keys = [f"{parent}/{child}" for parent in "xyz" for child in [*range(8), "deep/er"]]
    for key in keys * 2:
        far.put(key, key.encode())
    expected = far.contents()
    for parent in "xyz":
        far.put(parent)
        expected[parent] = [far.describe(parent)]
    assert far.versions().keys() < expected.keys()
    first = [f"a{number}" for number in range(1, 19)]

    near.run("import start far")
    for drives, gap in (first[:9], "drive 10, 11,"), (first[9:], "1 of 2 server pools"):
        assert gap in near.fails(scan(far, *drives))
        assert gap in near.fails("import finish --all")
    near.run(scan(far, *far.folder.glob("b?")))
    assert_finishes_with(near, far, expected)


def test_an_old_copy_of_the_drive_does_not_complete_a_scan(near, far, root):
    far.create()
    far.put("early")
    shutil.copytree(far.folder / "drive/data", root / "old/data")
    (root / "old/.minio.sys").symlink_to(far.folder / "drive/.minio.sys")
    for key in "a/b", "a":
        far.put(key)

    near.run("import start far")
    near.run(scan(far, root / "old"))
    assert "saw 1 of 2 listed keys" in near.fails("import finish data")
    near.run(scan(far, "drive"))
    assert_finishes_with(near, far, {key: [far.describe(key)] for key in ("a", "a/b", "early")})


def test_a_hidden_key_can_have_more_versions_than_fit_one_request(near, far):
    def etags(store):
        return [it["ETag"] for it in store.s3.list_object_versions(**B, Prefix="a/b")["Versions"]]

    far.create(versioned=True)
    for number in range(900):
        far.put("a/b", str(number).encode())
    expected = etags(far)
    far.put("a")

    near.run("import start far")
    with ThreadPoolExecutor() as hosts:
        assert all("900 versions" in output for output in hosts.map(near.run, [scan(far, "drive")] * 2))
    near.run("import finish data")
    assert etags(near) == expected

    near.run(scan(far, "drive"))
    far.put("a/b", b"after the finish")
    assert "the import has finished" in near.fails(scan(far, "drive"))


@pytest.mark.parametrize("versioned", [False, True])
def test_a_scan_after_the_finish_names_a_key_that_was_replaced_at_the_source(near, far, versioned):
    far.create(versioned=versioned)
    first = far.put("a/b", b"1")
    far.put("a")
    near.run("import start far")
    near.run(scan(far, "drive"))
    near.run("import finish data")
    near.run(scan(far, "drive"))

    written = far.s3.head_object(**B, Key="a/b")["LastModified"]
    wait_until("the next second begins", lambda: datetime.now(UTC) > written + timedelta(seconds=1))
    far.put("a/b", b"2")
    if versioned:
        far.s3.delete_object(**B, Key="a/b", VersionId=first)

    assert 'data: "a/b": ' in near.fails(scan(far, "drive"))
    near.fails("import finish --all")


def downgrade(file, minor):
    """Rewrites an `xl.meta` without inline data in the format 1.0 or 1.1. The format 1.2 only adds a checksum."""

    def byte_string(stream):
        width = {0xC4: 1, 0xC5: 2, 0xC6: 4}[stream.read(1)[0]]
        return stream.read(int.from_bytes(stream.read(width)))

    index = io.BytesIO(byte_string(io.BytesIO(file.read_bytes()[8:])))
    _header_format, _body_format, count = index.read(3)
    bodies = [byte_string(index) for _ in range(2 * count)][1::2]
    versions = b"\x81\xa8Versions" + bytes([0x90 + count]) + b"".join(reversed(bodies))
    head = b"XL2 \1\0\1\0\xc6" + len(versions).to_bytes(4) if minor else b"XL2 1   "
    file.write_bytes(head + versions)


def test_older_formats_of_the_metadata_are_read_and_an_unknown_one_blocks_the_finish(near, far):
    far.create(versioned=True)
    for minor in 0, 1:
        far.put(f"a/{minor}", b"1" * 200_000)
        far.s3.delete_object(**B, Key=f"a/{minor}")
        far.put(f"a/{minor}", b"2" * 200_000)
    expected = far.contents()
    for minor in 0, 1:
        downgrade(far.folder / f"drive/data/a/{minor}/xl.meta", minor)
    assert far.contents() == expected
    far.put("a")
    unknown = far.folder / "drive/data/a/unknown"
    unknown.mkdir()
    (unknown / "xl.meta").write_bytes(b"XL2 \2\0\0\0")

    near.run("import start far")
    assert "the format 2.0 is unknown" in near.fails(scan(far, "drive"))
    assert "no drive has been scanned" in near.fails("import finish data")
    shutil.rmtree(unknown)
    near.run(scan(far, "drive"))
    assert_finishes_with(near, far, expected | far.contents())
