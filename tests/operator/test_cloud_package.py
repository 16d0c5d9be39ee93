"""The maintainer scripts of the package kodiak-cloud, in a disposable view of this machine."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from package_machine import Machine

CHECKOUT = Path(__file__).resolve().parents[2]
UNITS = "/etc/systemd/system"
NO_MAIN_CLUSTER = "/etc/postgresql-common/createcluster.d/kodiak-cloud.conf"
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def machine(root: Path) -> Iterator[Machine]:
    machine = Machine(root, CHECKOUT)
    try:
        for script in "preinst", "postrm":
            machine.path(f"/run/{script}").write_text((CHECKOUT / "packaging/debian/cloud" / script).read_text())
        machine.run("sh", "-c", f"rm -rf {UNITS} {NO_MAIN_CLUSTER} /var/lib/dpkg/updates/*; mkdir {UNITS}")
        yield machine
    finally:
        machine.close()


def install(machine: Machine, states: dict[str, str]) -> None:
    """Runs preinst while dpkg has only these packages. A value is a state, and perhaps further fields."""
    fields = "Version: 2\nArchitecture: all\nMaintainer: a <a@b>\nDescription: a\n\n"
    entries = [f"Package: {name}\nStatus: install ok {state}\n{fields}" for name, state in states.items()]
    machine.path("/var/lib/dpkg/status").write_text("".join(entries))
    machine.run("sh", "/run/preinst", "install")


def masked(machine: Machine) -> set[str]:
    return set(machine.run("find", UNITS, "-lname", "/dev/null", "-printf", "%f\n").replace(".service", "").split())


def test_only_the_units_of_new_packages_are_masked(machine: Machine) -> None:
    states = {
        "openvswitch-switch": "installed",
        "ovn-central": "unpacked\nConfig-Version: 1",
        "ovn-host": "unpacked",
        "postgresql-common": "installed",
    }
    install(machine, states)

    assert masked(machine) == {"ovn-host", "ovn-controller", "etcd"}
    assert not machine.path(NO_MAIN_CLUSTER).exists()


def test_removal_takes_back_only_what_the_installation_has_done(machine: Machine) -> None:
    machine.run("ln", "-s", "/dev/null", f"{UNITS}/ovn-host.service")
    install(machine, {})
    assert len(masked(machine)) == 11 and "create_main_cluster = false" in machine.path(NO_MAIN_CLUSTER).read_text()
    own = machine.path(f"{UNITS}/etcd.service")
    own.unlink()
    own.write_text("[Service]\n")

    machine.run("sh", "/run/postrm", "remove")
    machine.run("sh", "/run/postrm", "purge")

    assert masked(machine) == {"ovn-host"} and own.exists()
    assert not machine.path(NO_MAIN_CLUSTER).exists()
