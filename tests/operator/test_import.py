"""`kodiak import` from another Kodiak, and between the storage policies of one."""

import glob
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import Api, kodiak, wait_until
from sites import CUSTOMER_KEY, LOCKED, OWNER, STRANGER, B, Site, fill, status_of
from stores import summary, swift

KEYS = ["dir/a", "dir/b", "gone/a", "kept", "replaced", "swift", "tagged", "untouched"]


def start_slowly(near, far):
    """At this rate the copy does not get past the first keys."""
    for number in range(3):
        far.put(f"0/{number}", bytes(300_000))
    for key in KEYS:
        far.put(key)
    near.run("import start far/data --rate 1 --detach")


def test_versions_metadata_locks_and_settings_arrive(near, far):
    far.create(locked=True)
    fill(far)
    for key in "dots/../up", "two//slashes", "/lead", "folder/", "line\nbreak", "k" * 1024:
        far.put(key)
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/a0"}
    expiry = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 3}}
    cors = {"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    far.s3.put_bucket_policy(**B, Policy=json.dumps({"Version": "2012-10-17", "Statement": [public]}))
    far.s3.put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [expiry]})
    far.s3.put_bucket_cors(**B, CORSConfiguration={"CORSRules": [cors]})
    far.s3.put_object_lock_configuration(**B, ObjectLockConfiguration=lock)
    far.create("second")
    contents, versions = far.contents(), far.versions()

    plan, _ = json.loads(near.run("import start far --dry-run --json"))
    assert plan["versions"] == sum(map(len, versions.values()))
    assert {"policy", "lifecycle", "cors", "versioning", "object-lock"} <= set(plan["settings"])
    assert near.s3.list_buckets()["Buckets"] == []
    assert "kodiak import finish" in near.run("import start far")
    assert summary(near.node)["transfers"]["unfinished_imports"] == 2
    assert [it["state"] for it in json.loads(near.run("import finish --all --json"))] == ["finished"] * 2
    assert json.loads(near.run("import start far --json")) == []
    assert far.versions() == versions
    far.kill()

    assert near.contents() == contents
    assert near.versions() == versions
    assert near.get("parts", PartNumber=2) == b"tail"
    assert swift(near.node)("HEAD", "/data/headers").headers["X-Object-Meta-Colour"] == "dark red"
    assert [Api(near.url).send("GET", f"/data/{key}").status_code for key in ("a0", "empty")] == [200, 403]
    assert near.s3.get_bucket_lifecycle_configuration(**B)["Rules"] == [expiry]
    assert near.s3.get_bucket_cors(**B)["CORSRules"] == [cors]
    assert near.s3.get_object_lock_configuration(**B)["ObjectLockConfiguration"] == lock
    for key in "retained", "held":
        assert status_of(near.s3.delete_object, **B, Key=key, VersionId=versions[key][0][0]) == 403


