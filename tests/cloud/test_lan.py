"""Floating IPs on a LAN. The tests' namespace is the machine, and a second namespace is its router and a client."""

import contextlib
import os
import re
import subprocess
import sys

import openstack
import pytest
from harness import KODIAK, until

MACHINE, NEIGHBOUR, INTERNET, UNUSED = "198.18.1.2", "198.18.1.1", "198.18.9.9", "198.18.1.50"
FIRST, RANGE = "198.18.1.100", "198.18.1.100-198.18.1.102"
#: Tells each client its own address.
MIRROR = """
import socket
server = socket.create_server(("", 8765))
print(flush=True)
while True:
    client, (address, _) = server.accept()
    client.sendall(address.encode())
    client.close()
"""
LAYOUTS = {
    "br0": f"ip link add br0 up type bridge; ip link set eth master br0 up; ip address add {MACHINE}/24 dev br0;"
    f"ip route add default via {NEIGHBOUR}",
    "eth": "true",
}
OPTIONS = {"br0": [], "eth": ["--subnet", "198.18.1.0/24", "--gateway", NEIGHBOUR]}

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to add interfaces to the tests' namespace")


def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def refusal(cloud, *arguments):
    done = subprocess.run([KODIAK, "lan", *arguments, "--data", cloud.data], text=True, capture_output=True)
    assert done.returncode != 0, done.stdout
    return done.stderr


@pytest.fixture(scope="module")
def guests(cloud):
    """Their floating IPs are from before the LAN."""
    tenant = cloud.tenant("lan")
    return [guest.ready() for guest in [tenant.boot("first"), tenant.boot("second")]]


@pytest.fixture(params=LAYOUTS)
def lan(request, cloud, guests):
    """The interface, and a function that runs a command on the neighbour."""
    interface = request.param
    with contextlib.ExitStack() as stack:
        prefixes = [[], ["unshare", "--net"]]
        own, other = (stack.enter_context(running(*prefix, sys.executable, "-c", MIRROR)) for prefix in prefixes)
        assert own.stdout.readline() and other.stdout.readline()
        sh(f"""ip link add eth type veth peer name eth0 netns {other.pid}; {LAYOUTS[interface]}
               nsenter -t {other.pid} -n sh -ec 'ip address add {NEIGHBOUR}/24 dev eth0
                   ip address add {INTERNET} dev eth0; ip link set eth0 up'""")
        stack.callback(sh, "ip link delete eth; ip link delete br0 2>/dev/null || true")
        stack.enter_context(running(KODIAK, "lan", "serve", interface, "--data", cloud.data))

        def on_neighbour(*command):
            command = ["nsenter", "-t", str(other.pid), "-n", *command]
            return subprocess.run(command, input="", text=True, capture_output=True, timeout=120).stdout

        yield interface, on_neighbour


@pytest.mark.parametrize("lan", ["eth"], indirect=True)
def test_a_wireless_interface_is_refused(cloud, lan):
    wireless = 'mount -t tmpfs net /sys/class/net; mkdir -p /sys/class/net/eth/phy80211; exec "$@"'
    enable = [KODIAK, "lan", "enable", "eth", RANGE, *OPTIONS["eth"], "--data", cloud.data]
    done = subprocess.run(["unshare", "--mount", "sh", "-ec", wireless, "sh", *enable], text=True, capture_output=True)
    assert done.returncode != 0 and "is wireless" in done.stderr


