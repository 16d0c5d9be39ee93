"""From login to an application's first upload, from another machine over HTTPS."""

from playwright.sync_api import expect


def test_an_application_uploads_after_two_forms(remote_cloud, open_browser, shell):
    cloud = remote_cloud()
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.section("Buckets")
    ui.press("Create bucket")
    ui.submit({"Name": "photos"})
    ui.at("photos")
    ui.press("Connect an application")
    ui.send({"Name": "gallery"}, check="connect-application")
    settings = ui.revealed("Shell")
    ui.check("connect-application-settings")
    ui.dialog.get_by_role("button", name="Done").click()
    assert (ui.forms, ui.clicks) == (2, 6)

    def application(command):
        return shell(settings + command, AWS_CA_BUNDLE=str(cloud.ca), AWS_EC2_METADATA_DISABLED="true")

    assert f"AWS_ENDPOINT_URL={cloud.url.rpartition(':')[0]}:" in settings and "https://" in settings
    application("echo hello | aws s3 cp - s3://photos/first.txt")
    expect(ui.row("first.txt")).to_contain_text("6 B")
    cloud.kodiak("bucket", "create", "payroll")
    assert "AccessDenied" in application("! aws s3 ls s3://payroll 2>&1")
