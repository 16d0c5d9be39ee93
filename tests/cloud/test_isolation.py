"""What a guest can and cannot reach, shown with real traffic. Each refusal has a control that succeeds."""

import contextlib
import json
import os
import re
import socket
import socketserver
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from harness import until

GATEWAY = "203.0.113.1"
# The tests' namespace stands for the machine, and a second namespace behind it for the internet.
MACHINE, INTERNET, LINK_LOCAL = "198.18.0.1", "198.18.0.2", "169.254.77.1"
RESOLVER = "127.0.0.53"
# slirp4netns's name for the machine's loopback interface.
UPLINK_GATEWAY = "192.0.2.2"
PORT = 8765
METADATA = "http://169.254.169.254/openstack/latest"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to add interfaces to the tests' namespace")


def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)


class ResolveEverything(socketserver.BaseRequestHandler):
    """Responds to each DNS query with one A record for INTERNET. Like the real DNS, it has no domain `internal`."""

    def handle(self):
        query, server = self.request
        question = query[12:query.index(0, 12) + 5]
        if b"\x08internal\0" in question:
            server.sendto(query[:2] + bytes.fromhex("81830001000000000000") + question, self.client_address)
            return
        record = bytes.fromhex("c00c00010001000000000004") + socket.inet_aton(INTERNET)
        server.sendto(query[:2] + bytes.fromhex("81800001000100000000") + question + record, self.client_address)