def test_floating_ips_are_lan_addresses(cloud, guests, lan):
    (first, second), (interface, on_neighbour) = guests, lan
    network, public = first.tenant.api.network, first.tenant.public
    assert "does not exist" in refusal(cloud, "enable", "nothing", RANGE)
    assert f"contains {NEIGHBOUR}" in refusal(cloud, "enable", interface, f"{NEIGHBOUR}-{FIRST}", *OPTIONS[interface])
    cloud.kodiak("lan", "enable", interface, RANGE, *OPTIONS[interface])

    earlier = next(network.ips(floating_ip_address=first.floating_ip))
    port = earlier.port_id
    network.update_ip(earlier, port_id=None)
    floating, spare = (network.create_ip(floating_network_id=public, port_id=target) for target in (port, None))
    address = floating.floating_ip_address
    assert {address, spare.floating_ip_address} == {"198.18.1.101", "198.18.1.102"}
    with pytest.raises(openstack.exceptions.ConflictException):
        network.create_ip(floating_network_id=public)
    with pytest.raises(openstack.exceptions.BadRequestException, match="only floating IPs in the range"):
        cloud.admin.network.create_ip(floating_network_id=public, floating_ip_address=UNUSED)

    def ssh(command):
        options = [word for word in first.ssh_command()[:-1] if "ProxyCommand" not in str(word)]
        return on_neighbour(*options, f"root@{address}", command).strip()

    def source(destination):
        return f"nc -w 3 {destination} 8765 </dev/null || true"

    until(lambda: ssh("echo $SSH_CLIENT").startswith(NEIGHBOUR + " "), "ssh from the LAN")
    assert len(ssh("yes | head -c 2000001")) == 2000001
    assert [ssh(source(destination)) for destination in (NEIGHBOUR, INTERNET)] == [address, address]
    assert second.ssh(source(NEIGHBOUR)) == FIRST
    assert " 0% packet loss" in ssh(f"ping -c 1 -W 30 -s 3000 {NEIGHBOUR}")
    assert second.ssh(f"nc -w 3 {address} 22 -e true && echo yes") == "yes"
    assert ssh(source(MACHINE) + "; echo none") == "none"
    for target, is_answered in [(FIRST, True), (UNUSED, False), ("203.0.113.1", False)]:
        assert ("Unicast reply" in on_neighbour("busybox", "arping", "-c1", "-w2", "-Ieth0", target)) == is_answered

    cloud.down()
    cloud.up()
    until(lambda: ssh("echo back") == "back", "ssh from the LAN after a restart")
    assert "It is connected." in cloud.kodiak("lan", "show")
    on_neighbour("sysctl", "net.ipv4.conf.eth0.arp_ignore=8")
    assert f"the gateway {NEIGHBOUR} does not respond" in refusal(cloud, "show")
    on_neighbour("sysctl", "net.ipv4.conf.eth0.arp_ignore=0")

    # Neighbours cache the MAC address.
    cached = on_neighbour("ip", "neighbour", "show", address).split()[4]
    cloud.kodiak("lan", "enable", interface, "198.18.1.90-198.18.1.102", *OPTIONS[interface])
    assert ssh("echo kept") == "kept" and cached in on_neighbour("ip", "neighbour", "show", address)
    sh(f"ip link set {interface} down")
    assert "is down" in refusal(cloud, "show")
    sh(f"ip link set {interface} up")

    assert "Delete it first" in refusal(cloud, "disable")
    network.delete_ip(floating)
    network.delete_ip(spare)
    cloud.kodiak("lan", "disable")
    assert "Unicast reply" not in on_neighbour("busybox", "arping", "-c1", "-w2", "-Ieth0", FIRST)
    network.update_ip(earlier, port_id=port)
    assert first.ready() and second.ready()


@pytest.mark.parametrize("lan", ["br0"], indirect=True)
def test_the_lans_router_does_not_lead_to_the_machines_other_subnets(cloud, guests, lan):
    (guest, _), (interface, on_neighbour) = guests, lan
    closed, allowed, denied = "198.18.2.1", "198.18.2.3", "198.18.1.3"
    sh("ip address add 198.18.2.2/24 dev br0")
    for address in closed, allowed, denied:
        on_neighbour("ip", "address", "add", address, "dev", "eth0")
    config = cloud.data / "kodiak.toml"
    keys = f'tunnel_address = "198.18.2.2"\nuplink_allow = ["{allowed}/32"]\nuplink_deny = ["{denied}/32"]\n'
    cloud.down()
    config.write_text(re.sub(r"(?m)^uplink_\w+ = .*\n", "", config.read_text()).replace("[host]\n", f"[host]\n{keys}"))
    cloud.up()
    guest.ready()

    def source(destination):
        return guest.run(f"nc -w 5 {destination} 8765 </dev/null").stdout

    for first in FIRST, "198.18.1.90":
        cloud.kodiak("lan", "enable", interface, f"{first}-198.18.1.102")
        until(lambda first=first: source(NEIGHBOUR) == first, f"the guest to use {first}")
    assert [source(address) for address in (INTERNET, allowed)] == [first, first]
    # Unlike `source`, this fails if ssh does.
    assert [guest.ssh(f"nc -w 5 {address} 8765 </dev/null || true") for address in (closed, denied)] == ["", ""]
