"""Floating IPs and SNAT on three machines. `web` has a floating IP, and `worker` has none."""

import signal
import socket
import time
from collections.abc import Iterator

import pytest
from failover.machine import BRIDGE, DATA, NETWORK, Lan, Machine
from framework import run, wait_until
from guests import BOOT_TIMEOUT, GuestCloud, Session, Worker, Writer
from site_machines import status

ROUTERS = f"{NETWORK}.200"


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuestCloud]:
    folder = tmp_path_factory.mktemp("gateways")
    with Lan(folder) as lan:
        try:
            cloud = GuestCloud(lan, folder)
            wait_until("a login", lambda: cloud.ssh("echo yes"), retry_on=AssertionError)
            yield cloud
        finally:
            for machine in lan.machines:
                if machine.is_on:
                    machine.save_logs()
    for image in folder.glob("*.img"):
        image.unlink()


@pytest.fixture(scope="module")
def worker(cloud: GuestCloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    with Worker(cloud, tmp_path_factory.mktemp("worker")) as worker:
        yield worker


def in_namespace(machine: Machine, *command: str) -> str:
    enter = ["nsenter", f"--target={machine.pid_in(DATA / 'host/pids/namespace')}", "--net", "--mount"]
    return machine.run(*enter, *command, user="root").stdout


def responders(cloud: GuestCloud, address: str) -> list[Machine]:
    """The machines that answer ARP for an address."""
    replies = run("busybox", "arping", "-b", "-c2", "-w3", "-I", BRIDGE, address, check=False).stdout
    running = [machine for machine in cloud.machines if machine.is_on]
    return [it for it in running if in_namespace(it, "ip", "-brief", "link", "show", "lan").split()[2] in replies]


def wait_until_served(cloud: GuestCloud, address: str, machine: Machine) -> None:
    def routers() -> list[Machine]:
        return [it for it in cloud.machines if it.is_on and in_namespace(it, "ip", "route", "show", address)]

    wait_until(f"only {machine} routes {address}", routers, accept=lambda it: it == [machine], interval=0.2)
    wait_until(f"only {machine} has {address}", lambda: responders(cloud, address), accept=lambda it: it == [machine])


def test_a_floating_ip_follows_its_server_and_keeps_a_session(cloud: GuestCloud) -> None:
    first, second, third = cloud.machines
    with Session(cloud), Writer(cloud) as writer:
        for machine in second, first, second, third:
            cloud.live_migrate("web", machine)
            wait_until_served(cloud, cloud.address, machine)
    print(writer.pauses)
    wait_until_served(cloud, ROUTERS, first)


def test_a_server_keeps_its_source_address_and_its_limits_on_a_standby(cloud: GuestCloud) -> None:
    assert cloud.machines_running(cloud.servers()["web"]) == cloud.machines[2:]
    with socket.create_server((f"{NETWORK}.1", 0)) as listener:
        listener.settimeout(60)
        cloud.ssh(f"nc -w 5 {NETWORK}.1 {listener.getsockname()[1]} -e true")
        connection, (source, _) = listener.accept()
        connection.close()
    assert source == cloud.address
    assert len(cloud.ssh("yes | head -c 1000000")) == 1000000
    assert cloud.reaches(cloud.address, 22)
    assert [machine for machine in cloud.machines if cloud.reaches(machine.address, 8080)] == []

    assert cloud.kodiak("ssh", "-i", cloud.key, "root@web", "hostname").strip() == "web"
    for machine in cloud.machines:
        connect = f"kodiak connect --data {DATA} {cloud.address} 22 </dev/null | head -c 4"
        assert machine.run("sh", "-c", connect).stdout == "SSH-", machine


def test_a_server_without_a_floating_ip_reaches_one_on_another_machine(cloud: GuestCloud, worker: Worker) -> None:
    cloud.live_migrate("web", cloud.machines[1])
    worker.move_to(cloud.machines[2])
    assert worker.next_source() == ROUTERS
    wait_until("the worker has reached web", worker.has_reached_web, BOOT_TIMEOUT)


def test_a_larger_range_keeps_the_addresses_and_offers_new_ones(cloud: GuestCloud, worker: Worker) -> None:
    with Session(cloud):
        for machine in cloud.machines:
            machine.kodiak("lan", "enable", "eth0", f"{ROUTERS}-{NETWORK}.219")
    assert worker.next_source() == ROUTERS

    [old] = cloud.network("GET", "/floatingips")["floatingips"]
    cloud.address = f"{NETWORK}.215"
    cloud.network("DELETE", f"/floatingips/{old['id']}")
    wanted = {name: old[name] for name in ("floating_network_id", "port_id")}
    cloud.network("POST", "/floatingips", json={"floatingip": {**wanted, "floating_ip_address": cloud.address}})
    wait_until_served(cloud, cloud.address, cloud.machines[1])
    wait_until("the guest answers", cloud.answers)
    wait_until("the old address is free", lambda: not responders(cloud, old["floating_ip_address"]))


def test_the_addresses_return_after_the_switches_have_crashed(cloud: GuestCloud, worker: Worker) -> None:
    for machine in cloud.machines:
        machine.signal(signal.SIGKILL, [machine.pid_in(DATA / "host/pids/ovs-vswitchd")])
    wait_until("the guest answers again", cloud.answers)
    assert worker.next_source() == ROUTERS
    wait_until_served(cloud, cloud.address, cloud.machines[1])
    wait_until_served(cloud, ROUTERS, cloud.machines[0])


def test_without_tunnels_the_active_node_routes_alone_and_says_so(cloud: GuestCloud, worker: Worker) -> None:
    first = cloud.machines[0]
    chain = "chain input { type filter hook input priority 0; udp dport 6081 drop; }"
    for machine in cloud.machines:
        machine.run("nft", f"table ip blocked {{ {chain}; }}", user="root")
    began = time.monotonic()
    wait_until("the finding", lambda: "Allow UDP port 6081" in str(status(first)), interval=1)
    print(f"The active node routes alone after {time.monotonic() - began:.0f} s")
    wait_until_served(cloud, ROUTERS, first)
    assert cloud.answers()

    for machine in cloud.machines:
        machine.run("nft", "delete table ip blocked", user="root")
    assert worker.next_source() == ROUTERS
    wait_until("the finding has ended", lambda: "Allow UDP port 6081" not in str(status(first)), interval=1)

    def has_backups(machine: Machine) -> bool:
        command = ["ovn-sbctl", "--db=unix:/run/live/sb.sock", "--bare", "--columns=ha_chassis", "list"]
        groups = in_namespace(machine, *command, "ha_chassis_group").split("\n\n")
        return all(len(group.split()) == 3 for group in groups)

    wait_until("every router has its backups", lambda: all(map(has_backups, cloud.machines)))
    worker.move_to(cloud.machines[2])


def test_a_dead_gateway_interrupts_only_snat_even_without_a_database(cloud: GuestCloud, worker: Worker) -> None:
    first, second, third = cloud.machines
    with Session(cloud), Writer(cloud) as writer:
        try:
            for machine in second, third:
                machine.run("pkill", "-STOP", "postgres|patroni", user="root")
            began = time.monotonic()
            first.power_off()
            assert worker.next_source() == ROUTERS
            print(f"SNAT works again after {time.monotonic() - began:.1f} s")
            wait_until_served(cloud, ROUTERS, second)
        finally:
            for machine in second, third:
                machine.run("pkill", "-CONT", "postgres|patroni", user="root")

        def routers() -> str:
            return next(it for it in second.kodiak("status", check=False).stdout.splitlines() if "Routers" in it)

        wait_until("a new OVN", routers, 300, accept=lambda it: "on n2" in it, retry_on=StopIteration, interval=2)
        assert worker.next_source() == ROUTERS
    print(writer.pauses, worker.longest_pause())
    assert responders(cloud, ROUTERS) == responders(cloud, cloud.address) == [second]
    assert status(third)["routers"]["snat"] == "n2"


def test_the_gateway_serves_the_floating_ips_of_a_machine_without_its_helper(cloud: GuestCloud) -> None:
    _, second, third = cloud.machines
    wait_until("a migration", lambda: cloud.live_migrate("web", third) or True, 300, retry_on=Exception, interval=3)
    wait_until_served(cloud, cloud.address, third)

    third.run("pkill", "-f", "kodiak lan serve", user="root")
    in_namespace(third, "ip", "link", "delete", "lan")
    wait_until("the guest answers again", cloud.answers)
    assert cloud.kodiak("ssh", "-i", cloud.key, "root@web", "hostname").strip() == "web"
    wait_until("the finding", lambda: "lan-disconnected" in str(status(second)))
