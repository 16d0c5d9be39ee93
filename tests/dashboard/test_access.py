"""Keys, credentials, client files, the password, and the commands that forms show."""

import pytest
from cloud import MARKUP
from playwright.sync_api import expect

AWKWARD = f"--it's $(touch pwned) `id` {{name}} && \\ * {MARKUP}"


def test_an_s3_key_works_until_it_is_deleted(ui, user):
    ui.section("S3 keys")
    ui.check("s3-keys-empty")
    ui.press("Create S3 key")
    ui.send()
    key = ui.revealed("Access key"), ui.revealed("Secret key")
    ui.check("s3-key")
    ui.close()
    expect(ui.page.get_by_text(key[1])).to_have_count(0)
    expect(ui.main.locator("th").first).to_have_text("Access key")
    ui.check("s3-keys")
    s3 = user.s3(key)
    assert s3.list_buckets()["Buckets"] == []
    ui.choose("Show secret", key[0])
    ui.send()
    assert ui.revealed("Secret key") == key[1]
    ui.close()
    ui.choose("Delete", key[0])
    ui.submit()
    with pytest.raises(s3.exceptions.ClientError):
        s3.list_buckets()


def test_an_application_credentials_file_logs_in(ui, user, shell, tmp_path):
    ui.section("App credentials")
    ui.check("credentials-empty")
    ui.press("Create credential")
    ui.send({"Name": MARKUP, "Expires in": "30 days"})
    (tmp_path / "clouds.yaml").write_text(ui.revealed("clouds.yaml"))
    ui.close()
    ui.check("credentials")
    assert shell("openstack --os-cloud kodiak token issue -f value -c project_id").strip() == user.project_id
    ui.choose("Delete", MARKUP)
    ui.submit()
    assert user.get("identity", f"/users/{user.id}/application_credentials")["application_credentials"] == []


def test_the_downloaded_files_and_the_shown_commands_work(ui, user, shell, tmp_path):
    ui.section("Account")
    ui.check("account")
    for link in ui.main.get_by_role("link", name="Download").all():
        with ui.page.expect_download() as download:
            link.click()
        download.value.save_as(tmp_path / download.value.suggested_filename)
    assert user.password not in (tmp_path / "clouds.yaml").read_text() + (tmp_path / "openrc").read_text()
    issued = shell("openstack --os-cloud kodiak token issue -f value -c user_id", OS_PASSWORD=user.password)
    assert issued.strip() == user.id

    ui.section("Volumes")
    ui.press("Create volume")
    ui.fill({"Name": AWKWARD, "Size (GiB)": 1, "Description": AWKWARD})
    shell(f". ./openrc && {ui.command()}", stdin=user.password + "\n")
    assert user.find("block-storage", "volumes", AWKWARD)["description"] == AWKWARD
    ui.close()

    user.call("PUT", "object-store", "/files")
    ui.goto("/buckets/files")
    ui.press("Create folder")
    ui.fill({"Name": AWKWARD})
    access, secret = user.key()
    shell(ui.command(), AWS_ENDPOINT_URL=user.urls["s3"], AWS_ACCESS_KEY_ID=access, AWS_SECRET_ACCESS_KEY=secret)
    assert [it["name"] for it in user.get("object-store", "/files", format="json")] == [AWKWARD + "/"]
    assert not (tmp_path / "pwned").exists()


def test_a_command_keeps_a_cleared_field_and_breaks_only_between_words(ui, user):
    user.post("network", "/networks", network={"name": "backend", "description": "old"})
    ui.section("Networks")
    ui.choose("Edit", "backend")
    for length in range(1, 60, 4):
        ui.fill({"Name": "n" * length})
        heights = ui.dialog.locator(".command code span").evaluate_all("all => all.map(it => it.offsetHeight)")
        assert len(set(heights)) == 1
    ui.submit({"Name": "backend", "Description": ""})
    assert "--description '' " in ui.commands[-1]
    assert user.find("network", "networks", "backend")["description"] == ""
    ui.choose("Edit", "backend")
    ui.submit()
    assert "--description" not in ui.commands[-1]


def test_a_user_changes_their_password(ui, user):
    ui.section("Account")
    ui.press("Change password")
    ui.refused(
        {"Current password": "wrong", "New password": "new one", "Repeat the new password": "other"}, "not match"
    )
    ui.refused({"Repeat the new password": "new one"}, "current password is wrong")
    assert "new one" not in ui.command()
    ui.submit({"Current password": user.password})
    ui.at("Log in")
    assert (user.authenticate().status_code, user.authenticate("new one").status_code) == (401, 201)
