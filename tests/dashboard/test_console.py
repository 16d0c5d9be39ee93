"""The console, the log and the charts of a real guest."""

import os
import re
import shlex
import shutil
import string
from pathlib import Path

from cloud import until
from playwright.sync_api import expect


def test_typing_in_the_console_reaches_the_guest(start_cloud, open_browser):
    cloud = start_cloud()
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.section("Images")
    ui.press("Upload image")
    ui.fill({"File": Path(os.environ["KODIAK_GUEST_IMAGE"])})
    ui.submit({"Name": "demo"})
    ui.choose("Launch server", "demo")
    ui.submit({"Name": "web"})
    server = cloud.admin.wait("compute", "servers", "web", status="ACTIVE")["id"]

    def log():
        return cloud.admin.post("compute", f"/servers/{server}/action", **{"os-getConsoleOutput": {}})["output"]

    until(lambda: "# " in log(), "the guest's shell")
    ui.goto(f"/servers/{server}")
    ui.tab("Console")
    console = ui.page.frame_locator("iframe")
    has_package = Path("/usr/share/novnc").exists()
    expect(console.get_by_role("status")).to_contain_text("Connected" if has_package else "noVNC is not installed")
    shutil.copytree(os.environ["KODIAK_NOVNC"], cloud.data / "novnc")
    ui.main.get_by_role("link", name="Reconnect").click()
    expect(console.get_by_role("status")).to_have_text("Connected")
    frame = ui.page.main_frame.child_frames[0]
    assert frame.url.startswith(f"{cloud.url}/console/") and frame.evaluate("origin") == "null"
    console.locator("canvas").click()
    # The guest's keyboard has no Shift unless it is pressed, so the line avoids shifted characters.
    ui.page.keyboard.type("\ncp /etc/inittab /dev/tty", delay=30)
    ui.page.keyboard.press("Shift+S")
    ui.page.keyboard.type("0\n", delay=30)
    until(lambda: "tty1::respawn" in log(), "the typed command's output")
    ui.check("console")
    check_paste(ui, console, log)
    check_full_screen(ui, console)
    link = cloud.admin.post("compute", f"/servers/{server}/remote-consoles", remote_console={"type": "novnc"})
    own_tab = ui.page.context.new_page()
    own_tab.goto(link["remote_console"]["url"])
    expect(own_tab.get_by_role("status")).to_have_text("Connected")
    own_tab.close()
    ui.tab("Log")
    expect(ui.main.locator("pre")).to_contain_text("tty1::respawn")
    ui.check("log")
    check_charts(ui, server)
    ui.choose("Delete")
    ui.submit()
    cloud.admin.gone("compute", "servers", "web")


def check_paste(ui, console, log):
    console.get_by_role("button", name="Paste").click()
    field, start = console.get_by_label("Text to type"), console.get_by_role("button", name="Type")
    field.fill("echo é\n")
    start.click()
    expect(console.get_by_role("status")).to_contain_text("Nothing was typed")
    ui.check("console-paste")
    text = string.ascii_letters + string.digits + string.punctuation
    field.fill(f"text={shlex.quote(text)}\r\nprintf '%s\\n' \"$text\" > /dev/ttyS0\r\n")
    start.click()
    until(lambda: text in log(), "the pasted command's output")
    expect(field).to_be_hidden()


def check_full_screen(ui, console):
    console.get_by_role("button", name="Full screen").click()
    expect(ui.page.locator("iframe:fullscreen")).to_have_count(1)
    console.get_by_role("button", name="Exit full screen").click()
    expect(ui.page.locator("iframe:fullscreen")).to_have_count(0)


def check_charts(ui, server):
    path = f"/servers/{server}/os-metrics"
    until(lambda: len(ui.cloud.admin.get("compute", path)["metrics"]["samples"]) > 1, "two samples")
    ui.tab("Overview")
    expect(ui.main.locator(".chart h2")).to_have_text(["CPU", "Memory", "Disk", "Network"])
    expect(ui.main.locator(".chart", has_text="Memory").locator(".legend")).to_have_text(re.compile(r"\d MiB"))
    ui.main.locator(".chart").last.scroll_into_view_if_needed()
    ui.check("server-charts")
    day = ui.main.get_by_role("link", name="Last 24 hours")
    day.click()
    expect(day).to_have_attribute("aria-current", "true")
    expect(ui.main.locator(".chart polyline")).to_have_count(6)
    ui.page.set_viewport_size({"width": 390, "height": 860})
    ui.main.locator(".chart").nth(1).scroll_into_view_if_needed()
    ui.check("server-charts-narrow")
