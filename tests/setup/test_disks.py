"""Which block devices `kodiak setup` formats. They are loop devices that these tests create."""

import hashlib
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from failover.machine import DATA, UID, Lan
from framework import run
from site_machines import FSTAB, STORE, attempt, boot, new_machine, refusal, setup

NewDevice = Callable[..., str]


@pytest.fixture
def new_device(tmp_path: Path) -> Iterator[NewDevice]:
    devices: list[str] = []

    def create(*options: str, size: str = "2G") -> str:
        image = tmp_path / f"device-{len(devices)}"
        run("truncate", "--size", size, image)
        devices.append(run("losetup", "--find", "--show", *options, image).stdout.strip())
        return devices[-1]

    yield create
    for device in devices:
        run("losetup", "--detach", device)


def start_of(device: str) -> str:
    with open(device, "rb") as file:
        return hashlib.sha256(file.read(4 << 20)).hexdigest()


def write_partition_table(device: str) -> None:
    entry = struct.pack("<B3xB3xII", 0, 0x83, 2048, 4096)
    with open(device, "r+b") as file:
        file.write(bytes(446) + entry + bytes(48) + b"\x55\xaa")


def test_a_device_with_anything_on_it_is_left_alone(new_device: NewDevice, lan: Lan) -> None:
    machine, other = new_machine(lan), new_machine(lan)
    blank, formatted, swap, table, mounted, elsewhere = (new_device() for _ in range(6))
    for device in formatted, mounted, elsewhere:
        run("mkfs.ext4", "-q", "-L", "kodiak", "-E", "lazy_itable_init=0", device)
    run("mkswap", swap)
    write_partition_table(table)
    machine.run("mount", "-o", "ro", mounted, "/mnt", user="root")
    other.run("mount", "-o", "ro", elsewhere, "/mnt", user="root")
    partitioned = new_device("--partscan")
    run("addpart", partitioned, 1, 2048, 4096)

    cases = {
        formatted: "it has a signature (ext4)",
        swap: "it has a signature (swap)",
        table: "it has a signature (dos)",
        partitioned: "it has the partition",
        mounted: "it is mounted at /mnt",
        elsewhere: "it is in use",
        new_device("--read-only"): "it is read-only",
        new_device(size="100M"): "needs at least",
        blank: "is named twice",
    }
    before = {device: start_of(device) for device in cases}
    for device, expected in cases.items():
        assert expected in refusal(machine, *STORE, "--disk", blank, "--disk", device)
    assert "neither a block device nor a directory" in refusal(machine, *STORE, "--disk", "/srv/fstab")
    assert "it is not empty" in refusal(machine, *STORE, "--disk", "/run")
    assert f"FORMAT {blank}" in attempt(machine, *STORE, "--disk", blank).stdout

    assert {device: start_of(device) for device in cases} == before
    assert machine.path(FSTAB).read_text() == "" and not machine.path(DATA).exists()


def test_a_named_device_is_formatted_once_and_mounted_at_boot(new_device: NewDevice, lan: Lan) -> None:
    machine = new_machine(lan)
    named, unnamed = new_device(), new_device()
    untouched = start_of(unnamed)
    machine.path(FSTAB).write_text("# no line break")

    # The run fails after it has formatted the disk, because the data directory cannot be created.
    machine.run("mount", "-t", "tmpfs", "-o", "ro", "full", "/mnt", user="root")
    assert "Formatting" in refusal(machine, *STORE, "--disk", named, "--data", "/mnt/kodiak")
    printed = setup(machine, *STORE, "--disk", named)
    assert "an earlier run has formatted" in printed and "Formatting" not in printed

    comment, entry = machine.path(FSTAB).read_text().splitlines()
    place = entry.split()[1]
    assert comment == "# no line break" and "nofail" in entry
    assert machine.path(f"{place}/identity").stat().st_uid == UID
    assert start_of(unnamed) == untouched

    machine.run("sync", "--file-system", "/srv", user="root")
    machine.power_off()
    boot(machine)
    machine.run("mount", "--all", user="root")
    setup(machine, *STORE, "--disk", named)
    assert "1 of 1 device" in machine.kodiak("status").stdout
