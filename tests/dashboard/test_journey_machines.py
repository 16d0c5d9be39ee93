"""An operator's questions about machines and servers, each answered by following links from the overview."""

import base64
import os
import re
from pathlib import Path

from cloud import MARKUP, until
from playwright.sync_api import expect
from setup.site_machines import boot_cloud_member, wait_until_protected
from three_machines import FAILOVER, MODEL

LAPTOP = {"width": 1280, "height": 800}


def region(ui, name):
    return ui.main.get_by_role("region", name=name, exact=True)


def rows(ui, name):
    return region(ui, name).locator("tbody tr")


def fact(ui, name):
    return ui.main.locator(".facts > div", has=ui.page.locator("dt").get_by_text(name, exact=True)).locator("dd")


def assert_services_match_the_status(ui, cloud):
    status = cloud.status()
    expected = [
        ("Database", status["database"]["primary"], status["database"]["synchronous"]),
        ("Routers", status["routers"]["active"], status["routers"]["standbys"]),
        ("Shared address", status["address"]["active"], status["address"]["standbys"]),
    ]
    patterns = [re.compile(rf"^\s*{name}\D+{active}{', '.join(standbys)}\s*$") for name, active, standbys in expected]
    expect(rows(ui, "Services")).to_have_text(patterns)


def test_a_machine_died_so_what_is_down(three_machines, open_browser):
    cloud = three_machines
    victim = cloud.status()["database"]["primary"]
    other = next(name for name in cloud.machines if name != victim)
    stranded = f"build {MARKUP}"
    cloud.launch("shop", victim, highly_available=True)
    cloud.launch(stranded, victim)
    cloud.launch("wiki", other)

    ui = open_browser(cloud, viewport=LAPTOP).log_in(cloud.admin)
    expect(rows(ui, "Servers").last).to_be_in_viewport(ratio=1)
    expect(ui.page.locator(".sidebar").get_by_role("link", name="Machines")).to_be_in_viewport(ratio=1)
    ui.section("Health")
    assert_services_match_the_status(ui, cloud)
    expect(rows(ui, "Services").locator(".badge")).to_have_text(["Healthy"] * 3)
    ui.check("three-health")
    ui.section("Machines")
    expect(rows(ui, "Machines").locator(".badge")).to_have_text(["Up"] * 3)
    expect(rows(ui, "Machines").filter(has_text="Database standby")).to_have_count(2)
    expect(rows(ui, "Machines").get_by_role("progressbar", name="CPU")).to_have_count(3)
    ui.check("three-machines")

    # At most one of these machines serves the page, so the others' charts come over the network.
    for name in sorted(cloud.machines, key=lambda name: name == victim):
        ui.section("Machines")
        ui.follow(name)
        expect(region(ui, "Usage").locator("polyline")).to_have_count(6)
        expect(region(ui, "Disks")).to_contain_text(re.compile(rf"{MODEL}.*SERIAL-{name}.*/dev/loop\d", re.S))
        assert f"{MODEL}, serial number SERIAL-{name}, /dev/loop" in cloud.kodiak("cluster", "status")
    expect(fact(ui, "Roles").locator("li")).to_contain_text(["Hypervisor", "Storage", "Database primary"])
    expect(rows(ui, "Servers").locator("td:first-child")).to_have_text([stranded, "shop"])
    ui.check("three-machine")

    cloud.machines[victim].power_off()
    cloud.wait_for("the highly available server has moved", lambda: cloud.hosts().get("shop") not in (None, victim))

    ui.goto("/")
    expect(rows(ui, "Servers").filter(has_text=stranded)).to_contain_text("Host down")
    ui.check("three-overview-dead")
    region(ui, "Health").get_by_role("link", name=f"Machine {victim}").click()
    ui.at(victim)
    expect(ui.page.locator(".title .badge")).to_have_text("Down")
    expect(fact(ui, "Roles").locator("li")).to_have_text(["Hypervisor", "Storage", "Database member"])
    expect(fact(ui, "Devices")).to_have_text("d1")
    expect(rows(ui, "Servers")).to_have_text([re.compile(re.escape(stranded) + r"\s*Host down")])
    remaining = region(ui, "The cloud without it")
    expect(remaining).to_contain_text(f"primary on {cloud.status()['database']['primary']}")
    expect(remaining).to_contain_text("1 of 1 highly available running")
    expect(remaining).not_to_contain_text(victim)
    ui.check("three-machine-dead")

    ui.section("Machines")
    expect(rows(ui, "Machines").locator(".badge")).to_have_text(["Down", "Up", "Up"])
    ui.check("three-machines-dead")
    ui.section("Health")
    assert_services_match_the_status(ui, cloud)
    expect(rows(ui, "Services").first.locator(".badge")).to_have_text("Unprotected")
    ui.check("three-health-dead")
    ui.follow(victim)
    ui.main.get_by_role("link", name="Replace a dead machine").click()
    expect(ui.main.get_by_role("heading", name="Replace a dead machine")).to_be_in_viewport()


