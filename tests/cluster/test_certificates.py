"""Certificates live for 30 days. The machines of these tests have a clock that goes by a file."""

import glob

import pytest
from load import Swift
from machines import wait_for

#: Makes a program's clock one that can be set.
[CLOCK] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
NAMES = {"one", "two", "three"}


def serves(machine):
    """Whether a machine reads what is there, and writes."""
    swift = Swift(machine.endpoints)
    for name in sorted(NAMES):
        swift.put("c", name, name.encode())
        assert swift.get("c", name) == name.encode()
    return swift.names("c", "") == NAMES


@pytest.mark.machines(3)
def test_certificates_are_renewed_while_machines_run(cluster):
    clock = cluster.folder / "clock"
    clock.write_text("+0")
    Swift(cluster.machines[0].endpoints).client.put_container("c")
    for machine in cluster.machines:
        machine.stop()
        machine.environment = {
            "LD_PRELOAD": CLOCK, "FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        machine.up()
        machine.wait_until_filled()
    # Two thirds of the first ones' life are over.
    clock.write_text("+21d")
    for machine in cluster.machines:
        wait_for(f"{machine.name} renews its certificate", lambda machine=machine: (
            "renewed the node certificate" in machine.log.read_text()
        ))
    # The first ones have expired. Who starts has no connections to anybody.
    clock.write_text("+32d")
    for machine in cluster.machines:
        machine.stop()
        machine.up()
        machine.wait_until_filled()
        assert serves(machine)
