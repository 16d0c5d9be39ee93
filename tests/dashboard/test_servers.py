"""Servers, key pairs and networks. The servers have no guests."""

import re

import pytest
from cloud import MARKUP, until
from playwright.sync_api import expect

PUBLIC_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl test"
NAME = f"web {MARKUP}"
ROOTS = {"local": "Host's disk", "store": "Object store"}


def create_network(ui, name, cidr):
    ui.section("Networks")
    ui.press("Create network")
    ui.submit({"Name": name, "Address range": cidr})


@pytest.fixture
def root():
    return ROOTS["local"]


@pytest.fixture
def server(ui, user, root):
    """A server that was launched without a floating IP. The browser shows its page."""
    user.image("debian")
    create_network(ui, "backend", "10.7.0.0/24")
    ui.section("Servers")
    ui.press("Launch server")
    ui.submit({"Name": NAME, "Reachable by SSH": False, "Root disk": re.compile(f"^{root}")})
    ui.at(NAME)
    expect(ui.page.locator(".heading")).to_contain_text("Active")
    return user.wait("compute", "servers", NAME, status="ACTIVE")


def test_a_server_is_launched_from_an_image_with_a_key(ui, user):
    for section in ("Servers", "Key pairs"):
        ui.section(section)
        ui.check(f"{section}-empty")
    ui.press("Add key pair")
    ui.refused({"Name": "my laptop", "Public key": "no key"}, "Request ID")
    ui.submit({"Public key": PUBLIC_KEY})
    ui.check("keypairs")
    ui.follow("my laptop")
    expect(ui.main.locator(".code", has_text="Public key").locator("code")).to_have_text(PUBLIC_KEY)
    ui.check("keypair")
    image = user.image("wanted")
    user.image("newer")
    ui.section("Images")
    ui.choose("Launch server", "wanted")
    ui.submit({"Name": "pair", "Number of servers": 2, "User data": "#cloud-config\nhostname: 'x'"}, check="launch")
    expect(ui.row("Active")).to_have_count(2)
    ui.check("servers")
    assert [(it["image"]["id"], it["key_name"]) for it in user.all("compute", "servers")] == [(image, "my laptop")] * 2
    ui.section("Key pairs")
    ui.choose("Delete", "my laptop")
    ui.submit()
    assert user.get("compute", "/os-keypairs")["keypairs"] == []


@pytest.mark.parametrize("root", ROOTS.values(), ids=ROOTS.keys())
def test_each_action_changes_the_server(ui, user, server, root):
    expect(ui.row("vda")).to_contain_text(root)
    expect(ui.page.locator(".heading").get_by_role("button")).to_have_text(["Stop", "Reboot", "Actions"])
    assert server["addresses"]["backend"][0]["addr"].startswith("10.7.0.")
    steps = [
        ("Stop", {}, {"status": "SHUTOFF"}),
        ("Start", {}, {"status": "ACTIVE"}),
        ("Pause", {}, {"status": "PAUSED"}),
        ("Resume", {}, {"status": "ACTIVE"}),
        ("Reboot", {"Cut the power instead of shutting down": True}, {"status": "ACTIVE"}),
        ("Resize", {"Flavor": "m1.small"}, {"status": "VERIFY_RESIZE"}),
        ("Revert resize", {}, {"status": "ACTIVE", "flavor": server["flavor"]}),
        ("Resize", {"Flavor": "m1.small"}, {"status": "VERIFY_RESIZE"}),
        ("Confirm resize", {}, {"status": "ACTIVE"}),
        ("Rebuild", {}, {"status": "ACTIVE"}),
        ("Shelve", {}, {"status": "SHELVED_OFFLOADED"}),
        ("Unshelve", {}, {"status": "ACTIVE"}),
        ("Lock", {}, {"locked": True}),
        ("Unlock", {}, {"locked": False}),
    ]
    for action, fields, wanted in steps:
        ui.choose(action)
        ui.submit(fields)
        user.wait("compute", "servers", NAME, **wanted)
    assert user.find("compute", "servers", NAME)["flavor"]["original_name"] == "m1.small"
    ui.tab("History")
    for action in ("Launch server", "Reboot", "Confirm resize"):
        expect(ui.row(action)).to_have_count(1)
    ui.check("server-history")
    ui.choose("Rename")
    ui.submit({"Name": "renamed"})
    ui.choose("Take snapshot")
    ui.submit({"Name": "golden"})
    user.wait("image", "images", "golden", status="active")
    ui.section("Servers")
    ui.choose("Delete", "renamed")
    ui.submit()
    user.gone("compute", "servers", "renamed")
    expect(ui.main).to_contain_text("No servers yet")


def test_volumes_are_attached_from_either_side(ui, user, server):
    user.post("block-storage", "/volumes", volume={"size": 1, "name": "data"})
    user.wait("block-storage", "volumes", "data", status="available")
    user.post("compute", f"/servers/{server['id']}/metadata", metadata={"note": MARKUP})
    ui.choose("Attach volume")
    ui.submit()
    expect(ui.row("data")).to_contain_text("In use")
    ui.check("server")
    ui.choose("Detach", "data")
    ui.submit()
    user.wait("block-storage", "volumes", "data", status="available")
    ui.section("Volumes")
    ui.choose("Attach", "data")
    ui.submit()
    assert user.wait("block-storage", "volumes", "data", status="in-use")["attachments"][0]["server_id"] == server["id"]
    expect(ui.row("data")).to_contain_text(NAME)


