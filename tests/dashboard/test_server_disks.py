"""A server's life on a local and on a store-backed root disk. The servers have no guests."""

import json
import re
import sqlite3
from contextlib import closing

import pytest
from cloud import KODIAK, MARKUP, Cloud, until
from playwright.sync_api import expect
from test_launch import TEST_DRIVER, variables
from test_server_backups import BLANK, boot, results
from test_servers import PUBLIC_KEY, ROOTS

NAME = f"web {MARKUP}"
SCHEDULE = "kodiak:backup_schedule"
ATTACHED = "os-extended-volumes:volumes_attached"
FIRST_BYTE = 1


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    """Its disks go to the store by default."""
    cloud = Cloud(tmp_path_factory.mktemp("disks") / "data", TEST_DRIVER | {"volume_defaults": {"placement": "store"}})
    yield cloud
    cloud.down()


@pytest.fixture(params=ROOTS.values(), ids=ROOTS.keys())
def root(request):
    return request.param


@pytest.fixture
def server(ui, user, root):
    """The browser shows its page."""
    user.image("debian", bytes([FIRST_BYTE]) * (1 << 20))
    ui.section("Servers")
    ui.press("Launch server")
    expect(ui.dialog.get_by_label("Root disk").locator(":checked")).to_contain_text("object store", ignore_case=True)
    if root == ROOTS["local"]:
        ui.fill({"Root disk": root})
    ui.submit({"Name": NAME, "Public key": PUBLIC_KEY})
    expect(card(ui, "Connect")).to_contain_text("kodiak ssh")
    expect(ui.row("vda")).to_contain_text(root)
    return settled(user)


@pytest.fixture
def run_command(ui, user, shell):
    """Runs the open form's equivalent command instead of submitting the form."""

    def run(options=""):
        ui.fill({})
        shell(ui.command().replace("kodiak", KODIAK, 1) + options, **variables(user))
        ui.close()

    return run


@pytest.fixture
def on_root_disk(ui, user, shell):
    """Stops the server and runs a command of qemu-io on its root volume. The test driver has no local disk files."""

    def run(command):
        if user.wait("compute", "servers", NAME)["status"] == "ACTIVE":
            act(ui, user, "Stop", status="SHUTOFF")
        server = settled(user, "SHUTOFF")
        if not server["image"]:
            [attachment] = user.all("block-storage", "attachments", volume_id=server[ATTACHED][0]["id"])
            shell(qemu_io(attachment, command))

    return run


def qemu_io(attachment, command):
    url = "nbd+unix:///{export}?socket={socket}".format(**attachment["connection_info"])
    return f"qemu-io -f raw -c '{command}' '{url}'"


def assert_local_disk_is_from(user, server, image):
    if server["image"]:
        with closing(sqlite3.connect(user.cloud.data / "control.db", timeout=60)) as db:
            [details] = db.execute("SELECT details FROM compute_servers WHERE id = ?", [server["id"]]).fetchone()
        assert json.loads(details)["root"]["id"].startswith(user.find("image", "images", image)["id"])


def card(ui, name):
    return ui.main.get_by_role("region", name=name, exact=True)


def settled(user, status="ACTIVE", name=NAME):
    return user.wait("compute", "servers", name, status=status)


def act(ui, user, action, fields=None, status="ACTIVE", check=None):
    ui.choose(action)
    ui.submit(fields, check)
    return settled(user, status)


def new_volume(user, name, **attributes):
    user.post("block-storage", "/volumes", volume={"size": 1, "name": name, **attributes})
    return user.wait("block-storage", "volumes", name, status="available")["id"]


def test_a_server_rolls_back_to_each_snapshot_and_backup(ui, user, server, on_root_disk, run_command):
    points = {"monday": "Take snapshot", "tuesday": "Back up", "friday": "Take snapshot"}
    patterns = {"monday": 2, "tuesday": 3, "friday": 4}
    expect(card(ui, "Protection")).to_contain_text("No backup yet")
    for name, action in points.items():
        on_root_disk(f"write -P {patterns[name]} 0 64k")
        act(ui, user, action, {"Name": name}, "SHUTOFF")
    expect(card(ui, "Protection").locator("time")).to_be_visible()

    for name in points:
        ui.row(name).get_by_role("button", name="Roll back").click()
        ui.submit()
        on_root_disk(f"read -P {patterns[name]} 0 64k")
        assert_local_disk_is_from(user, server, name)

    act(ui, user, "Start")
    ui.tab("Overview")
    ui.check("server-protected")
    ui.row("monday").get_by_role("button", name="Roll back").click()
    run_command(" --yes")
    after = settled(user)
    for key in ("id", "addresses", "metadata", "key_name", "security_groups", ATTACHED):
        assert after[key] == server[key]
    on_root_disk("read -P 2 0 64k")
    ui.tab("History")
    expect(ui.row("Roll back").filter(has_text="Succeeded")).to_have_count(4)


