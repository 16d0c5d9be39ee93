"""Logging in and out, projects, languages and small screens."""

import base64
import hmac
import re
import struct
import time

from cloud import MARKUP, User
from playwright.sync_api import expect


def passcode(seed):
    digest = hmac.digest(seed, struct.pack(">Q", int(time.time()) // 30), "sha1")
    return f"{(struct.unpack_from('>I', digest, digest[-1] & 15)[0] & 0x7FFFFFFF) % 1_000_000:06}"


def test_a_login_returns_to_the_requested_page_and_a_logout_ends_it(cloud, open_browser, user):
    ui = open_browser(cloud)
    ui.goto("/volumes")
    ui.check("login")
    ui.enter(user.name, "wrong")
    expect(ui.page.get_by_role("alert")).to_contain_text(re.compile("is wrong.*Request ID req-"))
    ui.check("login-refused")
    ui.enter(user.name, user.password)
    ui.at("Volumes")
    cookies = ui.page.context.cookies()
    ui.page.get_by_role("button", name=user.name).click()
    ui.page.get_by_role("button", name="Log out").click()
    ui.at("Log in")
    ui.page.context.add_cookies(cookies)
    ui.goto("/volumes")
    ui.at("Log in")


def test_a_user_of_another_domain_logs_in(cloud, open_browser, user):
    domain = cloud.admin.post("identity", "/domains", domain={"name": "Staff"})["domain"]["id"]
    cloud.admin.post("identity", "/users", user={"name": "grace", "password": "hopper", "domain_id": domain})
    ui = open_browser(cloud)
    ui.goto("/login")
    ui.page.get_by_label("Domain").fill("Staff")
    ui.enter("grace", "hopper")
    expect(ui.page.get_by_role("alert")).to_contain_text("not a member of any project")
    cloud.grant("grace", user.project, "member")
    ui.enter("grace", "hopper")
    expect(ui.page.locator(".project")).to_contain_text(user.project)


def test_a_second_factor_is_asked_for(cloud, open_browser, user):
    seed = b"twenty bytes of seed"
    credential = {"type": "totp", "user_id": user.id, "blob": base64.b32encode(seed).decode()}
    cloud.admin.post("identity", "/credentials", credential=credential)
    options = {"multi_factor_auth_enabled": True, "multi_factor_auth_rules": [["password", "totp"]]}
    cloud.admin.call("PATCH", "identity", f"/users/{user.id}", json={"user": {"options": options}})
    ui = open_browser(cloud)
    ui.goto("/login")
    for code, title in (("wrong", "Log in"), (passcode(seed), "Overview")):
        ui.enter(user.name, user.password)
        ui.page.get_by_label("One-time code").fill(code)
        ui.check("login-code")
        with ui.page.expect_navigation():
            ui.page.get_by_role("button", name="Log in").click()
        ui.at(title)


def test_an_expired_password_is_changed_at_login(start_cloud, open_browser):
    cloud = start_cloud({"identity.password_policy": {"change_on_first_use": True}})
    cloud.admin.post("identity", "/users", user={"name": "ada", "password": "first"})
    cloud.grant("ada", "admin", "member")
    ui = open_browser(cloud)
    ui.goto("/login")
    ui.enter("ada", "first")
    ui.page.get_by_label("New password").fill("second")
    ui.enter("ada", "first")
    ui.at("Overview")
    assert User(cloud, "ada", "second", "admin").token


def test_a_revoked_session_leads_to_the_login_page_by_itself(cloud, ui, user):
    ui.section("Volumes")
    cloud.admin.call("PATCH", "identity", f"/users/{user.id}", json={"user": {"password": "changed"}})
    expect(ui.page.get_by_text("Your session has expired")).to_be_visible()
    ui.enter(user.name, "changed")
    ui.at("Volumes")


def test_switching_the_project_changes_what_is_listed(cloud, ui, user):
    other = cloud.member()
    other.call("PUT", "object-store", "/theirs")
    cloud.grant(user.name, other.project, "member")
    ui.log_in(user)
    old_token = ui.page.locator("#shell").get_attribute("data-csrf")
    ui.page.locator(".project").click()
    expect(ui.dialog).to_be_visible()
    ui.check("switch-project")
    with ui.page.expect_navigation():
        ui.dialog.get_by_role("button", name=other.project).click()
    ui.section("Buckets")
    expect(ui.row("theirs")).to_be_visible()
    headers = {"Origin": cloud.url, "X-CSRF-Token": old_token}
    stale = ui.page.request.post(cloud.url + "/forms/buckets/create", headers=headers, form={"name": "stale"})
    assert stale.status == 403


def test_the_overview_shows_usage_against_quota_and_follows_changes(cloud, ui, user):
    cloud.admin.call("PUT", "block-storage", f"/os-quota-sets/{user.project_id}", json={"quota_set": {"gigabytes": 5}})
    user.post("block-storage", "/volumes", volume={"size": 4})
    expect(ui.main.locator(".meter", has_text="Capacity")).to_contain_text("4 GiB / 5 GiB")
    expect(ui.main.get_by_role("alert")).to_have_count(0)


def test_services_that_are_off_are_not_shown_and_an_old_folder_gains_the_dashboard(start_cloud, open_browser):
    off = dict.fromkeys(["dashboard", "compute", "network", "volume"])
    cloud = start_cloud({**off, "identity": {"admin_account": None}})
    assert cloud.url is None and cloud.admin.urls["object-store"].endswith(f"/AUTH_{cloud.admin.project_id}")
    cloud.down()
    cloud.kodiak("enable", "dashboard")
    cloud.up()
    ui = open_browser(cloud).log_in(cloud.admin)
    shown = set(ui.page.locator(".sidebar a").all_text_contents())
    assert {"Buckets", "Images"} <= shown and not {"Servers", "Volumes", "Networks", "Flavors"} & shown
    expect(ui.main.get_by_role("alert")).to_have_count(0)


def test_korean_follows_the_browser_and_preferences_are_kept(cloud, open_browser, user):
    ui = open_browser(cloud, locale="ko-KR")
    ui.goto("/login")
    ui.at("로그인")
    ui.page.get_by_role("button", name="English").click()
    ui.at("Log in")
    ui.log_in(user)
    ui.page.get_by_role("button", name="한국어").click()
    ui.at("개요")
    ui.check("korean")
    ui.page.get_by_role("button", name="밝은 테마와 어두운 테마 전환").click()
    ui.page.reload()
    expect(ui.page.locator("html")).to_have_css("color-scheme", "dark")


def test_a_phone_needs_no_sideways_scrolling(log_in, user):
    user.post("block-storage", "/volumes", volume={"size": 1, "name": f"a long name for a small screen {MARKUP}"})
    ui = log_in(user, viewport={"width": 375, "height": 700})
    for name in ("Overview", "Account", "Volumes"):
        ui.page.get_by_role("button", name="Main navigation").click()
        ui.section(name)
        assert ui.page.evaluate("document.documentElement.scrollWidth") == 375
        ui.check(f"phone-{name}")
    expect(ui.row("a long name").locator("[data-menu]")).to_be_in_viewport(ratio=1)
    expect(ui.main.get_by_role("cell", name="1 GiB")).to_have_css("white-space", "nowrap")
    ui.press("Create volume")
    ui.submit({"Name": "small", "Size (GiB)": 1}, check="phone-form")


def test_the_keyboard_alone_creates_and_deletes_a_bucket(ui, user):
    def activate(name):
        for _ in range(60):
            ui.page.keyboard.press("Tab")
            if ui.page.evaluate("document.activeElement.textContent.trim()") == name:
                return ui.page.keyboard.press("Enter")
        raise AssertionError(f"Tab never reaches {name}")

    activate("Buckets")
    ui.at("Buckets")
    activate("Create bucket")
    expect(ui.dialog.get_by_label("Name")).to_be_focused()
    ui.page.keyboard.type("typed\n")
    ui.at("typed")
    expect(ui.dialog).to_be_hidden()
    activate("Actions")
    for key in ("ArrowDown", "ArrowDown", "ArrowDown", "Enter"):
        ui.page.keyboard.press(key)
    expect(ui.dialog.get_by_role("button", name="Cancel")).to_be_focused()
    activate("Delete")
    ui.at("Buckets")
    assert user.get("object-store", "", format="json") == []