def test_a_shared_volume_is_detached_from_the_chosen_server(cloud, ui, user, server):
    def attached():
        return [it["server_id"] for it in user.find("block-storage", "volumes", "shared")["attachments"]]

    kind = {"name": "multiattach", "extra_specs": {"multiattach": "<is> True"}}
    cloud.admin.post("block-storage", "/types", volume_type=kind)
    user.post("block-storage", "/volumes", volume={"size": 1, "name": "shared", "volume_type": "multiattach"})
    ui.section("Servers")
    ui.press("Launch server")
    ui.submit({"Name": "second"})
    second = user.wait("compute", "servers", "second", status="ACTIVE")
    volume = user.wait("block-storage", "volumes", "shared", status="available")["id"]
    for target in (server["id"], second["id"]):
        user.post("compute", f"/servers/{target}/os-volume_attachments", volumeAttachment={"volumeId": volume})
        until(lambda target=target: target in attached(), "the attachment")
        user.wait("block-storage", "volumes", "shared", status="in-use")
    user.wait("compute", "servers", "second", status="ACTIVE")
    ui.section("Volumes")
    ui.choose("Detach", "shared")
    expect(ui.dialog.get_by_label("Server")).to_have_value("")
    ui.submit({"Server": "second"})
    until(lambda: attached() == [server["id"]], "the detachment")


def test_a_router_and_a_floating_ip_connect_the_server(ui, user, server):
    def floating_ips():
        return user.all("network", "floatingips")

    for section in ("Floating IPs", "Routers"):
        ui.section(section)
        ui.check(f"{section}-empty")
    ui.press("Create router")
    ui.submit({"Name": MARKUP})
    ui.check("routers")
    ui.follow(MARKUP)
    ui.press("Connect subnet")
    ui.submit({"Subnet": "10.7.0.0/24"})
    ui.check("router")
    ui.section("Servers")
    ui.choose("Add floating IP", NAME)
    ui.submit()
    [ip] = floating_ips()
    address = ip["floating_ip_address"]
    assert ip["fixed_ip_address"] == server["addresses"]["backend"][0]["addr"]
    ui.section("Topology")
    for text in ("public", "backend", "10.7.0.0/24", address):
        expect(ui.main.locator(".topology")).to_contain_text(text)
    ui.check("topology")

    ui.section("Floating IPs")
    ui.check("floating-ips")
    for action, port in (("Unassign", None), ("Assign", ip["port_id"])):
        ui.choose(action, address)
        ui.submit()
        assert floating_ips()[0]["port_id"] == port
    ui.choose("Delete", address)
    ui.submit()
    ui.press("Allocate floating IP")
    ui.submit()
    assert [it["port_id"] for it in floating_ips()] == [None]

    ui.section("Routers")
    ui.follow(MARKUP)
    ui.choose("Disconnect", "10.7.0.1")
    ui.submit()
    ui.choose("Edit")
    ui.submit({"Name": "edge", "External network": "–"})
    assert user.find("network", "routers", "edge")["external_gateway_info"] is None
    ui.choose("Delete")
    ui.submit()
    assert not user.find("network", "routers", "edge")


def test_a_network_gets_subnets_and_a_bad_range_leaves_nothing(ui, user):
    ui.section("Networks")
    ui.press("Create network")
    ui.refused({"Name": MARKUP, "Address range": "10.0.0.0/99"}, "10.0.0.0/99")
    assert not user.find("network", "networks", MARKUP)
    ui.submit({"Address range": "10.2.0.0/24"})
    ui.check("networks")
    ui.follow(MARKUP)
    ui.press("Add subnet")
    ui.submit({"Name": "six", "Address range": "fd00:2::/64", "DNS server": "fd00:2::53"})
    assert "--ip-version 6" in ui.commands[-1]
    assert user.find("network", "subnets", "six")["dns_nameservers"] == ["fd00:2::53"]
    ui.check("network")
    ui.choose("Delete", "six")
    ui.submit()
    ui.choose("Edit")
    ui.submit({"Name": "renamed"})
    assert len(user.find("network", "networks", "renamed")["subnets"]) == 1
    ui.choose("Delete")
    ui.submit()
    until(lambda: not user.find("network", "networks", "renamed"), "the network's deletion")


def test_a_security_group_gets_and_loses_rules(ui, user):
    def inbound():
        rules = user.find("network", "security-groups", MARKUP)["security_group_rules"]
        keys = ("protocol", "port_range_min", "port_range_max", "remote_ip_prefix")
        return [tuple(rule[key] for key in keys) for rule in rules if rule["direction"] == "ingress"]

    ui.section("Security groups")
    ui.press("Create security group")
    ui.submit({"Name": MARKUP})
    ui.press("Add rule")
    ui.refused({"Ports": "http"}, "8000:8100")
    ui.submit({"Ports": "8000:8100", "Remote addresses": "192.0.2.0/24"}, check="rule")
    assert inbound() == [("tcp", 8000, 8100, "192.0.2.0/24")]
    ui.check("security-group")
    ui.choose("Delete", "8000")
    ui.submit()
    assert inbound() == []
    ui.choose("Delete")
    ui.submit()
    ui.check("security-groups")
    assert not user.find("network", "security-groups", MARKUP)
