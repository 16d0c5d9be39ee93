"""A guest that writes to a volume in the object store until the store is full."""

import hashlib
import subprocess

import pytest
from framework import wait_until
from harness import TIMEOUT, Cloud

RUNNING, PAUSED = 1, 3
#: More than a volume accepts before it needs space in the store.
WRITTEN_MIB = 100


@pytest.fixture
def node(machine, new_node, disk):
    node = new_node().up("--device", disk("disk", 350))
    node.down()
    config = node.config.read_text().replace('driver = "file"', 'driver = "object"')
    node.config.write_text(config.replace('folder = "volumes"\n', ""))
    return node.up()


@pytest.fixture
def cloud(node, root):
    cloud = Cloud(root)
    cloud.data = node.folder
    cloud.endpoints = node.endpoints()
    return cloud


def fill(swift):
    """Returns the paths of the objects that have filled the store."""
    swift("PUT", "/filler")
    paths = []
    while (response := swift.send("PUT", f"/filler/{len(paths)}", data=bytes(4 << 20))).ok:
        paths.append(f"/filler/{len(paths)}")
    assert response.status_code == 507
    return paths


def start_writing(guest, device, label):
    """Writes numbered sectors, so that no two chunks are equal."""
    sectors = f"""awk 'BEGIN {{ for (n = 0; n < {WRITTEN_MIB * 256}; n++) printf "{label}%4095d", n }}'"""
    command = f"{sectors} | dd of={device} bs=1M iflag=fullblock oflag=direct conv=fsync"
    return subprocess.Popen([*guest.ssh_command(), command], stdin=subprocess.DEVNULL)


def assert_written(guest, device, label):
    expected = hashlib.md5("".join(f"{label}{n:4095}" for n in range(WRITTEN_MIB * 256)).encode()).hexdigest()
    assert guest.ssh(f"dd if={device} bs=1M count={WRITTEN_MIB} iflag=direct | md5sum").split()[0] == expected
    assert "I/O error" not in guest.ssh("dmesg")


def wait_for_power(guest, state):
    def show():
        return guest.tenant.api.compute.get_server(guest.id)

    return wait_until(f"power state {state}", show, TIMEOUT, accept=lambda it: it.power_state == state, interval=1)


def test_guests_continue_when_space_returns_unless_their_user_paused_them(node, cloud):
    tenant = cloud.tenant("owner")
    guests = {label: tenant.boot(label) for label in "ab"}
    left_alone, paused = guests.values()
    devices = {label: guest.ready().attach(tenant.volume()) for label, guest in guests.items()}
    filler = fill(node.swift())

    writers = {label: start_writing(guest, devices[label], label) for label, guest in guests.items()}
    for guest in guests.values():
        server = wait_for_power(guest, PAUSED)
        assert (server.status, server.fault["code"]) == ("ACTIVE", 507)
        assert "is full" in server.fault["message"]
    tenant.api.compute.pause_server(paused.id)
    tenant.wait(paused.id, "PAUSED")

    for path in filler:
        node.swift()("DELETE", path)

    assert writers["a"].wait(TIMEOUT) == 0
    assert wait_for_power(left_alone, RUNNING).fault is None
    assert_written(left_alone, devices["a"], "a")

    assert cloud.virsh("domstate", paused.id).strip() == "paused"
    assert writers["b"].poll() is None
    assert wait_for_power(paused, PAUSED).fault is None
    tenant.api.compute.unpause_server(paused.id)
    assert writers["b"].wait(TIMEOUT) == 0
    assert_written(paused, devices["b"], "b")
