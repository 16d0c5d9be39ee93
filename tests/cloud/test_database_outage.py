"""`kodiak down` when a guest has outlived both Kodiak and PostgreSQL."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness import KODIAK, TIMEOUT, until

sys.path.append(str(Path(__file__).parents[1] / "operator"))
from postgres_servers import Server


@pytest.fixture(scope="module")
def database(cloud):
    server = Server(cloud.folder / "postgres")
    server.start_primary()
    cloud.down()
    cloud.kodiak("database", "migrate", "--to", server.url)
    cloud.up()
    yield server
    cloud.down()
    server.crash()


@pytest.fixture(scope="module")
def guest(cloud, database):
    return cloud.tenant("owner").boot("web")


def down_during_outage(cloud, database):
    """Returns a `kodiak down` that is waiting for the database."""
    cloud.crash()
    database.crash()
    # A shell's background job ignores SIGINT.
    command = ["env", "--default-signal=INT", KODIAK, "down", "--data", cloud.data]
    down = subprocess.Popen(command, text=True, stderr=subprocess.PIPE)
    assert any("Ctrl-C" in line for line in down.stderr)
    return down


def start_again(cloud, guest):
    cloud.up()
    guest.tenant.wait(guest.id)
    return guest.ready()


def test_guests_shut_down_cleanly_once_the_database_returns(cloud, database, guest):
    volume = guest.tenant.volume()
    device = guest.ready().attach(volume)
    guest.ssh(f"mkfs.ext4 -q {device} && mount {device} /mnt")
    # Without periodic writeback, only a clean shutdown saves the files.
    guest.ssh("echo 0 >/proc/sys/vm/dirty_writeback_centisecs && echo kept | tee /root/unsynced >/mnt/unsynced")
    down = down_during_outage(cloud, database)
    database.recover()
    assert down.wait(TIMEOUT) == 0
    assert down.stderr.read() == ""
    start_again(cloud, guest).ssh(f"mount {guest.device(volume)} /mnt")
    assert guest.ssh("cat /root/unsynced /mnt/unsynced").split() == ["kept", "kept"]


def test_an_interrupted_wait_leaves_guests_running(cloud, database, guest):
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    boot = guest.ready().ssh(boot_id)
    down = down_during_outage(cloud, database)
    down.send_signal(signal.SIGINT)
    assert down.wait(TIMEOUT) == -signal.SIGINT
    database.recover()
    until(lambda: '"control_plane"' not in (cloud.data / "endpoints.json").read_text(), "the control plane")
    assert start_again(cloud, guest).ssh(boot_id) == boot


def test_a_long_outage_ends_with_a_warning_and_keeps_synced_data(cloud, database, guest):
    guest.ready().ssh("echo kept >/root/synced && sync")
    down = down_during_outage(cloud, database)
    assert down.wait(TIMEOUT) == 0
    assert "powered off without a shutdown" in down.stderr.read()
    assert subprocess.run(["pgrep", "-a", "qemu"], capture_output=True).stdout == b""
    database.recover()
    assert start_again(cloud, guest).ssh("cat /root/synced") == "kept"
