"""The console and the log of a real guest."""

import os
import shutil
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
    ui.follow("web")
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
    link = cloud.admin.post("compute", f"/servers/{server}/remote-consoles", remote_console={"type": "novnc"})
    own_tab = ui.page.context.new_page()
    own_tab.goto(link["remote_console"]["url"])
    expect(own_tab.get_by_role("status")).to_have_text("Connected")
    own_tab.close()
    ui.tab("Log")
    expect(ui.main.locator("pre")).to_contain_text("tty1::respawn")
    ui.check("log")
    ui.choose("Delete")
    ui.submit()
    cloud.admin.gone("compute", "servers", "web")
