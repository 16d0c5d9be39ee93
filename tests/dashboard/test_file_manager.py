"""Work on many objects: archives, copies, moves, deletions and folder uploads."""

import json
import random
import zipfile

import pytest
from cloud import MARKUP, until
from playwright.sync_api import expect
from test_objects import fill, keys, read

VERSIONED = {"Bucket": "files", "VersioningConfiguration": {"Status": "Enabled"}}
MANY = [f"many/{number:03}" for number in range(230)]


def versions(s3):
    listed = s3.list_object_versions(Bucket="files")
    return [it["Key"] for it in listed.get("Versions", []) + listed.get("DeleteMarkers", [])]


def deny(s3, action, key):
    statement = {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::files/{key}"}
    s3.put_bucket_policy(Bucket="files", Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def failures(ui):
    expect(ui.page.get_by_role("button", name="Retry")).to_be_visible()
    return ui.page.locator(".upload li")


def retry(ui):
    ui.page.get_by_role("button", name="Retry").click()
    ui.finish()


def test_a_zip_holds_exactly_the_selection_or_fails(ui, s3):
    names = {"a": "a", f"d/사진 {MARKUP}": f"d/사진 {MARKUP}", "d/../../x": "d/%2E%2E/%2E%2E/x", "d//\\y": "d/%2F/%5Cy"}
    names |= {"d/z": "d/z", "d/z/q": "d/z%2F/q"}
    for key in [*names, "ab", "d2/z"]:
        s3.put_object(Bucket="files", Key=f"top/{key}", Body=key.encode() * 50_000)
    s3.put_object(Bucket="files", Key="top/d/empty/")
    deny(s3, "s3:GetObject", "top/a")
    ui.goto("/buckets/files?prefix=top/")
    ui.main.get_by_label("Select a", exact=True).check()
    ui.check("selection")
    with ui.page.expect_download() as download:
        ui.select("d/", action="Download ZIP")
    assert download.value.failure()
    expect(failures(ui)).to_contain_text(["top/a"])
    s3.delete_bucket_policy(Bucket="files")
    with ui.page.expect_download() as download:
        retry(ui)
    assert download.value.suggested_filename == "top.zip"
    with zipfile.ZipFile(download.value.path()) as archive:
        found = {name: archive.read(name) for name in archive.namelist()}
    assert found == {"d/empty/": b"", **{name: key.encode() * 50_000 for key, name in names.items()}}


def test_folders_are_copied_renamed_and_moved(ui, user, s3):
    large, kept = random.Random(1).randbytes(6 << 20), {"Metadata": {"by": "ada"}, "ServerSideEncryption": "AES256"}
    fill(user, [*MANY, "many2/x"])
    s3.put_object(Bucket="files", Key="many/")
    s3.put_object(Bucket="files", Key=MARKUP, Body=large, **kept)
    s3.create_bucket(Bucket="other")
    ui.goto("/buckets/files")
    ui.choose("Copy", "many2/")
    ui.refused({"Destination folder": "many2/inner"}, "overlaps")
    ui.refused({"Destination folder": "a/../b"}, "cannot be blank")
    ui.submit({"Destination folder": "/copy"}, check="copy")
    assert ui.commands[-1] == "aws s3 cp s3://files/many2/ s3://files/copy/many2/ --recursive --no-overwrite"
    ui.finish()
    ui.choose("Rename", "many2/")
    ui.submit({"Name": " few"})
    ui.finish()
    ui.select("many/", MARKUP, action="Move")
    ui.submit({"Destination bucket": "other"})
    ui.finish()
    assert keys(user) == [" few/x", "copy/many2/x"] and keys(user, "other") == [MARKUP, "many/", *MANY]
    moved = s3.get_object(Bucket="other", Key=MARKUP)
    assert kept.items() <= moved.items() and moved["Body"].read() == large


def test_a_move_deletes_only_what_it_has_copied(ui, user, s3):
    fill(user, ["old/denied", "old/plain", "old/taken", "new/taken"])
    deny(s3, "s3:PutObject", "new/denied")
    ui.goto("/buckets/files")
    ui.choose("Rename", "old/")
    ui.submit({"Name": "new"})
    expect(failures(ui)).to_contain_text(["old/denied", "old/taken"])
    ui.check("move-failed")
    assert keys(user) == ["new/plain", "new/taken", "old/denied", "old/taken"] and read(s3, "new/taken") == b"new/taken"
    s3.delete_bucket_policy(Bucket="files")
    s3.delete_object(Bucket="files", Key="new/taken")
    retry(ui)
    assert [read(s3, key) for key in keys(user)] == [b"old/denied", b"old/plain", b"old/taken"]


def test_a_move_keeps_a_write_that_races_with_it(ui, user, s3):
    fill(user, MANY)
    ui.goto("/buckets/files")
    ui.choose("Rename", "many/")
    ui.submit({"Name": "moved"})
    rewritten = set()
    while left := [key for key in keys(user) if key.startswith("many/") and key not in rewritten]:
        user.call("PUT", "object-store", f"/files/{left[0]}", data=b"newer")
        rewritten.add(left[0])
    expect(ui.page.locator(".upload:not(.waiting)")).to_have_count(0)
    present = keys(user)
    assert {read(s3, key if key in present else key.replace("many", "moved")) for key in rewritten} == {b"newer"}


def test_a_cancelled_move_stops_and_leaves_each_object_under_one_name(ui, user, s3):
    fill(user, MANY)
    ui.goto("/buckets/files")
    held = []
    ui.page.route("**/batch", lambda it: it.continue_() if it.request.post_data_json["is_dry_run"] else held.append(it))
    ui.choose("Rename", "many/")
    ui.submit({"Name": "few"})
    until(lambda: ui.page.title() and held, "the first step")
    expect(ui.page.locator(".upload")).to_contain_text("0 / 230")
    ui.page.locator(".upload").get_by_role("button", name="Cancel").click()
    held[0].continue_()
    expect(ui.page.locator("#toasts")).to_contain_text("cancelled after 200")
    assert keys(user) == [key.replace("many", "few") for key in MANY[:200]] + MANY[200:]


def test_a_retried_move_replaces_only_its_own_copies(ui, user, s3):
    fill(user, ["a", "b"])
    deny(s3, "s3:DeleteObject", "*")
    ui.goto("/buckets/files")
    ui.select("a", "b", action="Move")
    ui.submit({"Destination folder": " new"})
    expect(failures(ui)).to_contain_text(["the original was kept"] * 2)
    s3.delete_bucket_policy(Bucket="files")
    s3.put_object(Bucket="files", Key=" new/b", Body=b"another")
    ui.page.get_by_role("button", name="Retry").click()
    expect(failures(ui)).to_have_count(1)
    assert {key: read(s3, key) for key in keys(user)} == {" new/a": b"a", " new/b": b"another", "b": b"b"}
    ui.choose("Rename", "1 B")
    ui.refused({"Name": "folder/"}, "Use Move")


def test_a_private_acl_is_not_reported_as_private_under_a_public_policy(ui, s3):
    # Only one account can publish a name, and other tests publish `files`.
    s3.create_bucket(Bucket="by-rule")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::by-rule/*"}
    s3.put_bucket_policy(Bucket="by-rule", Policy=json.dumps({"Statement": [statement]}))
    ui.goto("/buckets/by-rule")
    ui.choose("Change access")
    ui.send()
    expect(ui.dialog.get_by_role("heading")).to_have_text(["Public"])


@pytest.mark.parametrize("status", ["Enabled", "Suspended"])
def test_versions_go_with_an_object_a_folder_and_a_bucket(ui, user, s3, status):
    names = [*MANY[:70], "a", "ab", "z/1"]
    fill(user, names)
    s3.put_bucket_versioning(**VERSIONED)
    fill(user, names)
    s3.put_bucket_versioning(Bucket="files", VersioningConfiguration={"Status": status})
    fill(user, names)
    s3.delete_object(Bucket="files", Key=MANY[0])
    ui.goto("/buckets/files")
    ui.select("a", action="Delete")
    ui.submit({"Also delete all versions, permanently": True}, check="delete-versions")
    ui.finish()
    ui.tab("Versions")
    ui.choose("Delete", "many/")
    ui.submit()
    ui.finish()
    assert set(versions(s3)) == {"ab", "z/1"}
    s3.create_multipart_upload(Bucket="files", Key="unfinished")
    ui.choose("Delete")
    ui.refused({"Also delete all of its objects and versions": True, "Type the bucket's name to confirm": "x"}, "match")
    ui.submit({"Type the bucket's name to confirm": "files"}, check="delete-bucket")
    ui.at("Buckets")
    ui.finish()
    assert s3.list_buckets()["Buckets"] == []


def test_emptying_a_bucket_names_and_keeps_locked_versions(ui, user):
    s3 = user.s3()
    s3.create_bucket(Bucket="files", ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket="files", Key="held", Body=b"x", ObjectLockLegalHoldStatus="ON")
    s3.put_object(Bucket="files", Key="free", Body=b"x")
    ui.goto("/buckets/files")
    ui.choose("Empty")
    ui.submit({"Type the bucket's name to confirm": "files"})
    expect(failures(ui)).to_contain_text(["held"])
    assert versions(s3) == ["held"]


def test_a_folder_upload_has_one_total_one_question_and_a_retry(ui, user, s3, tmp_path):
    names = [f"trip/day/{number:02}" for number in range(20)]
    (tmp_path / "trip/day").mkdir(parents=True)
    for name in names:
        (tmp_path / name).write_text("new")
    fill(user, names[:16])
    deny(s3, "s3:PutObject", names[19])
    ui.goto("/buckets/files")
    with ui.page.expect_file_chooser() as chooser:
        ui.press("Upload folder")
    chooser.value.set_files(tmp_path / "trip")
    for text in ("3 / 20", "16 files already exist", "1 failed"):
        expect(ui.page.locator(".upload")).to_contain_text(text)
    ui.check("upload-question")
    ui.page.get_by_role("button", name="Replace all").click()
    expect(failures(ui)).to_contain_text([names[19]])
    s3.delete_bucket_policy(Bucket="files")
    retry(ui)
    assert [read(s3, name) for name in names] == [b"new"] * 20


def test_a_pdf_opens_in_the_browsers_viewer_and_never_as_a_page(ui, s3):
    pdf = b"%PDF-1.1\n1 0 obj<</Type/Catalog/Pages 2 0 R>>endobj 2 0 obj<</Type/Pages/Kids[3 0 R]/Count 1>>endobj "
    pdf += b"3 0 obj<</Type/Page/Parent 2 0 R/MediaBox[0 0 99 99]>>endobj trailer<</Root 1 0 R>>"
    for body in (b"<html><script>top.ran = 1</script>", pdf):
        s3.put_object(Bucket="files", Key="a.pdf", Body=body, ContentType="application/pdf; x=, text/html")
        ui.goto("/buckets/files/object?key=a.pdf")
        until(lambda: ui.page.title() and any(it.url.startswith("chrome-ext") for it in ui.page.frames), "the viewer")
        assert ui.page.evaluate("window.ran") is None
    served = ui.page.request.get(ui.cloud.url + ui.main.locator("iframe").get_attribute("src")).headers
    assert served["content-type"] == "application/pdf" and served["content-security-policy"].startswith("sandbox;")
    ui.check("pdf")


def test_names_are_trimmed_or_refused(ui, user):
    ui.press("Create bucket")
    ui.submit({"Name": "files "})
    ui.press("Create folder")
    ui.refused({"Name": " "}, "required")
    ui.refused({"Name": ".."}, "cannot be blank")
    assert keys(user) == []


def test_journey_from_an_emptied_folder_to_its_earlier_versions(remote_cloud, open_browser):
    cloud = remote_cloud()
    s3, names = cloud.admin.s3(), ["work/a", "work/before versioning", "work/deep/b"]
    s3.create_bucket(Bucket="files")
    fill(cloud.admin, [*names, "gone", "work/kept"])
    s3.put_bucket_versioning(**VERSIONED)
    s3.put_object(Bucket="files", Key="work/a", Body=b"newest")
    for key in [*names, "work/a", "gone", "work/kept"]:
        s3.delete_object(Bucket="files", Key=key)
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.follow("files")
    ui.tab("Versions")
    ui.choose("Restore deleted objects", "work/")
    s3.put_object(Bucket="files", Key="work/kept", Body=b"again")
    ui.submit({"Deleted": "In the last hour"}, check="undelete")
    ui.finish()
    assert (ui.clicks, ui.forms) == (5, 1)
    assert [read(s3, key).decode() for key in keys(cloud.admin)] == ["newest", *names[1:], "again"]
