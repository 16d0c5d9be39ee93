"""A new user's first minutes. This is the part that `make test` runs."""

from by_key import Client, limited_key, new_bucket, root_key, start
from playwright.sync_api import expect


def test_the_printed_login_shows_the_printed_keys_buckets(start_cloud, open_browser, tmp_path):
    cloud = start_cloud()
    first = cloud.printed.split("\n\n")[1]
    assert first.startswith(f"Dashboard  {cloud.url}") and cloud.admin.password in first
    s3 = cloud.admin.s3((cloud.endpoints["s3"]["access_key"], cloud.endpoints["s3"]["secret_key"]))
    s3.create_bucket(Bucket="photos")

    ui = open_browser(cloud).log_in(cloud.admin)
    ui.check("overview-empty")
    ui.section("Buckets")
    ui.follow("photos")
    (tmp_path / "hello.txt").write_text("hello")
    ui.upload(tmp_path / "hello.txt")
    expect(ui.row("hello.txt")).to_contain_text("5 B")
    assert s3.get_object(Bucket="photos", Key="hello.txt")["Body"].read() == b"hello"

    ui.section("Volumes")
    ui.press("Create volume")
    ui.submit({"Name": "data", "Size (GiB)": 1})
    expect(ui.row("data")).to_contain_text("Available")
    assert cloud.admin.find("block-storage", "volumes", "data")["size"] == 1

    for name in ui.page.locator(".sidebar a:not(.brand)").all_text_contents():
        ui.section(name)
        expect(ui.main.get_by_role("alert")).to_have_count(0)
        ui.check_fit()


def test_a_store_without_identity_has_a_login_by_key(new_node):
    node = start(new_node())
    bucket = new_bucket(node, "hello")
    Client(node).log_in(root_key(node)).ok("GET", "/health")

    limited = Client(node).log_in(limited_key(node, bucket))
    assert "hello" in limited.ok("GET", f"/buckets/{bucket}").text
    assert limited.status("GET", "/health") == 403