def test_reboot_a_machine(three_machines, open_browser):
    cloud = three_machines
    name = cloud.status()["database"]["primary"]
    cloud.launch("shop", name, highly_available=True)
    ui = open_browser(cloud, viewport=LAPTOP).log_in(cloud.admin)
    offered = ui.page.locator(".heading [data-form*=_maintenance]")
    status = region(ui, "Maintenance").locator(".badge")

    ui.section("Machines")
    ui.follow(name)
    expect(offered).to_have_text(["Start maintenance"])
    ui.choose("Start maintenance")
    assert ui.send(check="three-maintenance-form").ok
    assert "live migration to" in ui.revealed("Output")
    ui.close()
    expect(status).to_have_text("In maintenance", timeout=FAILOVER * 1000)
    expect(offered).to_have_text(["End maintenance"])
    expect(region(ui, "Servers")).to_contain_text("This host has no servers.")
    expect(fact(ui, "Roles")).not_to_contain_text("Database primary")
    ui.check("three-maintenance")

    machine = cloud.machines[name]
    machine.power_off()
    assert cloud.hosts()["shop"] != name
    boot_cloud_member(machine)
    wait_until_protected(machine)

    ui.section("Machines")
    ui.follow(name)
    expect(status).to_have_text("In maintenance")
    ui.choose("End maintenance")
    assert ui.send().ok
    ui.close()
    expect(status).to_have_count(0, timeout=FAILOVER * 1000)
    expect(offered).to_have_text(["Start maintenance"])
    expect(rows(ui, "Servers").locator("td:first-child")).to_have_text(["shop"])
    ui.check("three-maintenance-ended")


def cpu(row):
    return int(row.get_by_role("progressbar", name="CPU", exact=True).get_attribute("value"))


def test_which_server_is_busy(start_cloud, open_browser):
    cloud = start_cloud()
    owner = cloud.member(project="research")
    image = owner.image("guest", Path(os.environ["KODIAK_GUEST_IMAGE"]).read_bytes(), "qcow2")
    ids = {}
    for name, script in {"worker": "while :; do :; done >/dev/null 2>&1 &", "archive": ":"}.items():
        data = base64.b64encode(f"#!/bin/sh\n{script}\n".encode()).decode()
        server = {"name": name, "imageRef": image, "flavorRef": "1", "networks": "none"}
        server |= {"user_data": data, "config_drive": True}
        ids[name] = owner.post("compute", "/servers", server=server)["server"]["id"]
    for name in ids:
        owner.wait("compute", "servers", name, status="ACTIVE")

    def samples(user):
        return user.get("compute", "/os-server-metrics", servers=",".join(ids.values()))["metrics"]

    def has_settled():
        found = samples(owner)
        worker, archive = (found.get(id, {}).get("cpu_percent") for id in ids.values())
        return len(found) == 2 and archive < 10 and worker > archive + 10

    for id in ids.values():
        action = f"/servers/{id}/action"
        until(lambda at=action: "# " in owner.post("compute", at, **{"os-getConsoleOutput": {}})["output"], "a shell")
    until(has_settled, "only the worker to be busy")
    assert samples(cloud.member()) == {}

    member = open_browser(cloud, viewport=LAPTOP).log_in(owner)
    expect(rows(member, "Servers").last).to_be_in_viewport(ratio=1)
    member.section("Servers")
    assert cpu(member.row("worker")) > cpu(member.row("archive"))
    member.check("busy-servers")

    ui = open_browser(cloud, viewport=LAPTOP).log_in(cloud.admin)
    expect(rows(ui, "Servers").last).to_be_in_viewport(ratio=1)
    assert cpu(ui.row("worker").first) > cpu(ui.row("archive").first)
    ui.check("busy-overview")
    region(ui, "Servers").get_by_role("link", name="Show all").click()
    ui.at("Servers")
    ui.check("busy-all-projects")
    ui.follow("local")
    expect(rows(ui, "Servers").locator("td:first-child")).to_have_text(["worker", "archive"])
    expect(rows(ui, "Servers").first).to_contain_text("research")
    # The machine's figure is what it uses, which includes the worker's share.
    assert cpu(region(ui, "Summary")) >= cpu(ui.row("worker")) / os.cpu_count() / 2
    ui.check("busy-machine")
    ui.follow("worker")
    expect(ui.main.locator(".chart h2")).to_have_text(["CPU", "Memory", "Disk", "Network"])
    ui.check("busy-server")

    owner.post("compute", f"/servers/{ids['worker']}/action", pause=None)
    until(lambda: list(samples(owner)) == [ids["archive"]], "the paused server to have no sample")
    for name, id in ids.items():
        owner.call("DELETE", "compute", f"/servers/{id}")
        owner.gone("compute", "servers", name)
