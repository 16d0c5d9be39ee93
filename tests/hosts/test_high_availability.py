"""Guests write numbered, synced records while each of three machines can be killed, cut off and returned."""

import contextlib
import json
import subprocess
import time
from urllib.parse import urlsplit

import pytest
import requests
from datacenter import NETWORK, Host, until
from harness import KODIAK, Guest
from machines import DATABASE, ThreeMachines

CLOUD = ThreeMachines
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
#: Continues the numbering. /var/run is in memory, and has the numbers of the records that have been synced.
WRITER = f"""touch /records; n=$(wc -l </records); echo $n >/var/run/synced; boot=$({BOOT_ID})
(while echo $n $boot >>/records && sync; do n=$((n + 1)); echo $n >>/var/run/synced; sleep 1; done) >/dev/null 2>&1 &"""


class Writer(Guest):
    def ssh_command(self):
        """Connects over the LAN."""
        ssh, *rest = (word for word in super().ssh_command() if "ProxyCommand" not in str(word))
        return [ssh, "-oConnectTimeout=8", "-oServerAliveInterval=5", *rest]

    def begin(self):
        self.ready().ssh(WRITER)
        self.boot = self.ssh(BOOT_ID)
        return self

    def records(self):
        """Waits for new records, and returns all that have been synced."""
        before = int(self.ready().ssh("tail -n 1 /var/run/synced"))
        until(lambda: int(self.ssh("tail -n 1 /var/run/synced")) > before + 2, "more records")
        lines = self.ssh(f"echo 3 >/proc/sys/vm/drop_caches; head -n {before + 2} /records").splitlines()
        assert [int(line.split()[0]) for line in lines] == list(range(before + 2))
        boots = [line.split()[1] for line in lines]
        assert boots == sorted(boots, key=boots.index) and boots[-1] == self.boot, "an earlier copy has written"
        assert "I/O error" not in self.ssh("dmesg")
        return lines


def active(cloud):
    [machine] = (it for it in cloud.hosts.values() if it.runs_ovn())
    return machine


def places(cloud, guest):
    return [machine for machine in cloud.hosts.values() if guest.id in machine.domains()]


def responders(address=f"{NETWORK}.200", count=2):
    command = ["arping", "-b", "-c", str(count), "-I", "datacenter", address]
    return {word for word in subprocess.run(command, capture_output=True, text=True).stdout.split() if "[" in word}


@pytest.fixture(scope="module")
def guest(cloud):
    booted = cloud.boot_on(active(cloud), cloud.tenant("owner"), "writer", metadata={"HA_Enabled": "True"})
    return Writer(**vars(booted)).begin()


@pytest.fixture
def bystander(cloud, guest):
    """A guest on a joined host."""
    with contextlib.closing(Host(4, cloud.folder)) as host:
        token = json.loads(cloud.kodiak("host", "token", host.name, "--json"))["token"]
        host.kodiak("host", "join", "--driver", "qemu", KODIAK_TOKEN=token)
        host.up()
        until(lambda: list(cloud.admin.compute.services(host=host.name)), "the joined host")
        cloud.hosts[host.name] = host
        booted = cloud.boot_on(host, guest.tenant, "bystander")
        cloud.set_service(cloud.hosts.pop(host.name), status="disabled")
        yield Writer(**vars(booted)).begin()


def move(cloud, guest, machine):
    if places(cloud, guest) != [machine]:
        cloud.act(guest.id, "os-migrateLive", {"host": machine.name, "block_migration": "auto"})
        guest.tenant.wait(guest.id)
    assert places(cloud, guest) == [machine]


def assert_recovers(guest, fault):
    synced, began = guest.records(), time.monotonic()
    fault()
    until(lambda: guest.run(BOOT_ID).stdout.strip() not in ("", guest.boot), "the guest to boot elsewhere")
    seconds = time.monotonic() - began
    print(f"ssh on the same floating IP after {seconds:.0f} s")
    assert guest.begin().records()[: len(synced)] == synced
    assert guest.fixed_ip in guest.ssh("ip address")
    return seconds


def assert_rejoins(cloud, machine, guest):
    synced = guest.records()
    cloud.wait_for_database()
    until(lambda: sum(it.runs_ovn() for it in cloud.hosts.values()) == 1, "one active OVN")
    until(lambda: len(places(cloud, guest)) == 1, "one copy of the guest")
    machine.kodiak("cluster", "watch")
    assert guest.records()[: len(synced)] == synced


