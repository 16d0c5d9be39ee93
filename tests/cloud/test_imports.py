"""Boots machines from other hypervisors. Their guest has no virtio drivers, and boots with one firmware only."""

import json
import lzma
import os
from pathlib import Path

import pytest
from framework import kodiak, wait_until
from framework.ova import FORMATS, VMWARE_UEFI, convert, descriptor, labelled, pack
from harness import TIMEOUT


def boot_disk(firmware):
    if "KODIAK_EXPORTED_DISKS" not in os.environ:
        pytest.skip("start this test with tests/cloud/run --debian")
    return Path(os.environ["KODIAK_EXPORTED_DISKS"], f"{firmware}.raw").read_bytes()


def wait_for_console(compute, server, text):
    def console():
        return compute.get_server_console_output(server)["output"]

    wait_until(f"the guest prints {text}", console, TIMEOUT, accept=lambda output: text in output, interval=1)


@pytest.mark.parametrize(
    "firmware, devices, options",
    [
        ("bios", {"controller": "PIIX4", "nic": "E1000"}, []),
        ("uefi", {"controller": "VirtualSCSI", "system": "otherGuest64", "hardware": VMWARE_UEFI}, ["--ha"]),
    ],
)
def test_an_ova_boots_with_its_disks_in_order(cloud, tmp_path, firmware, devices, options):
    disks = {"c.vmdk": labelled("third"), "a.vmdk": boot_disk(firmware), "b.vmdk": labelled("second")}
    files = {"vm.ovf": descriptor(tuple(sorted(disks)), **devices)}
    file = tmp_path / "vm.ova"
    file.write_bytes(pack(files | {name: convert(disk) for name, disk in disks.items()}))

    done = kodiak("server", "import", file, firmware, "--yes", "--json", *options, "--data", cloud.data)

    server = json.loads(done.stdout)["id"]
    compute = cloud.admin.compute
    wait_for_console(compute, server, f"GUEST firmware={firmware} cpus=2 disks=boot,second,third,")
    [[address]] = compute.get_server(server).addresses.values()
    wait_for_console(compute, server, f"lease of {address['addr']} obtained")
    assert f"<memory unit='KiB'>{320 << 10}<" in cloud.virsh("dumpxml", server)

    imported = cloud.admin.block_storage.get_volume(next(compute.volume_attachments(server)).volume_id)
    later = cloud.admin.create_volume(1, volume_type=imported.volume_type)
    cloud.admin.attach_volume(compute.get_server(server), later)
    assert "<target dev='vdd' bus='virtio'/>" in cloud.virsh("dumpxml", server)
    compute.delete_server(server)


@pytest.fixture(scope="module")
def tenant(cloud):
    return cloud.tenant("formats")


@pytest.mark.parametrize("metadata", [{}, {"HA_Enabled": "True"}], ids=["local", "store"])
@pytest.mark.parametrize("disk_format, options", FORMATS)
def test_each_format_boots_and_suspends(tenant, disk_format, options, metadata):
    # A boot sector that prints to the serial port and halts.
    code = b"\xba\xf8\x03" + b"".join(bytes([0xB0, letter, 0xEE]) for letter in b"BOOTED\n") + b"\xf4\xeb\xfd"
    disk = (code.ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0")
    file = lzma.compress(convert(disk, options), preset=0)
    image = tenant.api.image.create_image(
        "disk", data=file, disk_format=disk_format, container_format="bare", allow_duplicates=True
    )

    server = tenant.create("format", image_id=image.id, metadata=metadata)

    tenant.wait(server)
    compute = tenant.api.compute
    assert bool(compute.get_server(server).attached_volumes) == bool(metadata)
    wait_for_console(compute, server, "BOOTED")
    compute.suspend_server(server)
    tenant.wait(server, "SUSPENDED")
    compute.delete_server(server)
