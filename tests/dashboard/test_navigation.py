"""The project in the URL, the life of a login, search, names and roles."""

import re

import requests
from browser import Dashboard
from cloud import MARKUP, User, until
from playwright.sync_api import expect
from test_objects import keys


def test_each_tab_stays_in_its_project(cloud, ui, user, tmp_path):
    other = cloud.member()
    for owner, key in ((user, "mine"), (other, "theirs")):
        owner.call("PUT", "object-store", "/files")
        owner.call("PUT", "object-store", f"/files/{key}")
    cloud.grant(user.name, other.project, "member")
    ui.goto("/buckets/files")
    expect(ui.page).to_have_url(f"{cloud.url}/p/{user.project_id}/buckets/files")
    second = Dashboard(ui.page.context.new_page(), cloud)
    second.goto("/")
    second.page.locator(".project").click()
    with second.page.expect_navigation():
        second.dialog.get_by_role("button", name=other.project).click()
    second.follow("files")
    expect(second.row("theirs")).to_be_visible()
    (tmp_path / "new").touch()
    ui.upload(tmp_path / "new")
    ui.page.reload()
    expect(ui.main.locator("tbody .name")).to_have_text(["mine", "new"])
    assert keys(other) == ["theirs"]
    role = cloud.admin.find("identity", "roles", "member")["id"]
    cloud.admin.call("DELETE", "identity", f"/projects/{other.project_id}/users/{user.id}/roles/{role}")
    second.at("Log in")
    ui.section("Volumes")


def test_every_link_and_form_names_the_project(cloud, log_in):
    ui = log_in(cloud.admin)
    links = ui.page.locator(".sidebar a").all()
    assert links
    for link in links:
        page = ui.page.request.get(cloud.url + link.get_attribute("href")).text()
        assert re.findall(rf'="/(?!p/{cloud.admin.project_id}/|assets/|login")[^"]*"', page) == [
            f'="/p/{cloud.admin.project_id}"'
        ]


def test_a_login_lasts_during_an_upload_and_ends_when_idle(start_cloud, open_browser, tmp_path):
    cloud = start_cloud({"identity": {"token_life": 10}})
    s3, held = cloud.admin.s3(), []
    s3.create_bucket(Bucket="files")
    files = [tmp_path / str(number) for number in range(6)]
    for file in files:
        file.touch()
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.follow("files")
    ui.page.route("**/data?*", lambda route: held.append(route) if len(held) < 3 else route.continue_())
    ui.page.locator("#files").set_input_files(files)
    later = User(cloud, "admin", cloud.admin.password, "admin")
    until(lambda: ui.page.title() and not later.call("GET", "identity", "/auth/projects", check=False).ok, "an expiry")
    for route in held:
        route.continue_()
    ui.finish()
    assert s3.list_objects_v2(Bucket="files")["KeyCount"] == 6
    ui.at("Log in")


def test_an_upload_continues_after_a_new_login(cloud, ui, user, s3, tmp_path):
    (tmp_path / "notes").touch()
    ui.goto("/buckets/files")
    ui.page.route("**/data?*", lambda route: (ui.page.context.clear_cookies(), route.abort()), times=1)
    ui.page.locator("#files").set_input_files(tmp_path / "notes")
    with ui.page.context.expect_page() as opened:
        ui.page.get_by_role("link", name="Log in in a new tab").click()
    expect(ui.page.get_by_role("button", name="Replace all")).to_be_hidden()
    ui.check("expired")
    Dashboard(opened.value, cloud).log_in(user).page.close()
    expect(ui.page.locator("#expired")).to_be_hidden()
    ui.page.get_by_role("button", name="Retry").click()
    ui.finish()
    assert keys(user) == ["notes"]
    assert requests.head(cloud.url + "/buckets/files/data?key=x", headers={"X-CSRF-Token": "0"}).status_code == 401


def test_ctrl_k_finds_pages_resources_and_objects(ui, user, s3):
    image = user.image(f"Golden {MARKUP}")
    s3.put_object(Bucket="files", Key="a/report")
    found = {"topol": "Topology", "olden": f"Golden {MARKUP}", "files/a/r": "report", image: f"Golden {MARKUP}"}
    for text, title in found.items():
        ui.page.keyboard.press("Control+k")
        ui.page.keyboard.type(text + "\n")
        ui.at(title)
    ui.page.get_by_role("button", name="Find a resource").click()
    ui.page.keyboard.type("l")
    expect(ui.dialog).to_contain_text("Golden")
    ui.check("search")


def test_a_reader_is_offered_no_change(cloud, log_in, user, s3):
    s3.put_object(Bucket="files", Key="report")
    user.post("block-storage", "/volumes", volume={"size": 1})
    reader = cloud.member()
    cloud.grant(reader.name, user.project, "reader")
    ui = log_in(reader)
    for path in ("", "volumes", "images", "flavors", "buckets/files?tab=settings", "buckets/files"):
        assert ui.goto(f"/p/{user.project_id}/{path}").ok
        expect(ui.main.locator("[data-form], [data-choose]")).to_have_count(0)
    with ui.page.expect_download():
        ui.choose("Download", "report")


def test_commands_and_errors_use_names_unless_they_are_ambiguous(ui, user):
    network = user.post("network", "/networks", network={"name": "office"})["network"]["id"]
    user.post("network", "/ports", port={"network_id": network})
    ui.goto(f"/networks/{network}")
    ui.choose("Delete")
    ui.refused({}, "“office”")
    assert ui.command() == "openstack network delete office"
    ui.close()
    user.post("network", "/networks", network={"name": "office"})
    ui.choose("Delete")
    ui.fill({})
    assert ui.command() == f"openstack network delete {network}"


def test_a_port_range_may_have_a_hyphen(ui, user):
    ui.section("Security groups")
    ui.choose("Add rule", "default")
    ui.submit({"Ports": "22-23"})
    assert "--dst-port 22:23" in ui.commands[-1]
    rules = user.all("network", "security-group-rules")
    assert (22, 23) in [(it["port_range_min"], it["port_range_max"]) for it in rules]
