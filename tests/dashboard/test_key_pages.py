"""The object store's pages with a login by S3 key, which reach the store only through S3."""

import html
import random
import re
import zipfile
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import requests
from by_key import Client, Key, allow, iam_key, new_bucket, root_key, start
from framework import Sandbox
from playwright.sync_api import expect

FILE = """
buckets:
  declared: {versioning: true, tags: {team: web}}
users:
  declared:
    keys: [{access_key: declared-key, secret_key: {env: SECRET}}]
roles:
  declared:
    trust: {Statement: [{Effect: Allow, Principal: {AWS: "arn:aws:iam::123456789012:root"}, Action: "sts:AssumeRole"}]}
end: true
"""


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        yield start(sandbox.new_node())


@pytest.fixture
def tab(node, open_browser):
    ui = open_browser(SimpleNamespace(url=node.endpoints()["dashboard"]))
    ui.goto("/")
    return ui


def enter(ui, key, title="Buckets"):
    ui.page.get_by_label("Access key").fill(key.access)
    ui.page.get_by_label("Secret key").fill(key.secret)
    ui.page.get_by_role("button", name="Log in").click()
    ui.at(title)
    ui.page.wait_for_load_state()


def test_an_administrator_manages_files_and_keys(node, tab, tmp_path):
    enter(tab, Key("nobody", "wrong"), "Log in")
    expect(tab.page.get_by_role("alert")).to_contain_text("secret key is wrong")
    tab.check("key-login")
    enter(tab, root_key(node))
    sections = ["Kodiak", "Overview", "Machines", "Buckets", "S3 keys", "Audit trail", "Health", "Activity"]
    expect(tab.page.locator(".sidebar a")).to_have_text(sections)

    tab.press("Create bucket")
    tab.submit({"Name": "photos"})
    tab.at("photos")
    tab.choose("Versioning")
    tab.submit({"Keep every version of each object": True})
    files = {"notes.txt": b"hello", "empty": b"", "large.bin": random.Random(1).randbytes(6 << 20)}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    tab.upload(*(tmp_path / name for name in files))
    with tab.page.expect_download() as download:
        tab.select(*files, action="Download ZIP")
    with zipfile.ZipFile(download.value.path()) as archive:
        assert {name: archive.read(name) for name in archive.namelist()} == files
    tab.finish()

    tab.choose("Rename", row="large.bin")
    tab.submit({"Name": "renamed.bin"})
    expect(tab.row("large.bin")).to_have_count(0)
    tab.choose("Restore deleted objects")
    tab.submit()
    expect(tab.row(".bin")).to_have_count(2)
    tab.check("key-objects")
    tab.press("Connect an application")
    assert tab.send({"Name": "gallery"}).ok
    application = Key(tab.revealed("Access key"), tab.revealed("Secret key"))
    tab.close()
    tab.follow("notes.txt")
    expect(tab.main).to_contain_text("hello")

    tab.section("S3 keys")
    expect(tab.row("gallery")).to_contain_text(application.access)
    tab.check("key-keys")
    tab.press("Get temporary credentials")
    assert tab.send().ok
    tab.close()
    tab.section("Health")
    tab.check("key-health")
    tab.section("Overview")
    expect(tab.main.get_by_role("region", name="Largest buckets").first).to_contain_text("photos")
    tab.check("key-overview")

    tab.page.locator(".topbar .user").click()
    tab.page.get_by_role("button", name="Log out").click()
    tab.at("Log in")
    enter(tab, application)
    expect(tab.page.locator(".sidebar a")).to_have_text(["Kodiak", "Buckets"])
    tab.follow("photos")
    node.cli("key", "revoke", application.access)
    tab.at("Log in")


def test_a_user_who_may_list_only_one_folder_opens_it_by_name(node, tab):
    bucket = new_bucket(node, "ada/notes")
    listing = allow("s3:ListBucket", bucket, StringLike={"s3:prefix": "ada/*"})
    enter(tab, iam_key(node, "ada", listing, allow("s3:*Object", f"{bucket}/ada/*")))
    expect(tab.main).to_contain_text("may not list the buckets")
    tab.check("key-no-buckets")
    tab.press("Open by name")
    tab.submit({"Bucket": bucket, "Folder": "ada"})
    tab.choose("Copy", row="notes")
    tab.submit({"Destination folder": "ada/old"})
    expect(tab.row("old/")).to_be_visible()
    tab.follow("notes")
    expect(tab.main.get_by_role("alert")).to_have_count(0)