def test_no_machine_sends_its_clients_to_another(cloud):
    user = {"name": "admin", "domain": {"id": "default"}, "password": cloud.endpoints["identity"]["password"]}
    identity = {"methods": ["password"], "password": {"user": user}}
    login = {"auth": {"identity": identity, "scope": {"project": {"id": cloud.admin.current_project_id}}}}
    for machine in cloud.hosts.values():
        token = requests.post(f"http://{machine.address}:5000/v3/auth/tokens", json=login, timeout=60).json()["token"]
        urls = [endpoint["url"] for service in token["catalog"] for endpoint in service["endpoints"]]
        assert {urlsplit(url).hostname for url in urls} == {machine.address}


def test_the_machine_with_the_guest_the_routers_and_the_primary_loses_power(cloud, guest, bystander):
    machine = active(cloud)
    seconds = assert_recovers(guest, machine.power_off)
    bystander.records()
    bystander.ssh(f"ping -c 3 {guest.fixed_ip}")
    machine.power_on()
    machine.up()
    assert_rejoins(cloud, machine, guest)
    assert seconds < 120


def test_a_guest_that_was_cut_off_writes_nothing_when_it_returns(cloud, guest):
    [machine] = (it for it in cloud.hosts.values() if it.database_is("primary"))
    move(cloud, guest, machine)
    seconds = assert_recovers(guest, lambda: machine.set_link("down"))
    assert len(places(cloud, guest)) == 2
    [new_host] = responders(guest.floating_ip)
    machine.set_link("up")
    assert responders(guest.floating_ip, count=8) == {new_host}
    # A new address makes the machine replace its firewall's rules.
    subprocess.run([*machine.enter, "ip", "address", "replace", "192.0.2.77/32", "dev", "lo"], check=True)
    assert responders(guest.floating_ip, count=12) == {new_host}
    assert_rejoins(cloud, machine, guest)
    assert not machine.database_is("primary")
    assert seconds < 120


@contextlib.contextmanager
def unreachable(cloud):
    for machine in cloud.hosts.values():
        machine.block_database()
    try:
        yield
    finally:
        for machine in cloud.hosts.values():
            machine.unblock_database()


@contextlib.contextmanager
def without_writes(cloud):
    """Leases and heartbeats can be read but not renewed. The active node gets the database back last."""
    last = active(cloud)
    [primary] = (it for it in cloud.hosts.values() if it.database_is("primary"))
    psql = [*primary.enter, "runuser", "-u", "postgres", "--", "psql", f"{DATABASE}?target_session_attrs=primary"]
    with subprocess.Popen(psql, stdin=subprocess.PIPE, text=True) as session:
        print("BEGIN; LOCK network_leases, compute_services IN EXCLUSIVE MODE;", file=session.stdin, flush=True)
        yield
        assert session.poll() is None
        last.block_database()
    # The length of the fault: more than the standbys' grace for a dead node (12 s).
    time.sleep(20)
    last.unblock_database()


@pytest.mark.parametrize("outage", [unreachable, without_writes])
def test_an_outage_of_the_database_moves_nothing(cloud, guest, outage):
    before = places(cloud, guest), active(cloud)

    def watch(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            guest.records()
            assert (places(cloud, guest), active(cloud)) == before

    with outage(cloud):
        watch(75)
    watch(45)


def test_the_routers_leave_a_machine_whose_daemons_outlive_kodiak(cloud, guest):
    machine = active(cloud)
    other = next(it for it in cloud.hosts.values() if it is not machine)
    if places(cloud, guest) == [machine]:
        move(cloud, guest, other)

    until(lambda: len(responders(guest.floating_ip) - responders()) == 1, "the guest's host to answer ARP")
    synced, [former], [guests_host] = guest.records(), responders(), responders(guest.floating_ip)
    machine.kodiak("down", "--keep-guests")
    until(lambda: (found := responders()) and former not in found, "only a standby to answer ARP")
    assert responders(guest.floating_ip) == {guests_host} != {former}
    assert guest.records()[: len(synced)] == synced
    machine.kodiak("up", "-d")
    assert_rejoins(cloud, machine, guest)
    banner = [*machine.enter, KODIAK, "connect", "--data", machine.data, guest.floating_ip, "22"]
    assert subprocess.run(banner, input=b"", capture_output=True).stdout.startswith(b"SSH-")
