"""Connecting an application to a bucket, and the keys page."""

import datetime
import json
import os

import pytest
import requests
from botocore.exceptions import ClientError
from cloud import KODIAK, MARKUP
from playwright.sync_api import expect


@pytest.fixture(autouse=True)
def bucket(user):
    user.call("PUT", "object-store", "/files")
    user.call("PUT", "object-store", "/files/logs/a", data=b"a")


def connect(ui, fields):
    ui.goto("/buckets/files")
    ui.press("Connect an application")
    response = ui.send(fields)
    assert response.ok, response.text()
    return ui.revealed("Access key"), ui.revealed("Secret key")


def listed(user):
    return requests.get(user.urls["s3"] + "/?kodiak-keys", headers={"Authorization": f"Bearer {user.token}"}).json()


def refusal(call, key="logs/a"):
    with pytest.raises(ClientError) as caught:
        call(Bucket="files", Key=key)
    return caught.value.response["Error"]["Code"]


def test_the_form_and_its_command_create_the_same_key(ui, user, shell):
    name = f"--it's $(id) {MARKUP}"
    app = user.s3(connect(ui, {"Name": name, "Permissions": "Read only", "Expires in": "7 days", "Prefix": "logs/"}))
    assert app.get_object(Bucket="files", Key="logs/a")["Body"].read() == b"a"
    assert refusal(app.put_object) == refusal(app.get_object, "other") == "AccessDenied"
    access, secret = user.key()
    variables = {"KODIAK": os.path.abspath(KODIAK), "AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret}
    shell(f'kodiak() {{ "$KODIAK" "$@"; }}; {ui.commands[-1]}', **variables)
    keys = listed(user)
    assert [(it["description"], it["prefix"], it["read_only"]) for it in keys] == [(name, "logs/", True)] * 2
    for key in keys:
        life = datetime.datetime.fromisoformat(key["expires"]) - datetime.datetime.fromisoformat(key["created"])
        assert abs(life - datetime.timedelta(days=7)) < datetime.timedelta(minutes=1)


def test_rclone_uploads_with_the_shown_file(ui, user, shell, tmp_path):
    connect(ui, {"Name": "sync", "Expires in": "Never"})
    (tmp_path / "rclone.conf").write_text(ui.revealed("rclone.conf"))
    shell("echo hello > note && rclone --config rclone.conf copy note kodiak:files")
    assert user.call("GET", "object-store", "/files/note").text == "hello\n"
    assert "expires" not in listed(user)[0]


def test_keys_outlive_an_everyday_key_but_not_their_parent(ui, user):
    everyday, _ = user.key()
    revoked, kept = (user.s3(connect(ui, {"Name": name})) for name in (f"old {MARKUP}", "current"))
    ui.close()
    ui.section("S3 keys")
    expect(ui.row("Parent of your limited keys")).to_have_count(1)
    ui.check("limited-keys")
    for action, row in (("Delete", everyday), ("Revoke", "old ")):
        ui.choose(action, row)
        ui.submit()
        expect(ui.row(row)).to_have_count(0)
    assert refusal(revoked.get_object) == "InvalidAccessKeyId"
    kept.put_object(Bucket="files", Key="b")
    ui.choose("Delete", "Parent of your limited keys")
    expect(ui.dialog).to_contain_text("loses its access")
    ui.submit()
    user.s3(connect(ui, {"Name": "later"})).head_bucket(Bucket="files")
    assert refusal(kept.get_object) == "InvalidAccessKeyId"


def test_a_key_ends_with_its_users_role(cloud, ui, user):
    app = user.s3(connect(ui, {"Name": "app"}))
    app.head_bucket(Bucket="files")
    role = cloud.admin.find("identity", "roles", "member")["id"]
    cloud.admin.call("DELETE", "identity", f"/projects/{user.project_id}/users/{user.id}/roles/{role}")
    assert refusal(app.get_object) == "InvalidAccessKeyId"


def test_readers_and_other_projects_cannot_manage_keys_or_policies(cloud, ui, user, log_in):
    access, _ = connect(ui, {"Name": "app"})
    reader = cloud.member("reader", project=f"z {user.id}")
    cloud.grant(reader.name, user.project, "reader")
    for other, status in ((reader, 403), (cloud.member(), 404)):
        tab = log_in(other)
        tab.section("S3 keys")
        expect(tab.row(access).or_(tab.main.get_by_role("alert"))).to_have_count(0)
        for form in (
            f"s3-keys/delete_limited?id={access}",
            "buckets/connect_application?id=files",
            "bucket-settings/common_policies?id=files",
        ):
            headers = {"Origin": cloud.url, "X-CSRF-Token": tab.page.locator("#shell").get_attribute("data-csrf")}
            fields = {"name": "app", "permissions": "write", "days": "7", "public": "true"}
            url = tab.page.url.removesuffix("s3-keys") + f"forms/{form}"
            assert tab.page.request.post(url, headers=headers, form=fields).status == status, form
    assert [it["access_key"] for it in listed(user)] == [access]


def test_the_page_lists_the_keys_of_the_command_line_and_the_configuration(start_cloud, open_browser):
    cloud = start_cloud()
    cloud.kodiak("bucket", "create", "files")
    key = json.loads(cloud.kodiak("key", "create", "--bucket", "files", "--json"))
    cloud.kodiak("key", "create", "--bucket", "files", "--name", "brief", "--expires", "5s")
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.section("S3 keys")
    expect(ui.row("brief")).to_contain_text("Expired")
    expect(ui.row(cloud.endpoints["s3"]["access_key"])).to_be_visible()
    configured = requests.get(cloud.url + "/admin/v1/keys", headers={"X-Auth-Token": cloud.admin.token}).text
    assert cloud.endpoints["s3"]["secret_key"] not in ui.page.content() + configured
    ui.check("all-keys")
    ui.choose("Revoke", key["access_key"])
    ui.submit()
    assert refusal(cloud.admin.s3((key["access_key"], key["secret_key"])).get_object) == "InvalidAccessKeyId"