def test_any_object_name_is_signed_listed_shared_and_deleted(node):
    bucket = new_bucket(node)
    client = Client(node).log_in(root_key(node))
    keys = ["a b+c%2F&=?#", "한글/é", "..", "a/../b", "a//b", "/lead", "line\nbreak\x01", "back\\slash*'"]
    for key in keys:
        client.ok("PUT", f"/buckets/{bucket}/data", params={"key": key}, data=key.encode())
        assert client.ok("GET", f"/buckets/{bucket}/data", params={"key": key}).content == key.encode()
        client.ok("GET", f"/buckets/{bucket}/object", params={"key": key})
        shared = client.ok("POST", "/forms/objects/share", params={"id": bucket, "key": key}, data={"seconds": 3600})
        (link,) = re.findall(r"<code>(http.*?)</code>", shared.json()["dialog"])
        assert requests.get(html.unescape(link)).content == key.encode()
    assert [it["Key"] for it in node.s3().list_objects_v2(Bucket=bucket)["Contents"]] == sorted(keys)

    step = {"operation": "delete", "item": "f", "marker": "", "is_dry_run": False}
    client.ok("POST", f"/buckets/{bucket}/batch", json=step)
    client.ok("POST", f"/forms/buckets/delete?id={bucket}", data={"none": ""})


def test_listings_continue_past_s3s_limit(node):
    bucket = new_bucket(node)
    swift = node.swift()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: swift("PUT", f"/{bucket}/{number:04}/a"), range(1003)))
    node.s3().put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    swift("PUT", f"/{bucket}/0999/a")

    client = Client(node).log_in(root_key(node))
    for operation, count in [("delete", 1003), ("delete_versions", 1004)]:
        step = {"operation": operation, "item": "f", "marker": "", "is_dry_run": True}
        assert client.ok("POST", f"/buckets/{bucket}/batch", json=step).json()["count"] == count
    for query in ("after=0999/", "tab=versions&after=/0999/"):
        page = client.ok("GET", f"/buckets/{bucket}?{query}").text
        assert re.findall(r"<span>(\d{4})/</span>", page) == ["1000", "1001", "1002"]


def test_emptying_continues_after_a_deleted_null_version(node):
    """A step deletes 200 versions, so the first one ends between the two of `z`."""
    bucket = new_bucket(node, *map(str, range(199)))
    s3 = node.s3()
    for status in ("Enabled", "Suspended"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
        s3.put_object(Bucket=bucket, Key="z", Body=b"")

    client = Client(node).log_in(root_key(node))
    step = {"operation": "delete_versions", "item": "f", "marker": "", "is_dry_run": False}
    while step["marker"] is not None:
        step["marker"] = client.ok("POST", f"/buckets/{bucket}/batch", json=step).json()["marker"]
    assert "Versions" not in s3.list_object_versions(Bucket=bucket)


def test_change_access_never_publishes_the_listing(node):
    bucket = new_bucket(node, "a")
    client = Client(node).log_in(root_key(node))
    url = f"{node.endpoints()['s3']['url']}/{bucket}"
    node.s3().put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert ">Public<" in client.ok("GET", f"/buckets/{bucket}").text

    for fields, status in [({"none": ""}, 403), ({"public": "true"}, 200), ({"none": ""}, 403)]:
        client.ok("POST", f"/forms/buckets/access?id={bucket}", data=fields)
        assert [requests.get(url).status_code, requests.get(f"{url}/a").status_code] == [403, status]
    assert client.status("POST", "/forms/buckets/create", data={"name": bucket}) == 409


def check_marks(ui, node, name):
    file = node.folder / "store.yaml"
    file.write_text(FILE)
    node.cli("apply", file, SECRET="k3Vq8zLr1xWp7TnB")
    manual = new_bucket(node)
    iam_key(node, manual)

    ui.goto("/buckets")
    expect(ui.row("declared")).to_contain_text("kodiak apply")
    expect(ui.row(manual)).not_to_contain_text("kodiak apply")
    ui.check(f"{name}-buckets")
    ui.follow("declared")
    ui.tab("Settings")
    expect(ui.main).to_contain_text("these settings: tags, versioning")
    ui.choose("Versioning")
    expect(ui.dialog).to_contain_text("undoes your change")
    ui.check(f"{name}-form")
    ui.close()
    ui.choose("Change access")
    ui.fill({})
    expect(ui.dialog).not_to_contain_text("kodiak apply")
    ui.close()

    ui.section("S3 keys")
    for entities in ("IAM roles", "IAM users"):
        ui.tab(entities)
        expect(ui.row("declared")).to_contain_text("kodiak apply")
    expect(ui.row(manual)).not_to_contain_text("kodiak apply")
    ui.follow("declared")
    expect(ui.main).to_contain_text("undoes your change")
    expect(ui.row("declared-key")).to_contain_text("kodiak apply")
    ui.check(f"{name}-user")


def test_what_the_file_declares_is_marked(node, tab):
    enter(tab, root_key(node))
    check_marks(tab, node, "key-declared")


def test_a_login_by_password_shows_the_same_marks(new_node, open_browser):
    node = new_node().up("--services", "dashboard")
    ui = open_browser(SimpleNamespace(url=node.endpoints()["dashboard"]))
    ui.log_in(SimpleNamespace(name="admin", password=node.endpoints()["identity"]["password"]))
    check_marks(ui, node, "declared")