@contextlib.contextmanager
def web_server(folder, *prefix):
    command = [*prefix, sys.executable, "-u", "-m", "http.server", "--bind", "0.0.0.0", "-d", folder, str(PORT)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        try:
            assert server.stdout.readline()
            yield server
        finally:
            server.kill()


@pytest.fixture(scope="module")
def surroundings(machine, tmp_path_factory):
    """A web server on every address of the machine, one on the internet, and a resolver on the machine's loopback."""
    folder = tmp_path_factory.mktemp("surroundings")
    (folder / "index.html").write_text("reached")
    (folder / "resolv.conf").write_text(f"nameserver {RESOLVER}\n")
    with contextlib.ExitStack() as stack:
        stack.enter_context(web_server(folder))
        if os.geteuid() == 0:
            internet = stack.enter_context(web_server(folder, "unshare", "--net")).pid
            sh(f"""ip link add internet up type veth peer name eth0 netns {internet}
                   ip address add {MACHINE}/30 dev internet
                   ip route add {LINK_LOCAL} via {INTERNET}
                   nsenter -t {internet} -n sh -ec 'ip address add {INTERNET}/30 dev eth0
                       ip address add {LINK_LOCAL} dev eth0; ip link set eth0 up'
                   mount --bind {folder}/resolv.conf /etc/resolv.conf""")
            stack.callback(sh, "umount /etc/resolv.conf; ip link delete internet")
            resolver = stack.enter_context(socketserver.UDPServer((RESOLVER, 53), ResolveEverything))
            threading.Thread(target=resolver.serve_forever, daemon=True).start()
            # A read that outlives its socket restarts after a signal, on whichever socket has the descriptor by then.
            stack.callback(resolver.shutdown)
        yield


@pytest.fixture(scope="module")
def guests(surroundings, cloud):
    """Two guests of one project, and one of another project that has the same CIDR and the first guest's address."""
    ours, theirs = cloud.tenant("ours"), cloud.tenant("theirs")

    def boot(tenant, name, address):
        return tenant.boot(name, networks=[{"uuid": tenant.network, "fixed_ip": address}])

    booting = [boot(ours, "first", "10.1.0.11"), boot(ours, "second", "10.1.0.12"), boot(theirs, "other", "10.1.0.11")]
    return [guest.ready() for guest in booting]


def reaches(guest, address, port=PORT):
    return guest.ssh(f"nc -w 3 {address} {port} -e true && echo yes || echo no") == "yes"


def echo_requests(guest):
    """How many pings the guest's kernel has received."""
    names, values = (line.split() for line in guest.ssh("grep ^Icmp: /proc/net/snmp").splitlines())
    return int(values[names.index("InEchos")])


def delivers(sender, script, receiver):
    """Whether a ping in the script arrives, with or without a reply."""
    before = echo_requests(receiver)
    sender.ssh(f"trap '' HUP; {script}; true")
    return echo_requests(receiver) > before


def port_of(guest):
    return next(guest.tenant.api.network.ports(device_id=guest.id))


def test_fixed_ips_are_private_to_a_network(guests):
    first, second, other = guests
    ping = f"ping -c 2 -W 1 {second.fixed_ip}"
    assert delivers(first, ping, second)
    assert not delivers(other, ping, second)
    neighbour = f"arp -s {second.fixed_ip} {port_of(second).mac_address}"
    assert not delivers(other, f"{neighbour}; {ping}", second)


@needs_root
def test_names_are_private_to_a_project(guests):
    first, second, other = guests
    assert f"({second.fixed_ip})" in first.ssh("ping -c 1 second.internal")
    assert "bad address" in other.run("ping -c 1 second.internal").stderr


def test_a_floating_ip_admits_only_what_the_security_group_allows(guests):
    first, second, other = guests
    second.ssh(f"httpd -p {PORT} -h /mnt")
    assert reaches(second, "127.0.0.1")
    assert reaches(other, second.floating_ip, 22)
    assert not reaches(other, second.floating_ip)


def test_each_guest_gets_only_its_own_metadata(guests):
    first, second, other = guests
    assert first.fixed_ip == other.fixed_ip
    for guest in guests:
        forged = f"-H 'X-Forwarded-For: {second.fixed_ip}' -H 'X-Instance-ID: {second.id}'"
        assert json.loads(guest.ssh(f"curl -sf {forged} {METADATA}/meta_data.json"))["uuid"] == guest.id


def test_the_metadata_address_leads_nowhere_else(cloud, guests):
    first = guests[0]
    assert reaches(first, "169.254.169.254", 80)
    assert not reaches(first, "169.254.169.254")
    first.ssh(f"ip route add {UPLINK_GATEWAY} via 169.254.169.254 dev eth0 onlink")
    assert not reaches(first, UPLINK_GATEWAY)
    first.ssh(f"ip route del {UPLINK_GATEWAY}")


def test_a_spoofed_ip_is_dropped_unless_it_is_an_allowed_pair(guests):
    first, second, _ = guests
    first.ssh(f"ip address add 10.1.0.99/32 dev eth0; arp -s {second.fixed_ip} {port_of(second).mac_address}")
    spoof = f"ping -c 2 -W 1 -I 10.1.0.99 {second.fixed_ip}"
    assert not delivers(first, spoof, second)
    first.tenant.api.network.update_port(port_of(first), allowed_address_pairs=[{"ip_address": "10.1.0.99"}])
    until(lambda: delivers(first, spoof, second), "the allowed pair to pass")


def test_a_spoofed_mac_is_dropped_unless_it_is_an_allowed_pair(guests):
    first, second, _ = guests
    port, mac = port_of(first), "fa:16:3e:99:99:99"
    spoof = f"""ip link set eth0 address {mac}; arp -s {second.fixed_ip} {port_of(second).mac_address}
                ping -c 2 -W 1 {second.fixed_ip} >/dev/null; ip link set eth0 address {port.mac_address}"""
    assert not delivers(first, spoof, second)
    pair = {"ip_address": first.fixed_ip, "mac_address": mac}
    first.tenant.api.network.update_port(port, allowed_address_pairs=[pair])
    until(lambda: delivers(first, spoof, second), "the allowed pair to pass")


def test_a_guest_does_not_reach_the_machines_loopback(guests):
    socket.create_connection(("127.0.0.1", PORT)).close()
    guests[0].ssh(f"ping -c 1 -W 10 {GATEWAY}")
    assert not reaches(guests[0], UPLINK_GATEWAY)
    assert not reaches(guests[0], GATEWAY)


def test_a_guest_does_not_reach_the_namespaces_kernel(cloud, guests, tmp_path):
    first = guests[0]
    enter = ["nsenter", f"--target={cloud.pid('namespace')}", "--user", "--net", "--preserve-credentials"]
    links = json.loads(subprocess.check_output([*enter, "ip", "-json", "link"]))
    tap = next(link for link in links if link["ifname"] == "tap" + port_of(first).id.replace("-", "")[:12])
    with web_server(tmp_path, *enter):
        subprocess.run([*enter, "curl", "-sfo", "/dev/null", "--noproxy", "*", f"{GATEWAY}:{PORT}"], check=True)
        assert not reaches(first, GATEWAY)

    # The kernel receives frames that are addressed to the tap itself, whatever OVN does with them.
    def received():
        lines = subprocess.check_output([*enter, "grep", "^Icmp:", "/proc/net/snmp"], text=True).splitlines()
        return dict(zip(*map(str.split, lines), strict=True))["InEchos"]

    before = received()
    first.ssh(f"""ip route add {GATEWAY} via 10.1.0.250; arp -s 10.1.0.250 {tap["address"]}
                  ping -c 2 -W 1 {GATEWAY}; ip route del {GATEWAY}""")
    assert received() == before
    assert first.run(f"arping -c 1 -w 2 -I eth0 {GATEWAY}").returncode == 1
    first.ssh(f"ping -c 1 -W 10 {GATEWAY}")
    assert received() != before


@needs_root
def test_the_uplink_leads_to_the_internet_only(guests):
    first = guests[0]
    assert first.ssh(f"curl -sf http://example.test:{PORT}/") == "reached"
    for address in (MACHINE, LINK_LOCAL):
        socket.create_connection((address, PORT)).close()
        assert not reaches(first, address)


@needs_root
def test_an_address_that_the_machine_gains_is_closed_too(cloud, guests):
    gained = "198.18.1.1"
    sh(f"ip address add {gained} dev internet")
    socket.create_connection((gained, PORT)).close()
    until(lambda: not reaches(guests[0], gained), "the firewall to include the new address", timeout=60)
    assert reaches(guests[0], INTERNET)


def test_no_token_is_in_a_command_line_a_domain_or_a_log(cloud, guests):
    first = guests[0]
    first.attach(first.tenant.volume())
    tokens = [api.auth_token for api in (cloud.admin, first.tenant.api, guests[2].tenant.api)]
    # Every token begins with its kind and the ID of its key, so this also finds those of Kodiak's own services.
    token = re.compile(re.escape(tokens[0][:6]) + r"[\w-]{60}")
    assert all(map(token.match, tokens))
    texts = {guest.id: cloud.virsh("dumpxml", "--security-info", guest.id) for guest in guests}
    for pattern in ("kodiak.log", "host/**/*.log", "host/**/*.xml", "servers/*/*.log", "servers/*/*.json"):
        files = list(cloud.data.glob(pattern))
        assert files, pattern
        texts |= {file: file.read_text(errors="replace") for file in files}
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            texts[file] = file.read_text()
    assert any("qemu-system" in text and first.id in text for file, text in texts.items() if "/proc" in str(file))
    for place, text in texts.items():
        assert not token.search(text) and cloud.endpoints["identity"]["password"] not in text, place
