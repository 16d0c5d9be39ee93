"""What a running guest sees of an ISO image, an extended volume and a snapshot."""

import subprocess

import pytest
from harness import until

SECTORS_PER_GIB = 2 << 20
BACKENDS = """
[volume.backend.files]
driver = "file"
folder = "volume-files"

[volume.backend.objects]
driver = "object"
"""
# Writes its own number to one sector after another until it is told to stop, and then leaves the count.
WRITER = """n=0; while [ ! -e /var/run/stop ]; do
    echo $n | dd of={device} bs=512 seek=$n conv=sync oflag=direct 2>/dev/null || exit; n=$((n + 1))
done; echo $n > /var/run/count"""


@pytest.fixture(scope="module")
def tenant(cloud):
    """The node exports an `object` volume itself, and a `file` volume through qemu-nbd."""
    cloud.down()
    with open(cloud.data / "kodiak.toml", "a") as settings:
        settings.write(BACKENDS)
    cloud.up()
    for name in ("files", "objects"):
        cloud.admin.block_storage.create_type(name=name, extra_specs={"volume_backend_name": name})
    return cloud.tenant("hardware")


@pytest.fixture(scope="module")
def guest(cloud, tenant):
    root = {"source_type": "image", "uuid": cloud.image, "destination_type": "volume", "volume_size": 1,
            "boot_index": 0}
    cloud.admin.image.update_image(cloud.image, os_require_quiesce="yes")
    return tenant.boot("hardware", image_id="", block_device_mapping=[root]).ready()


@pytest.mark.parametrize("volume_type", ["files", "objects"])
def test_a_volume_grows_while_the_guest_writes_to_it(tenant, guest, volume_type):
    volume = tenant.volume(volume_type=volume_type)
    device = guest.attach(volume)
    guest.ssh(f"rm -f /var/run/stop /var/run/count; ({WRITER.format(device=device)}) >/dev/null 2>&1 &")
    for size in (2, 3):
        grow(guest, volume, device, size)
    guest.ssh("touch /var/run/stop")
    count = int(until(lambda: guest.run("cat /var/run/count").stdout, "the writer to stop", 60))
    written = guest.ssh(f"dd if={device} bs=512 count={count} iflag=direct | tr -d '\\0'")
    assert count and written.split() == [str(number) for number in range(count)]


def grow(guest, volume, device, size):
    guest.tenant.api.block_storage.post(
        f"/volumes/{volume}/action", json={"os-extend": {"new_size": size}}, microversion="3.42").raise_for_status()
    sectors = size * SECTORS_PER_GIB
    until(lambda: guest.ssh(f"blockdev --getsz {device}") == str(sectors), f"{device} to have {size} GiB", 90)
    guest.ssh(f"echo end | dd of={device} bs=512 seek={sectors - 1} conv=sync oflag=direct")
    assert guest.ssh(f"dd if={device} bs=512 skip={sectors - 1} iflag=direct | head -1") == "end"
    guest.tenant.wait_for_volume(volume, "in-use")


def test_a_volume_grows_while_the_guest_is_suspended(tenant, guest):
    volume = tenant.volume(volume_type="files")
    device, volumes = guest.attach(volume), tenant.api.block_storage
    tenant.api.compute.suspend_server(guest.id)
    tenant.wait(guest.id, "SUSPENDED")
    extend = {"os-extend": {"new_size": 2}}
    volumes.post(f"/volumes/{volume}/action", json=extend, microversion="3.42").raise_for_status()
    until(lambda: volumes.get_volume(volume).size == 2, "the volume to grow")
    until(lambda: tenant.api.compute.post(f"/servers/{guest.id}/action", json={"resume": None}).ok, "the resume")
    tenant.wait(guest.id)
    until(lambda: guest.ready().ssh(f"blockdev --getsz {device}") == str(2 * SECTORS_PER_GIB), "the new size", 90)


def test_a_snapshot_of_a_volume_backed_server_has_unsynced_files(tenant, guest):
    guest.ssh("echo 0 > /proc/sys/vm/dirty_writeback_centisecs; echo unsynced > /note")
    image = tenant.api.compute.create_server_image(guest.id, "frozen").id
    until(lambda: tenant.api.image.get_image(image).status == "active", "the snapshot")
    guest.ssh("echo thawed > /note; sync")
    assert tenant.boot("copy", image_id=image).ready().ssh("cat /note") == "unsynced"


def test_an_uploaded_iso_image_boots(cloud, tenant, tmp_path):
    # A boot sector that prints to the serial port and halts.
    code = b"\xba\xf8\x03" + b"".join(bytes([0xB0, letter, 0xEE]) for letter in b"INSTALLER\n") + b"\xf4\xeb\xfd"
    (tmp_path / "boot").write_bytes(code.ljust(2048, b"\0"))
    disc = subprocess.check_output(["genisoimage", "-quiet", "-b", "boot", "-no-emul-boot", tmp_path])
    image = tenant.api.image.create_image("installer", data=disc, disk_format="iso", container_format="bare")
    server = tenant.create("installer", image_id=image.id)
    tenant.wait(server)
    until(lambda: "INSTALLER" in tenant.api.compute.get_server_console_output(server)["output"], "the installer", 60)


def test_an_installer_writes_a_disk_in_the_store_that_then_boots(cloud, tmp_path):
    def says(text):
        return b"\xba\xf8\x03" + b"".join(bytes([0xB0, letter, 0xEE]) for letter in text) + b"\xf4\xeb\xfd"

    def wait_for_console(text):
        until(lambda: text in compute.get_server_console_output(server)["output"], text, 90)

    # The CD's first sector has the BIOS write its second sector, at 0x7e00, to the start of the first disk.
    install = bytes.fromhex("31c0 8ec0 bb007e b80103 b90100 ba8000 cd13")
    system = says(b"SYSTEM\n").ljust(510, b"\0") + b"\x55\xaa"
    (tmp_path / "boot").write_bytes(((install + says(b"INSTALLED\n")).ljust(512, b"\0") + system).ljust(2048, b"\0"))
    disc = subprocess.check_output(["genisoimage", "-quiet", "-b", "boot", "-no-emul-boot", tmp_path])
    cloud.admin.image.create_image("netinst", data=disc, disk_format="iso", container_format="bare")
    compute = cloud.admin.compute

    size = ["--cpus", "1", "--memory", "128M", "--disk", "1G"]
    cloud.kodiak("launch", "netinst", "mail", *size, "--ha", "--no-network")
    server = compute.find_server("mail").id
    wait_for_console("INSTALLED")
    assert len(compute.get_server(server).attached_volumes) == 2

    compute.reboot_server(server, "HARD")
    wait_for_console("SYSTEM")
