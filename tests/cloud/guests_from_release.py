"""Guests that the binary in KODIAK_RELEASED started keep working after an upgrade. Run `make rolling-upgrade`."""

import os
import tempfile
from pathlib import Path

import harness
import pytest
from harness import Cloud, until

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
HARDWARE = "grep . /sys/bus/pci/devices/*/device /sys/devices/system/cpu/cpu?/topology/physical_package_id"
READ = "echo 3 >/proc/sys/vm/drop_caches; md5sum /bin/* >/dev/null; cat /note"


@pytest.fixture
def cloud(machine):
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        cloud = Cloud(Path(folder))
        yield cloud
        print((cloud.data / "kodiak.log").read_text()[-4000:])
        cloud.down()


def is_confined(cloud, guest):
    pid = int((cloud.data / f"host/live/libvirt/qemu/run/{guest.id}.pid").read_text())
    assert Path(f"/proc/{pid}/root/usr").exists()
    return not Path(f"/proc/{pid}/root{cloud.data}/identity.key").exists()


def test_running_and_suspended_guests_survive_an_upgrade(cloud, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(harness, "KODIAK", os.environ["KODIAK_RELEASED"])
        cloud.up()
        tenant = cloud.tenant("owner")
        compute = tenant.api.compute
        flavor = cloud.admin.compute.create_flavor(name="two", ram=160, vcpus=2, disk=1).id
        running, suspended = guests = [tenant.boot(name, flavor_id=flavor).ready() for name in ("running", "suspended")]
        for guest in guests:
            guest.ssh(f"echo kept >/note; dd if=/note of={guest.attach(tenant.volume())} conv=sync,fsync; sync")
        boots = [guest.ssh(BOOT_ID) for guest in guests]
        plain = tenant.boot("plain", flavor_id=flavor).ready()
        hardware = plain.ssh(HARDWARE)
        compute.suspend_server(suspended.id)
        tenant.wait(suspended.id, "SUSPENDED")
        cloud.down("--keep-guests")

    cloud.up()
    compute.resume_server(suspended.id)
    tenant.wait(suspended.id)
    assert [guest.ready().ssh(BOOT_ID) for guest in guests] == boots
    assert [is_confined(cloud, guest) for guest in guests] == [False, True]
    for guest in guests:
        assert guest.ssh(f"{READ}; head -n 1 /dev/vdb") == "kept\nkept"
        assert guest.attach(tenant.volume()) == "/dev/vdc"
    image = compute.create_server_image(running.id, "copy").id
    until(lambda: tenant.api.image.get_image(image).status == "active", "the snapshot")
    assert tenant.boot("copy", image_id=image).ready().ssh(READ) == "kept"

    compute.reboot_server(plain.id, "SOFT")
    tenant.wait(plain.id)
    assert plain.ready().ssh(HARDWARE) == hardware and is_confined(cloud, plain)
