"""Images, volumes, snapshots and backups."""

import random
import re

from cloud import MARKUP
from playwright.sync_api import expect


def test_an_image_is_uploaded_edited_shared_and_deleted(cloud, log_in, ui, user, tmp_path):
    file, name, other = tmp_path / "disk.img", f"image {MARKUP}", cloud.member()
    file.write_bytes(random.Random(1).randbytes(1 << 20))
    ui.section("Images")
    ui.check("images-empty")
    ui.press("Upload image")
    ui.fill({"File": file})
    expect(ui.dialog.get_by_label("Format")).to_have_value("raw")
    ui.submit(check="image-upload")
    expect(ui.row("disk")).to_contain_text("Active")
    ui.check("images")
    image = user.find("image", "images", "disk")["id"]
    assert user.call("GET", "image", f"/images/{image}/file").content == file.read_bytes()

    ui.choose("Edit", "disk")
    ui.submit({"Name": name, "Minimum disk (GiB)": 2})
    assert user.find("image", "images", name)["min_disk"] == 2
    ui.follow(name)
    ui.choose("Share")
    ui.submit({"Project ID": other.project_id})
    theirs = log_in(other)
    theirs.section("Images")
    theirs.press("Accept shared image")
    theirs.submit()
    assert other.find("image", "images", name)
    expect(ui.row(other.project_id)).to_contain_text("Accepted")
    ui.check("image")
    ui.choose("Remove", other.project_id)
    ui.submit()
    assert not other.find("image", "images", name)

    ui.choose("Create volume")
    ui.submit({"Name": "from image"})
    assert user.wait("block-storage", "volumes", "from image", status="available", bootable="true")["size"] == 2
    ui.section("Images")
    ui.choose("Delete", name)
    ui.submit()
    user.gone("image", "images", name)


def test_a_refused_image_shows_why_and_takes_other_data(ui, user, tmp_path, shell):
    (tmp_path / "bad.img").write_bytes(bytes(1 << 16))
    shell("qemu-img create -q -f qcow2 good.qcow2 1M")
    ui.section("Images")
    ui.press("Upload image")
    ui.fill({"File": tmp_path / "bad.img"})
    expect(ui.dialog.get_by_label("Format")).to_have_value("raw")
    ui.submit({"Format": "qcow2"})
    expect(ui.page.locator(".upload").get_by_role("alert")).to_contain_text(re.compile("qcow2.*req-", re.DOTALL))
    ui.choose("Upload data", "bad")
    ui.submit({"File": tmp_path / "good.qcow2"})
    expect(ui.row("bad")).to_contain_text("Active")
    assert user.find("image", "images", "bad")["virtual_size"] == 1 << 20


def test_a_volume_is_extended_snapshotted_backed_up_and_restored(ui, user):
    name = f"volume {MARKUP}"
    for section in ("Snapshots", "Backups"):
        ui.section(section)
        ui.check(f"{section.lower()}-empty")
        ui.follow("Volumes")
    ui.check("volumes-empty")
    ui.press("Create volume")
    ui.refused({"Name": name, "Size (GiB)": 10**6}, "Request ID req-")
    expect(ui.dialog.get_by_role("alert")).to_have_text(re.compile("^Requested volume"))
    ui.submit({"Size (GiB)": 1}, check="volume-create")
    ui.choose("Extend", name)
    ui.submit({"New size (GiB)": 2})
    volume = user.wait("block-storage", "volumes", name, status="available", size=2)["id"]
    ui.choose("Edit", name)
    ui.submit({"Description": MARKUP})
    user.post("block-storage", f"/volumes/{volume}/metadata", metadata={MARKUP: MARKUP})

    ui.choose("Take snapshot", name)
    ui.submit({"Name": "before"})
    ui.choose("Revert volume", "before")
    ui.submit()
    user.wait("block-storage", "volumes", name, status="available", description=MARKUP)
    ui.choose("Create volume", "before")
    ui.submit({"Name": "clone"})
    snapshot = user.find("block-storage", "snapshots", "before")["id"]
    clone = user.wait("block-storage", "volumes", "clone", status="available", snapshot_id=snapshot)

    ui.choose("Back up", name)
    ui.submit({"Name": "monday"})
    ui.choose("Restore to new volume", "monday")
    ui.submit({"Name of the new volume": "restored"})
    user.wait("block-storage", "volumes", "restored", status="available", size=2)
    ui.section("Backups")
    ui.choose("Restore over a volume", "monday")
    ui.submit({"Volume": "clone"})
    user.wait("block-storage", "backups", "monday", status="available")
    assert user.wait("block-storage", "volumes", "clone", status="available")["updated_at"] > clone["updated_at"]

    ui.goto(f"/volumes/{volume}")
    ui.choose("Schedule backups")
    ui.submit({"Daily backups to keep": 3, "Weekly backups to keep": "", "Monthly backups to keep": 2})
    assert "backup_schedule=daily=3,monthly=2 " in ui.commands[-1]
    assert user.find("block-storage", "volumes", name)["metadata"]["kodiak:backup_schedule"] == "daily=3,monthly=2"
    expect(ui.main).not_to_contain_text("__DEFAULT__")
    ui.check("volume")
    for kind, row in (("backups", "monday"), ("volumes", "restored"), ("snapshots", "before")):
        ui.section(kind.title())
        ui.check(kind)
        ui.choose("Delete", row)
        ui.submit()
        user.gone("block-storage", kind, row)


def test_a_list_is_paged_and_searched(cloud, ui, user):
    cloud.admin.call("PUT", "block-storage", f"/os-quota-sets/{user.project_id}", json={"quota_set": {"volumes": 30}})
    for number in range(27):
        user.post("block-storage", "/volumes", volume={"size": 1, "name": f"disk-{number:02}"})
    ui.section("Volumes")
    expect(ui.row("disk-")).to_have_count(25)
    ui.main.get_by_role("link", name="Next").click()
    expect(ui.main.locator("tbody .name")).to_have_text(["disk-01", "disk-00"])
    ui.page.get_by_role("searchbox").fill("k-2")
    ui.page.keyboard.press("Enter")
    expect(ui.row("disk-")).to_have_count(7)
