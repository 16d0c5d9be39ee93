"""Three machines of the release in KODIAK_RELEASED become gateways one by one. Run `make rolling-upgrade`."""

import os
import subprocess

from datacenter import NETWORK, sh, until
from harness import KODIAK
from machines import Machine, ThreeMachines
from test_high_availability import Writer, active, move


class ReleasedMachines(ThreeMachines):
    def start(self):
        Machine.binary = os.environ["KODIAK_RELEASED"]
        super().start()


CLOUD = ReleasedMachines


def upgrade(machine):
    """Does what the package does: the guests and the daemons keep running."""
    machine.kodiak("down", "--keep-guests")
    sh(*machine.enter, "pkill", "-f", "lan serve eth0 --data")
    machine.binary = KODIAK
    machine.up()
    machine.kodiak("cluster", "watch")


def in_namespace(machine, *command):
    return sh(*machine.enter, "nsenter", f"--target={machine.pid('namespace')}", "--net", *command)


def responders(cloud, address):
    """The machines that answer ARP for an address."""
    arping = ["busybox", "arping", "-b", "-c2", "-w3", "-I", "datacenter", address]
    replies = subprocess.run(arping, capture_output=True, text=True).stdout
    macs = {it: in_namespace(it, "ip", "-brief", "link", "show", "lan").split()[2] for it in cloud.hosts.values()}
    return [machine for machine, mac in macs.items() if mac in replies]


def test_a_session_outlasts_the_upgrade_and_each_machine_then_serves_its_servers(cloud):
    first = active(cloud)
    second, third = (it for it in cloud.hosts.values() if it is not first)
    guest = Writer(**vars(cloud.boot_on(second, cloud.tenant("owner"), "web"))).ready()
    assert responders(cloud, guest.floating_ip) == [first]

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([*guest.ssh_command(), "cat"], **pipes) as session:

        def assert_served_by(machine):
            until(lambda: responders(cloud, guest.floating_ip) == [machine], f"the floating IP on {machine.name}")
            until(lambda: responders(cloud, f"{NETWORK}.200") == [active(cloud)], "one gateway")
            session.stdin.write("kept\n")
            assert session.stdout.readline() == "kept\n"

        assert_served_by(first)
        upgrade(second)
        assert_served_by(first)
        upgrade(first)
        assert active(cloud) is first
        assert_served_by(second)

        upgrade(third)
        move(cloud, guest, third)
        assert_served_by(third)