def test_a_rollback_can_spare_the_other_disks(ui, user, shell):
    server = boot(user, NAME, [BLANK | {"boot_index": 0}, BLANK])
    ui.goto(f"/servers/{server}")
    act(ui, user, "Take snapshot", {"Name": "both"})
    ui.press("Roll back")
    expect(ui.dialog).to_contain_text("vda, vdb")
    ui.fill({"Roll back only the root disk": True})
    [attachment] = user.all("block-storage", "attachments", volume_id=settled(user)[ATTACHED][1]["id"])
    shell(qemu_io(attachment, "write -P 7 0 64k"))
    ui.submit(check="server-rollback")
    settled(user)
    shell(qemu_io(attachment, "read -P 7 0 64k"))
    assert ui.commands[-1].endswith(" --root-only")


def test_a_restore_keeps_the_settings(ui, user, server, root):
    user.post("compute", f"/servers/{server['id']}/metadata", metadata={"note": MARKUP})
    act(ui, user, "Resize", {"Flavor": "m1.small"}, "VERIFY_RESIZE")
    act(ui, user, "Confirm resize")
    expect(ui.row("vda")).to_contain_text("20 GiB")
    if root == ROOTS["store"]:
        act(ui, user, "High availability", {"Highly available": True}, check="server-ha")
        expect(card(ui, "Protection")).to_contain_text("Enabled")
    act(ui, user, "Schedule backups")
    expect(card(ui, "Protection")).to_contain_text("Keeps 7 daily")
    assert results(user, server["id"]) == ["success"]

    ui.choose("Restore to new server", "web")
    ui.submit({"Name": "restored"}, check="server-restore")
    ui.at("restored")
    original = settled(user)
    restored = settled(user, name="restored")
    for key in ("metadata", "flavor", "key_name"):
        assert restored[key] == original[key]
    assert {it["name"] for it in restored["security_groups"]} == {"default", "kodiak-ssh"}
    assert list(restored["addresses"]) == list(original["addresses"])
    expect(ui.row("vda")).to_contain_text(root)


def test_rebuild_preselects_only_the_servers_own_image(ui, user, server, on_root_disk):
    user.image("newer")
    on_root_disk("write -P 9 0 64k")
    expect(card(ui, "Details")).to_contain_text("debian")
    act(ui, user, "Rebuild", status="SHUTOFF", check="server-rebuild")
    on_root_disk(f"read -P {FIRST_BYTE} 0 64k")
    assert_local_disk_is_from(user, server, "debian")

    user.call("DELETE", "image", f"/images/{user.find('image', 'images', 'debian')['id']}")
    ui.choose("Rebuild")
    expect(ui.dialog.get_by_label("Image")).to_have_value("")


def test_delete_says_which_disks_go_and_leaves_only_the_others(ui, user, server):
    data = new_volume(user, "data")
    act(ui, user, "Attach volume")
    act(ui, user, "Take snapshot", {"Name": "last"})
    ui.choose("Delete")
    rows = [re.compile("[Rr]oot.*1 GiBWill be deleted"), "data1 GiBWill be kept"]
    expect(ui.dialog.locator("tbody tr")).to_have_text(rows)
    ui.submit(check="server-delete")
    ui.at("Servers")
    user.gone("compute", "servers", NAME)

    ui.section("Images")
    ui.choose("Delete", "last")
    ui.submit()
    until(lambda: [it["id"] for it in user.all("block-storage", "volumes")] == [data], "the root volume to go")
    until(lambda: not user.all("block-storage", "snapshots"), "the volumes' snapshots to go")


@pytest.mark.parametrize("root", [ROOTS["local"]], ids=["local"])
def test_a_stopped_servers_disk_moves_into_the_store(ui, user, server):
    expect(card(ui, "Protection")).to_contain_text("Lost if a disk fails")
    ui.choose("High availability")
    ui.refused({"Highly available": True}, "root disk")
    ui.close()
    ui.press("Move to object store")
    expect(ui.dialog).to_contain_text("Stop the server first")
    ui.close()

    act(ui, user, "Stop", status="SHUTOFF")
    ui.press("Move to object store")
    ui.submit(check="server-move")
    expect(ui.row("vda")).to_contain_text("Object store")
    settled(user, "SHUTOFF")
    act(ui, user, "High availability", {"Highly available": True}, "SHUTOFF")
    assert act(ui, user, "Start")["addresses"] == server["addresses"]
    ui.choose("Rebuild")
    expect(ui.dialog.get_by_label("Image").locator(":checked")).to_have_text("debian")


