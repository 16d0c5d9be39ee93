"""A real guest directly on the LAN of three machines, each with one network card. The second has a Linux bridge."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import office
import pytest
import requests
from failover.machine import DATA, NETWORK, Lan, Machine
from framework import run, wait_until
from guests import BOOT_TIMEOUT, GuestCloud
from office import LEASES, OFFICE, PREFIX, Capture
from site_machines import status


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuestCloud]:
    folder: Path = tmp_path_factory.mktemp("lan")
    (folder / "script").write_text("#!/bin/sh\necho configured >/note\n")
    with Lan(folder) as lan, office.dhcp_server(folder):
        try:
            cloud = GuestCloud(lan, folder, ["--network", "lan", "--user-data", folder / "script"], has_bridge=True)
            wait_until("a login", lambda: cloud.ssh("echo yes"), retry_on=AssertionError)
            for ethertype in "IPv4", "IPv6":
                rule = {"security_group_id": port(cloud)["security_groups"][0], "direction": "ingress"}
                body = {"security_group_rule": {**rule, "ethertype": ethertype}}
                cloud.network("POST", "/security-group-rules", json=body)
            yield cloud
        finally:
            for machine in lan.machines:
                if machine.is_on:
                    machine.save_logs()
    for image in folder.glob("*.img"):
        image.unlink()


def port(cloud: GuestCloud) -> Any:
    return cloud.network("GET", f"/ports?device_id={cloud.servers()['web']['id']}&sort_key=created_at")["ports"][0]


def change_port(cloud: GuestCloud, **attributes: object) -> None:
    cloud.network("PUT", f"/ports/{port(cloud)['id']}", json={"port": attributes})


def host(cloud: GuestCloud) -> Machine:
    [machine] = cloud.machines_running(cloud.servers()["web"])
    return machine


def pings(cloud: GuestCloud, address: str) -> bool:
    return "yes" in cloud.ssh(f"if ping -c1 -W2 {address} >/dev/null; then echo yes; fi")


def in_namespace(machine: Machine, *command: str) -> str:
    enter = ["nsenter", f"--target={machine.pid_in(DATA / 'host/pids/namespace')}", "--net", "--mount"]
    return machine.run(*enter, "env", "OVS_RUNDIR=/run/live", *command, user="root").stdout


def send_as_guest(cloud: GuestCloud, frames: list[bytes]) -> None:
    """The guest has no tool for raw frames, so they enter the switch at its tap."""
    machine, tap = host(cloud), "tap" + port(cloud)["id"].replace("-", "")[:12]
    for frame in frames:
        in_namespace(machine, "ovs-ofctl", "-OOpenFlow15", "packet-out", "br-int", tap, "table", frame.hex())


def test_the_guest_has_a_lease_its_key_and_its_user_data(cloud: GuestCloud) -> None:
    assert cloud.address in LEASES
    assert cloud.address in cloud.kodiak("server", "show", "web")
    assert cloud.ssh("cat /note") == "configured\n"
    assert cloud.kodiak("ssh", "-i", cloud.key, "root@web", "hostname").strip() == "web"
    for machine in cloud.machines:
        assert pings(cloud, machine.address), machine
        machine.run("busybox", "ping", "-c1", cloud.address, user="root")


def test_broadcasts_multicasts_and_the_lans_ipv6_work(cloud: GuestCloud) -> None:
    def received() -> int:
        names, counts = (line.split() for line in cloud.ssh("grep ^Icmp: /proc/net/snmp").splitlines())
        return int(counts[names.index("InMsgs")])

    def arrives(group: str) -> bool:
        before = received()
        run("busybox", "ping", "-Ilan", "-c1", "-w1", group, check=False)
        return received() > before

    for group in f"{NETWORK}.255", "255.255.255.255", "224.0.0.1":
        wait_until(f"the guest receives {group}", lambda group=group: arrives(group), 30)
    with Capture() as capture:
        cloud.ssh(f"ping -c1 -W1 -p 77 {NETWORK}.255; ping -c1 -W1 -p 66 224.0.0.1; true")
        wait_until("the guest's packets", lambda: capture.has(b"\x77" * 32) and capture.has(b"\x66" * 32))

    own = office.eui64(PREFIX, port(cloud)["mac_address"])
    assert own in [fixed["ip_address"] for fixed in port(cloud)["fixed_ips"]]
    wait_until("ssh over IPv6", lambda: socket.create_connection((own, 22), 2).close() or True, retry_on=OSError)


def test_only_an_exempt_port_forges_or_serves_and_none_reaches_the_tunnels(cloud: GuestCloud) -> None:
    mac, groups, own = port(cloud)["mac_address"], port(cloud)["security_groups"], cloud.address
    attempts = {
        b"forged IP": lambda mark: office.udp(mac, (f"{NETWORK}.77", 9), (OFFICE, 9), mark),
        b"forged MAC": lambda mark: office.udp("02:00:00:00:07:07", (own, 9), (OFFICE, 9), mark),
        b"forged ARP": lambda mark: office.arp(mac, f"{NETWORK}.77", mark),
        b"DHCP offer": lambda mark: office.udp(mac, (own, 67), ("255.255.255.255", 68), mark),
        b"other's lease": lambda mark: office.dhcp_request(mac, own, (mac, f"{NETWORK}.77"), mark),
        b"other's MAC": lambda mark: office.dhcp_request(mac, own, ("02:00:00:00:07:07", own), mark),
        b"advertisement": lambda mark: office.router_advertisement(mac, mark),
        b"Geneve": lambda mark: office.udp(mac, (own, 9), (cloud.machines[1].address, 6081), mark),
    }

    def passed() -> set[bytes]:
        with Capture() as capture:
            honest = office.dhcp_request(mac, own, (mac, own), b"honest")
            send_as_guest(cloud, [*(frame(mark) for mark, frame in attempts.items()), honest])
            wait_until("the honest frame", lambda: capture.has(b"honest"))
            return {mark for mark in attempts if capture.has(mark)}

    assert passed() == set()
    change_port(cloud, port_security_enabled=False, security_groups=[])
    wait_until("the exception applies", passed, accept=lambda marks: marks == attempts.keys() - {b"Geneve"})
    change_port(cloud, port_security_enabled=True, security_groups=groups)
    wait_until("the exception has ended", lambda: not passed())


def test_a_routed_dhcp_reply_gives_the_guest_no_other_address(cloud: GuestCloud) -> None:
    mac, wanted = port(cloud)["mac_address"], f"{NETWORK}.77"

    office.acknowledge_lease(mac, wanted, cloud.address, mac)
    assert pings(cloud, OFFICE)
    noted = in_namespace(host(cloud), "nft", "list", "sets", "netdev")
    assert [socket.inet_aton(it).hex().lstrip("0") in noted for it in (cloud.address, wanted)] == [True, False]

    # Only a machine of the LAN can broadcast.
    for address in wanted, cloud.address:
        office.acknowledge_lease(mac, address, "255.255.255.255", office.EVERYONE)
        wait_until("the new lease", lambda address=address: port(cloud)["fixed_ips"][0]["ip_address"] == address)
    wait_until("the guest answers again", cloud.answers)


def test_a_vlan_is_tagged_and_kodiak_serves_its_range_to_guests_alone(cloud: GuestCloud) -> None:
    provider = {"network_type": "vlan", "physical_network": "kodiak-lan", "segmentation_id": 20}
    body = {"network": {f"provider:{name}": value for name, value in provider.items()}}
    network = cloud.network("POST", "/networks", json=body)["network"]["id"]
    subnet = {"network_id": network, "cidr": "10.20.0.0/24", "ip_version": 4}
    cloud.network("POST", "/subnets", json={"subnet": subnet})
    path = f"/servers/{cloud.servers()['web']['id']}/os-interface"

    with Capture() as capture:
        nic = cloud.compute("POST", path, json={"interfaceAttachment": {"net_id": network}})["interfaceAttachment"]
        configure = "ip link set eth1 up && udhcpc -i eth1 -nq -s /etc/dhcp-event && ip address show eth1"
        shown = wait_until("a lease", lambda: cloud.ssh(configure), BOOT_TIMEOUT, retry_on=AssertionError)
        assert nic["fixed_ips"][0]["ip_address"] in shown
        pings(cloud, "10.20.0.1")
    assert {frame.vlan for frame in capture.frames if frame.source == nic["mac_addr"]} == {20}
    assert [frame for frame in capture.frames if frame.udp_port == 68] == []

    cloud.compute("DELETE", f"{path}/{nic['port_id']}")
    wait_until("the interface is gone", lambda: len(cloud.compute("GET", path)["interfaceAttachments"]) == 1)


def test_the_guest_returns_after_a_firewall_has_flushed_all_rules(cloud: GuestCloud) -> None:
    host(cloud).run("nft", "flush", "ruleset", user="root")
    wait_until("the guest answers again", cloud.answers)


def test_the_guest_uses_a_static_address_once_its_port_has_it(cloud: GuestCloud) -> None:
    leased, static = cloud.address, f"{NETWORK}.50"
    cloud.ssh(f"ip address add {static}/24 dev eth0")
    assert "yes" not in cloud.ssh(f"if ping -c1 -W2 -I {static} {OFFICE} >/dev/null; then echo yes; fi")

    change_port(cloud, fixed_ips=[{"ip_address": static}])
    cloud.address = static
    wait_until("the guest answers on the static address", cloud.answers)
    assert cloud.kodiak("ssh", "-i", cloud.key, "root@web", "echo $SSH_CONNECTION").split()[2] == static

    change_port(cloud, fixed_ips=[])
    cloud.address = leased
    office.acknowledge_lease(port(cloud)["mac_address"], leased, "255.255.255.255", office.EVERYONE)
    wait_until("the guest answers on its lease again", cloud.answers)


def test_machines_floating_ips_and_servers_never_share_an_address(cloud: GuestCloud) -> None:
    first, second, third = cloud.machines

    def enable(start: str, end: str) -> str:
        done = first.kodiak("lan", "enable", "eth0", f"{start}-{end}", check=False)
        assert done.returncode != 0
        return done.stderr

    assert f"{third.address} belongs to the machine n3" in enable(third.address, f"{NETWORK}.19")
    assert f"{cloud.address} belongs to a port" in enable(f"{NETWORK}.99", f"{NETWORK}.209")

    [subnet] = cloud.network("GET", "/subnets?name=lan-ipv4")["subnets"]
    for address in second.address, f"{NETWORK}.200", f"{NETWORK}.209":
        with pytest.raises(requests.HTTPError, match=f"{address} belongs to"):
            change_port(cloud, fixed_ips=[{"ip_address": address}])
        with pytest.raises(requests.HTTPError, match=f"{address} belongs to"):
            pools = {"allocation_pools": [{"start": address, "end": address}]}
            cloud.network("PUT", f"/subnets/{subnet['id']}", json={"subnet": pools})


def test_only_the_lan_command_changes_the_range_of_floating_ips(cloud: GuestCloud) -> None:
    [subnet] = cloud.network("GET", "/subnets?name=lan-subnet")["subnets"]
    path, pools = f"/subnets/{subnet['id']}", [{"start": f"{NETWORK}.230", "end": f"{NETWORK}.239"}]

    for method, suffix, body in [
        ("PUT", "", {"subnet": {"allocation_pools": pools}}),
        ("DELETE", "", None),
        ("DELETE", "/tags", None),
    ]:
        with pytest.raises(requests.HTTPError, match="kodiak lan enable"):
            cloud.network(method, path + suffix, json=body)
    renamed = cloud.network("PUT", path, json={"subnet": {"description": "the office"}})["subnet"]
    assert (renamed["allocation_pools"], renamed["tags"]) == (subnet["allocation_pools"], subnet["tags"])


def test_status_names_a_server_whose_machine_is_detached(cloud: GuestCloud) -> None:
    machine = host(cloud)
    machine.kodiak("lan", "detach")
    wait_until("the finding", lambda: "is not attached to the LAN, but runs 1 server" in str(status(machine)))
    assert "cannot be directly on the LAN" in machine.kodiak("lan", "show").stderr

    machine.kodiak("lan", "attach", "eth0")
    wait_until("the finding has ended", lambda: "lan-disconnected" not in str(status(machine)))
    wait_until("the guest answers again", cloud.answers)


def test_the_scheduler_passes_over_a_machine_that_is_not_attached(cloud: GuestCloud) -> None:
    first, second, third = cloud.machines

    def has_spare_host() -> bool:
        return bool(status(first)["may_fail"]["without_outage"]["nodes"])

    for machine in second, third:
        machine.kodiak("lan", "detach")
    wait_until("status knows that the server has no other host", lambda: not has_spare_host(), 180, interval=2)

    second.kodiak("lan", "attach", "br0")
    wait_until("status knows the attachment", has_spare_host, 180, interval=2)
    cloud.live_migrate("web")
    assert host(cloud) == second
    wait_until("the guest answers behind the bridge", cloud.answers)
    assert pings(cloud, second.address)
    third.kodiak("lan", "attach", "eth0")


def test_a_connection_outlasts_a_migration_and_the_address_a_failover(cloud: GuestCloud) -> None:
    before = host(cloud)
    cloud.ssh("setsid nc -l -p 7 -e cat </dev/null >/dev/null 2>&1 &")
    address = (cloud.address, 7)
    with wait_until("the echo server", lambda: socket.create_connection(address, 30), retry_on=OSError) as echo:
        cloud.live_migrate("web")
        assert host(cloud) != before
        echo.sendall(b"kept")
        assert echo.recv(4) == b"kept"

    began = time.monotonic()
    host(cloud).power_off()
    wait_until("the guest answers again", cloud.answers, BOOT_TIMEOUT, interval=0.5)
    print(f"ssh on the same leased address after {time.monotonic() - began:.0f} s")


def test_a_machine_reports_a_lost_helper_and_stays_reachable_when_detached(cloud: GuestCloud) -> None:
    machine = next(it for it in cloud.machines if it.is_on and it != host(cloud))
    machine.run("pkill", "-f", "kodiak lan serve", user="root")
    machine.run("sh", "-c", "ip link delete $(cd /sys/class/net && echo kodiakt*)", user="root")
    wait_until("the finding", lambda: "lan-disconnected" in str(status(machine)))

    machine.run("kodiak", "lan", "detach", "--data", DATA, user="root")
    wait_until("the finding has ended", lambda: "lan-disconnected" not in str(status(machine)))
    assert "kodiakt" not in machine.run("nft", "list", "tables", user="root").stdout
    assert "PROMISC" not in machine.run("ip", "link", "show", "eth0").stdout
    assert pings(cloud, machine.address)
    assert "is not attached" in machine.run("kodiak", "lan", "detach", "--data", DATA, user="root").stdout
