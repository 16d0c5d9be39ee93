"""What happens to a running guest when Kodiak stops."""

import os
import signal
import subprocess

import pytest
from harness import KODIAK, is_running, kill, until

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture(scope="module")
def guest(cloud):
    """A guest with a mounted volume."""
    tenant = cloud.tenant("owner")
    guest = tenant.boot("web").ready()
    guest.volume = tenant.volume()
    device = guest.attach(guest.volume)
    guest.ssh(f"mkfs.ext4 -q {device} && mount {device} /mnt")
    return guest


def terminate(cloud):
    os.kill(cloud.endpoints["pid"], signal.SIGTERM)
    until(lambda: not is_running(cloud.endpoints["pid"]), "the end of the server")


def crash_with(*daemons):
    """Kodiak is killed first, so that it cannot restart the daemons."""

    def crash(cloud):
        cloud.crash()
        for daemon in daemons:
            kill(cloud.pid(daemon))

    return crash


CRASHES = {"crash": crash_with(), "crash-libvirtd": crash_with("libvirtd")}
STOPS = CRASHES | {
    "crash-ovn": crash_with("ovn-northd", "ovn-controller", "ovsdb-northbound", "ovsdb-southbound"),
    "sigterm": terminate,
    "keep": lambda cloud: cloud.down("--keep-guests"),
}


@pytest.mark.parametrize("stop", STOPS)
def test_a_guest_survives_a_restart_without_an_io_error(cloud, guest, stop):
    boot = guest.ssh(BOOT_ID)
    STOPS[stop](cloud)
    cloud.up()
    guest.tenant.wait(guest.id)
    guest.ready()
    guest.ssh(f"echo {stop} >/mnt/{stop} && sync && echo 3 >/proc/sys/vm/drop_caches && md5sum /bin/* >/dev/null")
    assert guest.ssh(f"cat /mnt/{stop}") == stop
    assert guest.ssh(BOOT_ID) == boot
    assert "I/O error" not in guest.ssh("dmesg")


def test_the_database_is_not_restored_under_running_guests(cloud, guest):
    cloud.down("--keep-guests")
    done = subprocess.run([KODIAK, "identity", "restore", "--data", cloud.data], text=True, capture_output=True)
    cloud.up()
    assert done.returncode == 1
    assert "kodiak down" in done.stderr


@pytest.mark.parametrize("crashed", [None, *CRASHES])
def test_down_shuts_guests_down_and_up_starts_them(cloud, guest, crashed):
    boot = guest.ready().ssh(BOOT_ID)
    daemons = [cloud.pid(file.name) for file in (cloud.data / "host/pids").iterdir()]
    # Without a sync, only a clean shutdown saves this.
    guest.ssh(f"echo {crashed} | tee /root/unsynced >/mnt/unsynced")
    if crashed:
        CRASHES[crashed](cloud)
    cloud.down()
    assert [pid for pid in daemons if is_running(pid)] == []
    assert subprocess.run(["pgrep", "-a", "qemu"], capture_output=True).stdout == b""

    cloud.up()
    guest.tenant.wait(guest.id)
    assert guest.ready().ssh(BOOT_ID) != boot
    guest.ssh(f"mount {guest.device(guest.volume)} /mnt")
    assert guest.ssh("cat /root/unsynced /mnt/unsynced").split() == [str(crashed)] * 2


def test_down_leaves_no_process_if_the_server_cannot_start(cloud, guest):
    guest.ready().ssh("echo synced >/mnt/synced && sync")
    cloud.crash()
    config = cloud.data / "kodiak.toml"
    valid = config.read_text()
    config.write_text(valid + "not TOML\n")
    done = subprocess.run([KODIAK, "down", "--data", cloud.data], text=True, capture_output=True)
    left = subprocess.run(["pgrep", "-a", "qemu"], capture_output=True).stdout
    config.write_text(valid)
    cloud.up()
    assert done.returncode == 0
    assert "powered off without a shutdown" in done.stderr
    assert left == b""

    guest.tenant.wait(guest.id)
    guest.ready().ssh(f"mount {guest.device(guest.volume)} /mnt")
    assert guest.ssh("cat /mnt/synced") == "synced"