def test_a_volume_moves_into_the_store_and_reverts_to_any_snapshot(cloud, ui, user, shell):
    def on_volume(command):
        user.wait("block-storage", "volumes", "data", status="available")
        request = {"volume_uuid": volume, "connector": {"host": "test"}}
        attachment = user.post("block-storage", "/attachments", attachment=request)["attachment"]
        shell(qemu_io(attachment, command))
        user.call("DELETE", "block-storage", f"/attachments/{attachment['id']}")

    kind = {"name": "files", "extra_specs": {"volume_backend_name": "file"}}
    cloud.admin.post("block-storage", "/types", volume_type=kind)
    volume = new_volume(user, "data", volume_type="files")
    on_volume("write -P 1 0 64k")
    ui.goto(f"/volumes/{volume}")
    expect(card(ui, "Protection")).to_contain_text(re.compile("Lost if a disk fails.*Volume backend.*No backup yet"))
    ui.press("Move to object store")
    ui.submit(check="volume-move")
    expect(card(ui, "Protection").locator("dl")).to_contain_text("Object store")

    for name in ("first", "second"):
        ui.choose("Take snapshot")
        ui.submit({"Name": name})
        expect(ui.row(name)).to_contain_text("Available")
        ui.choose("Extend")
        ui.submit()
        on_volume("write -P 2 0 64k")
    for name, pattern in (("first", 1), ("second", 2)):
        ui.choose("Revert volume", name)
        ui.submit()
        on_volume(f"read -P {pattern} 0 64k")

    ui.choose("Back up")
    ui.submit()
    expect(ui.row("data-backup")).to_contain_text("Available")
    ui.tab("Overview")
    expect(card(ui, "Protection").locator("time")).to_be_visible()
    ui.check("volume-protected")


def test_the_presets_of_schedules_fit_the_quota(ui, user):
    old = new_volume(user, "old", metadata={"backup_schedule": "weekly=2"})
    ui.goto(f"/volumes/{old}")
    expect(card(ui, "Protection")).to_contain_text("Keeps 2 weekly")
    ui.press("Schedule backups")
    ui.submit({"Weekly backups to keep": 3})
    assert user.find("block-storage", "volumes", "old")["metadata"] == {"backup_schedule": "weekly=3"}

    ui.goto(f"/servers/{boot(user, NAME, [BLANK, BLANK])}")
    assert act(ui, user, "Schedule backups")["metadata"] == {SCHEDULE: "daily=3"}
    ui.goto(f"/volumes/{new_volume(user, 'new')}")
    ui.press("Schedule backups")
    expect(ui.dialog.get_by_label("Daily backups")).to_have_value("1")
    ui.refused({"Daily backups to keep": 2}, "quota")
    ui.submit({"Daily backups to keep": 1})


@pytest.mark.parametrize("way", ["form", "command"])
def test_a_volume_boots_with_uefi(ui, user, run_command, way):
    volume = new_volume(user, "system", imageRef=user.image("debian"), size=3)
    ui.goto(f"/volumes/{volume}")
    ui.choose("Launch server")
    ui.fill({"Name": NAME, "Boot with UEFI": True, "Public key": PUBLIC_KEY})
    expect(ui.dialog.get_by_label("Root disk")).to_be_hidden()
    if way == "form":
        ui.submit(check="launch-volume")
    else:
        run_command()
    server = settled(user)
    assert server[ATTACHED] == [{"id": volume, "delete_on_termination": False}]

    ui.goto(f"/servers/{server['id']}")
    expect(ui.row("vda")).to_contain_text("3 GiB")
    expect(ui.row("vda")).not_to_contain_text("Detach")
    act(ui, user, "Take snapshot", {"Name": "copy"})
    assert user.find("image", "images", "copy")["hw_firmware_type"] == "uefi"


def test_no_ssh_is_promised_on_the_public_network(cloud, log_in):
    cloud.admin.image("debian")
    ui = log_in(cloud.admin)
    ui.section("Servers")
    ui.press("Launch server")
    ui.refused({"Name": NAME, "Network": "public"}, "ssh cannot reach")
    ui.submit({"Reachable by SSH": False})
    expect(card(ui, "Connect")).to_contain_text("SSH cannot reach this server")
    expect(card(ui, "Connect").get_by_role("button")).to_have_count(0)