@pytest.mark.parametrize("versioned", [False, True])
def test_clients_use_the_bucket_before_it_is_copied(near, far, versioned):
    far.create(versioned=versioned)
    start_slowly(near, far)
    api, before = swift(near.node), far.contents()
    assert near.describe("kept") == far.describe("kept")
    assert near.get("dir/a", Range="bytes=1-") == b"ld"
    assert api("GET", "/data/dir/b").content == b"old"
    assert status_of(near.get, "missing") == 404
    assert status_of(near.put, "replaced", IfNoneMatch="*") == 412
    near.put("replaced", b"new", IfMatch=before["replaced"][0]["ETag"])
    near.s3.copy_object(**B, Key="copy", CopySource="data/kept")
    near.s3.put_object_tagging(**B, Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    near.s3.delete_objects(**B, Delete={"Objects": [{"Key": "gone/a"}]})
    api("DELETE", "/data/swift")
    api("PUT", "/data/dir/b", data=b"new")
    api("POST", "/data/kept", headers={"X-Object-Meta-Edited": "yes"})
    assert status_of(near.s3.delete_bucket, **B) in (400, 409)

    def check():
        top = ["0/", "copy", "dir/", "kept", "replaced", "tagged", "untouched"]
        assert near.names(Delimiter="/", MaxKeys=2) == top == api("GET", "/data?delimiter=/").text.split()
        assert near.names(StartAfter="dir/a", MaxKeys=2) == ["dir/b", *top[3:]]
        assert [near.get(key) for key in ("copy", "tagged", "replaced", "dir/b")] == [b"old", b"old", b"new", b"new"]
        assert [status_of(near.get, key) for key in ("gone/a", "swift")] == [404, 404]
        assert near.describe("tagged")["tags"] == {"a": "b"}
        assert near.describe("kept")["Metadata"] == {"edited": "yes"}
        assert len(near.versions()["replaced"]) == 1 + versioned

    check()
    assert near.report()["state"] == "copying"
    near.run("import start far/data")
    near.run("import finish data")
    assert far.contents() == before
    far.kill()
    check()
    assert near.get("untouched") == b"old"


def test_old_versions_and_locks_work_before_they_are_copied(near, far):
    far.create(locked=True)
    first, second, locked = far.put("key", b"1"), far.put("key", b"2"), far.put("locked", **LOCKED)
    start_slowly(near, far)
    assert status_of(near.s3.delete_object, **B, Key="locked", VersionId=locked) == 403
    assert near.versions() == far.versions()
    near.s3.delete_object(**B, Key="key", VersionId=second)
    assert near.get("key") == b"1"
    near.s3.delete_object(**B, Key="key", VersionId=first)
    assert "key" not in near.names()
    near.run("import start far/data --detach")
    near.run("import finish data")
    assert near.versions() == {key: versions for key, versions in far.versions().items() if key != "key"}


def test_an_unreachable_source_means_503_and_never_404(near, far):
    far.create()
    start_slowly(near, far)
    far.kill()
    near.put("replaced", b"new")
    assert near.get("replaced") == b"new"
    api = swift(near.node)
    calls = [
        lambda: status_of(near.get, "untouched"),
        lambda: status_of(near.s3.head_object, **B, Key="missing"),
        lambda: status_of(near.put, "kept", IfNoneMatch="*"),
        lambda: status_of(near.names),
        lambda: api.send("GET", "/data/missing").status_code,
        lambda: api.send("GET", "/data").status_code,
    ]
    with ThreadPoolExecutor(len(calls)) as pool:
        assert list(pool.map(lambda call: call(), calls)) == [503] * len(calls)
    near.run("import finish data --force")
    assert status_of(near.get, "missing") == 404


@pytest.mark.long
def test_the_copy_and_the_command_outlast_a_crash(near, far):
    far.create()
    for number in range(60):
        far.put(str(number), bytes(50_000))
    with ThreadPoolExecutor() as pool:
        command = pool.submit(near.node.cli, "import", "start", "far/data", "--rate", "500KB")
        wait_until("the copy runs", lambda: any(it["total"] for it in json.loads(near.run("import status --json"))))
        assert near.report()["state"] == "copying"
        near.kill()
        near.start()
        assert "Copying versions: 60 of 60" in command.result().stderr
    near.run("import finish data")
    assert near.contents() == far.contents()


def test_keys_that_cannot_be_copied_are_named(near, far):
    far.create()
    far.put("secret\x1b[2J", **CUSTOMER_KEY)
    for command in "start far/data --dry-run", "start far/data", "status", "finish data":
        assert r'"secret\u{1b}[2J"' in near.fails(f"import {command}")
    assert summary(near.node)["health"] == "degraded"
    near.put("secret\x1b[2J", **CUSTOMER_KEY)
    near.run("import finish data")


@pytest.mark.parametrize("versioned", [False, True])
def test_late_writes_to_the_source_are_named_and_never_replace_a_clients(near, far, versioned):
    far.create(versioned=versioned)
    for key in "changed", "mine", "same":
        far.put(key)
    near.run("import start far/data")
    near.put("mine", b"new")
    for key in "changed", "late":
        far.put(key, b"far")
    output = near.fails("import finish data")
    assert [f'"{key}"' in output for key in ("changed", "late", "mine", "same")] == [True, True, False, False], output
    far.put("mine", b"far")
    near.run("import start far/data")
    near.run("import finish data" if versioned else "import finish data --force")
    assert [near.get(key) for key in ("changed", "late", "mine")] == [b"far", b"far", b"new"]


def test_a_bucket_moves_to_erasure_coding(new_node):
    site = Site.standalone(new_node(), devices=3).start()
    site.run("cluster policy add cold --erasure 2+1")
    site.create(locked=True)
    fill(site)
    site.run("import start --local data --to moved --storage-policy cold")
    site.run("import finish moved")
    assert swift(site.node)("HEAD", "/moved").headers["X-Storage-Policy"] == "cold"
    assert site.contents("moved") == site.contents()
    assert site.versions("moved") == site.versions()


def test_mistakes_and_callers_without_permission_change_nothing(near, far):
    far.create()
    near.create("used")
    near.put("key", Bucket="used")
    for command, error in {
        "start unknown/data": "unknown",
        "start far/missing": "missing",
        f"start {far.url}/data": "without a URL",
        "start far --to one": "--to needs one bucket",
        "start far/data --to used": "not empty",
        "start far/data --account AUTH_other": "accounts",
        "start far/data --storage-policy gold": "gold",
        "start far/data --skip-setting colour": "colour",
        "start --local used --to used": "itself",
        "scan far /missing": "format.json",
        "finish used": "has no import",
        "finish --all --force": "cannot be used with",
    }.items():
        assert error in near.fails(f"import {command}"), command

    limited = json.loads(near.run("key create --bucket used --json"))
    callers = [OWNER, STRANGER, near.user("all", "*", resource="*"), (limited["access_key"], limited["secret_key"])]
    bodies = dict.fromkeys(["status", "is-replica", "finish", "verify", "promote", "demote"], {"bucket": "used"})
    bodies |= {"scan": {"bucket": "used"}, "refused-remotes": {}}
    bodies |= dict.fromkeys(["plan", "start"], {"remote": "far", "source": "data", "bucket": "data"})
    bodies |= dict.fromkeys(["buckets", "missing-buckets"], {"remote": "far"})
    for action, body in bodies.items():
        path = f"/?kodiak-transfer={action}"
        assert {near.send("POST", path, json.dumps(body), keys).status_code for keys in callers} == {403}, action
        assert Api(near.url).send("POST", path, json=body).status_code == 403
        assert near.send("POST", path, "{").status_code == 400
    assert [bucket["Name"] for bucket in near.s3.list_buckets()["Buckets"]] == ["used"]
    login = {"AWS_ACCESS_KEY_ID": near.keys[0], "AWS_SECRET_ACCESS_KEY": near.keys[1]}
    assert "No bucket" in kodiak("import", "status", "--endpoint", near.url, **login).stdout


def test_a_key_deleted_at_the_source_is_named_after_any_number_of_copies(near, far):
    far.create()
    far.put("gone")
    near.run("import start far/data")
    far.s3.delete_object(**B, Key="gone")
    near.run("import start far/data")
    assert '"gone"' in near.fails("import finish data")
    near.s3.delete_object(**B, Key="gone")
    near.run("import finish data")


def test_a_local_import_keeps_the_current_versions_expiry(near):
    near.create(versioned=True)
    near.put("key")
    api = swift(near.node)
    api("PUT", "/data/key", data=b"new", headers={"X-Delete-At": "4000000000"})
    near.run("import start --local data --to moved --rate 10MB/s")
    near.run("import finish moved")
    assert api("HEAD", "/moved/key").headers["X-Delete-At"] == "4000000000"


def test_an_existing_swift_container_can_be_the_target(near):
    near.create()
    near.put("key")
    api, command = swift(near.node), "import start --local data --to cold_segments"
    assert "not a valid bucket name" in near.fails(command)
    api("PUT", "/cold_segments")
    near.run(command)
    near.run("import finish cold_segments")
    assert api("GET", "/cold_segments/key").content == b"old"


@pytest.mark.long
@pytest.mark.parametrize("action", ["VersionTagging", "Retention", "LegalHold"])
def test_tags_and_locks_that_the_source_withholds_under_one_prefix_are_named(near, far, action):
    far.create(locked=True)
    far.put("open")
    # This key passes the check of the bucket's permissions.
    near.run("import start far/data")
    far.put("closed/key", Tagging="a=b", ObjectLockLegalHoldStatus="ON", **LOCKED)
    deny = {"Effect": "Deny", "Principal": "*", "Action": f"s3:GetObject{action}", "Resource": "arn:aws:s3:::data/c*"}
    far.s3.put_bucket_policy(**B, Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    assert '"closed/key"' in near.fails("import start far/data --dry-run")
    near.node.cli("import", "start", "far/data", check=False)
    output = near.fails("import finish data")
    assert '"closed/key"' in output and action.removeprefix("Version") in output


def test_a_null_version_keeps_the_id_that_swift_shows(near, far):
    far.create()
    far.put("key")
    far.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    far.put("key", b"new")
    near.run("import start far/data")
    oldest = swift(far.node)("GET", "/data?versions&format=json").json()[-1]["version_id"]
    assert oldest != "null"
    assert swift(near.node)("GET", f"/data/key?version-id={oldest}").content == b"old"
    assert near.versions() == far.versions()


def test_a_finish_of_all_names_buckets_that_never_started(near, far):
    for bucket in "data", "refused", "renamed":
        far.create(bucket)
    for bucket in "refused", "renamed":
        near.create(bucket)
        near.put("key", Bucket=bucket)
    near.run("import start far/renamed --to other")
    assert "not imported: data, refused." in near.node.cli("import", "finish", "--all").stderr

    assert "not empty" in near.fails("import start far")
    assert "not imported: refused." in near.fails("import finish --all")
    assert near.node.cli("import", "finish", "--all", "--leave-behind", "refused").stderr == ""
    far.kill()
    assert "Note: cannot tell" in near.node.cli("import", "finish", "--all", "--leave-behind", "refused").stderr


def test_a_finish_of_nothing_fails_only_after_a_refused_start(near, far):
    for site in near, far:
        site.create()
        site.put("key")
    assert "nothing was verified" in near.node.cli("import", "finish", "--all").stderr

    assert "not empty" in near.fails("import start far")
    assert "not imported: data." in near.fails("import finish --all")
    near.run("import finish --all --leave-behind data")

    near.run("import start far/data --to other")
    near.connect(far, keys=far.user("reader", "s3:Get*", "s3:ListBucket*", resource="*"))
    assert "cannot tell" in near.fails("import finish --all")


@pytest.mark.long
def test_a_refused_start_counts_for_as_long_as_its_remote_is_imported(near, far):
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    for site in near, far:
        site.create()
        site.put("key")
    assert "not empty" in near.fails("import start far")
    far.create("logs")
    near.run("import start far/logs")

    later = {"LD_PRELOAD": libraries[0], "FAKETIME": "+25h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    for site in near, far:
        site.node.restart(**later)

    result = near.node.cli("import", "finish", "--all", check=False, **later)
    assert result.returncode == 1 and "not imported: data." in result.stderr


@pytest.mark.long
def test_a_finish_of_all_knows_the_sources_of_imports_that_are_no_longer_reported(near, far):
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    for bucket in "data", "namesake", "renamed":
        far.create(bucket)
    near.create("local")
    near.run("import start --local local --to namesake")
    near.run("import start far/renamed --to other")
    near.run("import finish --all")

    # A job is removed once it is a day old and the server has run for ten minutes.
    faketime = {"LD_PRELOAD": libraries[0], "FAKETIME_DONT_FAKE_MONOTONIC": "0"}
    near.node.restart(**faketime, FAKETIME="+25h x30")
    later = faketime | {"FAKETIME": "+1513m", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    wait_until("the jobs are removed", lambda: "No bucket" in near.node.cli("import", "status", **later).stdout)
    near.kill()
    for site in near, far:
        site.node.restart(**later)

    near.node.cli("import", "finish", "--all", **later)
    near.node.cli("import", "start", "far/data", **later)
    assert "not imported: namesake." in near.node.cli("import", "finish", "--all", **later).stderr


@pytest.mark.long
def test_a_bucket_is_not_empty_while_its_null_marker_is_replaced(near):
    near.create("source", versioned=True)
    near.create()
    near.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Suspended"})
    near.s3.delete_object(**B, Key="key")

    def replace():
        for _ in range(400):
            near.s3.delete_object(**B, Key="key")

    job = json.dumps({"source": "source", "bucket": "data"})
    with ThreadPoolExecutor() as pool:
        replacing = pool.submit(replace)
        while not replacing.done():
            assert "not empty" in near.send("POST", "/?kodiak-transfer=plan", job).text
        replacing.result()
