"""Buckets and objects."""

import base64
import io
import random
import tarfile
from urllib.parse import quote

import pytest
import requests
from cloud import MARKUP, until
from playwright.sync_api import expect

PIXEL = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
DROP = """([name, text]) => {
    const dataTransfer = new DataTransfer();
    dataTransfer.items.add(new File([text], name, {type: "text/plain"}));
    document.querySelector("#main").dispatchEvent(new DragEvent("drop", {dataTransfer, bubbles: true}));
}"""


def read(s3, key):
    return s3.get_object(Bucket="files", Key=key)["Body"].read()


def keys(user, bucket="files"):
    return [entry["name"] for entry in user.get("object-store", f"/{bucket}", format="json")]


def fill(user, names):
    """Stores objects whose content is their key."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.size = len(name.encode())
            tar.addfile(entry, io.BytesIO(name.encode()))
    assert "201 Created" in user.call("PUT", "object-store", "/files?extract-archive=tar", data=archive.getvalue()).text


def public_link(ui):
    return ui.main.locator(".code", has_text="Public link").locator("code")


def share(ui, row):
    ui.choose("Share link", row)
    ui.send({"Expires in": "1 hour"})
    link = ui.revealed("Link")
    ui.close()
    return link


def test_a_bucket_is_created_filled_and_deleted(ui, user):
    ui.section("Buckets")
    ui.check("buckets-empty")
    ui.press("Create bucket")
    ui.refused({"Name": "Not Valid"}, "lowercase")
    ui.submit({"Name": "files"})
    ui.at("files")
    ui.check("objects-empty")
    ui.press("Create folder")
    ui.submit({"Name": MARKUP})
    ui.follow(f"{MARKUP}/")
    ui.page.evaluate(DROP, [f"메모 {MARKUP}", f"dropped {MARKUP}"])
    ui.follow(f"메모 {MARKUP}")
    expect(ui.main.locator("pre")).to_have_text(f"dropped {MARKUP}")
    assert read(user.s3(), f"{MARKUP}/메모 {MARKUP}") == f"dropped {MARKUP}".encode()
    with ui.page.expect_download() as download:
        ui.main.get_by_role("link", name="Download").click()
    assert download.value.path().read_text() == f"dropped {MARKUP}"
    ui.follow("files")
    ui.choose("Delete")
    ui.refused({}, "not empty")
    ui.check("delete-refused")
    ui.close()
    ui.choose("Delete", MARKUP)
    ui.submit()
    ui.finish()
    assert keys(user) == []
    ui.choose("Delete")
    ui.submit()
    ui.at("Buckets")
    assert user.get("object-store", "", format="json") == []


def test_a_listing_is_paged_and_searched_by_prefix(ui, user, s3):
    logs = [f"log-{number:04}" for number in range(1050)]
    fill(user, [*logs, "a/1", "a/2", "log-0500/1", "z/1"])
    ui.goto("/buckets/files")
    order = ["a/", "log-0500/", *logs[:998], "z/", *logs[998:]]
    for first in range(0, len(order), 100):
        if first:
            ui.main.get_by_role("link", name="Next").click()
        expect(ui.main.locator("tbody .name")).to_have_text(order[first : first + 100])
    ui.check("objects")
    ui.main.get_by_role("link", name="Previous").click()
    expect(ui.main.locator("tbody .name").first).to_have_text(order[900])
    ui.page.get_by_role("searchbox").fill("log-104")
    ui.page.keyboard.press("Enter")
    expect(ui.main.locator("tbody tr")).to_have_count(10)


def uploads(s3):
    return s3.list_multipart_uploads(Bucket="files").get("Uploads", [])


def test_a_large_file_goes_in_parts(ui, user, s3, tmp_path):
    file = tmp_path / "large 100%.mp4"
    ui.goto("/buckets/files")
    for seed in (1, 2):
        file.write_bytes(random.Random(seed).randbytes((10 << 20) + 1))
        ui.upload(file, replace=seed == 2)
        assert read(s3, file.name) == file.read_bytes()
    found = s3.head_object(Bucket="files", Key=file.name)
    assert found["ETag"].endswith('-3"') and found["ContentType"] == "video/mp4" and uploads(s3) == []
    assert requests.get(share(ui, file.name)).content == file.read_bytes()
    ui.choose("Change access")
    ui.submit({"Anyone with a link can read the objects": True})
    ui.follow(file.name)
    assert requests.get(public_link(ui).text_content()).content == file.read_bytes()


@pytest.mark.parametrize("ending", ["cancel", "leave"])
def test_an_abandoned_upload_leaves_nothing(ui, user, s3, tmp_path, ending):
    (tmp_path / "large.bin").write_bytes(bytes(15 << 20))
    ui.goto("/buckets/files")
    ui.page.route("**/parts?*part=2", lambda route: None)
    with ui.page.expect_request("**/parts?*part=2"):
        ui.page.locator("#files").set_input_files(tmp_path / "large.bin")
    expect(ui.page.locator(".upload")).to_contain_text("33%")
    assert len(uploads(s3)) == 1
    if ending == "cancel":
        ui.section("Buckets")
        ui.check("uploading")
        ui.page.locator(".upload").get_by_role("button", name="Cancel").click()
    else:
        ui.page.on("dialog", lambda question: question.accept())
        ui.goto("/")
    until(lambda: not uploads(s3), "the upload to be aborted")
    assert keys(user) == []


def test_replacing_an_object_asks_first(ui, s3, tmp_path):
    s3.put_object(Bucket="files", Key="notes.txt", Body=b"old")
    (tmp_path / "notes.txt").write_text("new")
    ui.goto("/buckets/files")
    ui.page.locator("#files").set_input_files(tmp_path / "notes.txt")
    expect(ui.page.locator(".upload")).to_contain_text("notes.txt already exists")
    ui.page.get_by_role("button", name="Skip").click()
    expect(ui.page.locator(".upload")).to_have_count(0)
    assert read(s3, "notes.txt") == b"old"


def test_versions_are_listed_restored_and_deleted(ui, user, s3, tmp_path):
    ui.goto("/buckets/files")
    ui.choose("Versioning")
    ui.submit({"Keep every version of each object": True})
    large = random.Random(3).randbytes(2 << 20)
    (tmp_path / "report").write_bytes(large)
    ui.upload(tmp_path / "report")
    s3.put_object(Bucket="files", Key="report", Body=b"second")
    ui.choose("Delete", "report")
    ui.submit()
    assert keys(user) == []
    ui.tab("Versions")
    expect(ui.row("report")).to_have_count(3)
    ui.follow("report")
    ui.check("versions")
    ui.choose("Restore", "2 MiB")
    ui.submit()
    assert read(s3, "report") == large
    versions = s3.list_object_versions(Bucket="files")["Versions"]
    assert [(it["Size"], it["IsLatest"]) for it in versions] == [(2 << 20, True), (6, False), (2 << 20, False)]
    ui.choose("Delete", "6 B")
    ui.submit()
    assert 6 not in [it["Size"] for it in s3.list_object_versions(Bucket="files")["Versions"]]
    assert read(s3, "report") == large
    ui.choose("Delete", "Current version")
    ui.submit()
    assert s3.list_object_versions(Bucket="files")["Versions"] == versions[2:]


@pytest.mark.parametrize("size, encryption", [(7, "AES256"), (11 << 20, "aws:kms")], ids=["whole", "in parts"])
def test_a_restored_version_keeps_its_metadata_tags_and_encryption(ui, s3, size, encryption):
    where, body = {"Bucket": "files", "Key": "a b+ü?.txt"}, random.Random(4).randbytes(size)
    kept = {"ContentType": "text/x", "CacheControl": "no-cache", "ContentEncoding": "br", "Metadata": {"by": "ada"},
            "WebsiteRedirectLocation": "/next", "ServerSideEncryption": encryption}
    s3.put_object(Body=body, Tagging="a%20b=c%2Bd&e=", **where, **kept)
    s3.put_bucket_versioning(Bucket="files", VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Body=b"second", **where)
    ui.goto("/buckets/files?tab=versions")
    ui.choose("Restore", "Earlier version")
    ui.submit()
    current = s3.get_object(**where)
    assert {name: current.get(name) for name in kept} == kept and current["Body"].read() == body
    assert s3.get_object_tagging(**where)["TagSet"] == [{"Key": "a b", "Value": "c+d"}, {"Key": "e", "Value": ""}]
    versions = s3.list_object_versions(Bucket="files")["Versions"]
    assert [it["Size"] for it in versions] == [size, 6, size]
    assert (versions[0]["VersionId"], versions[2]["VersionId"]) == (current["VersionId"], "null")
    assert "Uploads" not in s3.list_multipart_uploads(Bucket="files")


def test_a_large_upload_does_not_bypass_legacy_versioning(ui, user, s3, tmp_path):
    s3.put_object(Bucket="files", Key="large.bin", Body=b"old")
    user.call("PUT", "object-store", "/archive")
    user.call("POST", "object-store", "/files", headers={"X-History-Location": "archive"})
    (tmp_path / "large.bin").write_bytes(bytes(2 << 20))
    ui.goto("/buckets/files")
    ui.upload(tmp_path / "large.bin", replace=True)
    until(lambda: read(s3, "large.bin") == bytes(2 << 20), "the new content")
    (archived,) = s3.list_objects_v2(Bucket="archive")["Contents"]
    assert s3.get_object(Bucket="archive", Key=archived["Key"])["Body"].read() == b"old"


def test_links_are_public_or_signed(ui, user, s3):
    key = f"a b/사진 {MARKUP}%2F+?#.png"
    s3.put_object(Bucket="files", Key=key, Body=PIXEL, ContentType="image/png", Metadata={"note": MARKUP})
    ui.goto(f"/buckets/files/object?key={quote(key, safe='')}")
    until(lambda: ui.main.locator(".preview img").evaluate("image => image.naturalWidth"), "the preview")
    link = share(ui, None)
    plain = link.split("?")[0]
    assert requests.get(link).content == PIXEL
    assert requests.get(link.replace("expires=", "expires=1")).status_code == 401
    for is_public, status in ((True, 200), (False, 401)):
        ui.goto("/buckets/files")
        ui.choose("Change access")
        ui.submit({"Anyone with a link can read the objects": is_public})
        assert requests.get(plain).status_code == status
        ui.goto(f"/buckets/files/object?key={quote(key, safe='')}")
        shown = public_link(ui).all_text_contents()
        assert [requests.get(it).content for it in shown] == [PIXEL] * is_public
    ui.check("object")


@pytest.mark.parametrize("key", ["..", "a/../victim", "a//b", "./victim", "victim/"])
def test_a_key_with_dots_or_slashes_addresses_only_itself(ui, user, s3, key):
    for name in (key, "victim"):
        s3.put_object(Bucket="files", Key=name, Body=name.encode(), ContentType="text/plain")
    ui.goto(f"/buckets/files/object?key={quote(key, safe='')}")
    expect(ui.main.locator("pre")).to_have_text(key)
    assert requests.get(share(ui, None)).text == key
    ui.choose("Delete")
    ui.submit()
    assert keys(user) == ["victim"]
