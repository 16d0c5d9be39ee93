"""The form that imports an OVA."""

import html

from cloud import MARKUP, until
from framework.ova import VMWARE_UEFI, convert, descriptor, item, labelled, pack
from playwright.sync_api import expect


def open_form(ui):
    ui.goto("/servers")
    ui.press("Import OVA")


def test_the_form_shows_what_changes_and_then_imports(cloud, ui, user, tmp_path):
    flavor = {"name": "for-import", "vcpus": 2, "ram": 384, "disk": 1, "os-flavor-access:is_public": False}
    flavor = cloud.admin.post("compute", "/flavors", flavor=flavor)["flavor"]["id"]
    cloud.admin.post("compute", f"/flavors/{flavor}/action", addTenantAccess={"tenant": user.project_id})
    ovf = descriptor(("a.vmdk", "b.img"), hardware=VMWARE_UEFI + item(9, 23, ElementName=html.escape(MARKUP)))
    ovf = ovf.replace("<rasd:Connection>", "<rasd:Address>00:50:56:00:00:01</rasd:Address><rasd:Connection>")
    file = tmp_path / "wiki.ova"
    file.write_bytes(pack({"vm.ovf": ovf, "a.vmdk": convert(labelled("first")), "b.img": bytes(6 << 20)}))

    open_form(ui)
    ui.fill({"File": file})
    expect(ui.dialog.get_by_label("New server")).to_contain_text("1 GiB, 2 GiB")
    expect(ui.dialog.get_by_label("What changes")).to_contain_text(f"CD/DVD drive 1, {MARKUP}")
    ui.check("import-ova")
    ui.fill({"Name": "moved", "Disk bus": "scsi", "Keep MAC addresses": True})
    expect(ui.dialog.get_by_label("What changes")).to_contain_text("becomes scsi")
    assert ui.command().endswith("--disk-bus scsi --keep-mac wiki.ova moved")
    ui.submit()
    ui.finish()

    server = user.wait("compute", "servers", "moved", status="ACTIVE")
    assert (server["flavor"]["ram"], len(server["addresses"])) == (384, 1)
    [addresses] = server["addresses"].values()
    assert addresses[0]["OS-EXT-IPS-MAC:mac_addr"] == "00:50:56:00:00:01"
    root, _ = sorted(user.all("block-storage", "volumes"), key=lambda volume: volume["size"])
    assert root["volume_image_metadata"]["hw_disk_bus"] == "scsi"
    expect(ui.row("moved")).to_be_visible()
    until(lambda: not user.all("image", "images", owner=user.project_id), "the deletion of the images")
    user.call("DELETE", "compute", f"/servers/{server['id']}")
    cloud.admin.call("DELETE", "compute", f"/flavors/{flavor}")


def test_a_bad_archive_shows_the_reason(ui, user, tmp_path):
    outside = tmp_path / "outside.ova"
    outside.write_bytes(pack({"vm.ovf": descriptor(("../a.vmdk",)), "rest": bytes(6 << 20)}))
    damaged = tmp_path / "damaged.ova"
    damaged.write_bytes(pack({"vm.ovf": descriptor(), "a.vmdk": bytes(1000), "rest": bytes(20 << 20)}))

    open_form(ui)
    ui.fill({"File": outside})
    expect(ui.dialog.get_by_role("alert")).to_contain_text("points outside the archive")
    expect(ui.dialog.locator("button.primary")).to_be_disabled()

    ui.submit({"File": damaged})
    expect(ui.page.locator(".upload")).to_contain_text('Cannot import "a.vmdk"')
    assert user.all("image", "images", owner=user.project_id) == []
