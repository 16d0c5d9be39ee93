"""The simulated machines fail as real ones do. Otherwise the fault check would pass too easily."""

import signal

import pytest
from framework import wait_until

from . import disk
from .machine import MOUNT, Lan

SERVER = "import socket; s = socket.create_server(('', 7000))\nwhile True: s.accept()"
CLIENT = "import socket, sys; socket.create_connection((sys.argv[1], 7000), timeout=2)"


@pytest.fixture
def lan(root):
    with Lan(root) as lan:
        yield lan


def booted(lan):
    machine = lan.add_machine()
    machine.power_on()
    return machine


def test_a_power_cut_discards_only_unsynced_writes_and_changes_the_boot_id(lan):
    machine = booted(lan)
    boot = machine.run("cat", "/proc/sys/kernel/random/boot_id").stdout
    machine.write(MOUNT / "synced", "kept")
    machine.run("sh", "-c", f"echo lost >>{MOUNT}/synced")

    machine.power_off()
    machine.power_on()

    assert machine.run("cat", MOUNT / "synced").stdout == "kept"
    assert machine.run("cat", "/proc/sys/kernel/random/boot_id").stdout != boot


def test_a_full_disk_refuses_writes_until_it_is_freed(lan):
    machine = booted(lan)
    write = ["dd", "if=/dev/zero", f"of={MOUNT}/file", "bs=8k", "count=1", "conv=fsync"]

    disk.fill(machine.path(MOUNT))
    assert "No space left" in machine.run(*write, check=False).stderr

    disk.free(machine.path(MOUNT))
    machine.run(*write)


def test_a_one_way_partition_leaves_the_other_direction(lan):
    first = booted(lan)
    second = booted(lan)

    def reaches(client, server):
        return client.run("python3", "-c", CLIENT, server.address, check=False).returncode == 0

    for machine in first, second:
        machine.start_service("server", "python3", "-c", SERVER)
    wait_until("both listen", lambda: reaches(first, second) and reaches(second, first))

    first.refuse(second)
    assert not reaches(second, first)
    wait_until("the other direction works", lambda: reaches(first, second))

    first.accept_all()
    wait_until("the partition has ended", lambda: reaches(second, first))


def test_a_killed_service_restarts_without_privileges(lan):
    machine = booted(lan)
    machine.start_service("idle", "sh", "-c", "echo $(id -un) $$; exec sleep infinity")

    def starts():
        return [line.split() for line in (machine.logs / "idle.log").read_text().splitlines() if "exit" not in line]

    [(user, pid)] = wait_until("the service has started", starts)
    assert user == "kodiak"

    machine.signal(signal.SIGKILL, [int(pid)])
    wait_until("the service has restarted", starts, accept=lambda it: len(it) == 2)
