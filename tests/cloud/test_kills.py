"""Random kills of Kodiak, libvirtd and OVN while servers are created, attached to and deleted."""

import contextlib
import json
import os
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from capture import Capture
from harness import kill, until
from keystoneauth1.exceptions import ClientException
from openstack.exceptions import SDKException

SEED = int(os.environ.get("KODIAK_SEED", 1))
KILLS = int(os.environ.get("KODIAK_CRASHES", 100))
VICTIMS = ["kodiak"] * 5 + ["libvirtd"] * 3 + ["ovn-northd", "ovn-controller", "ovsdb-northbound", "ovsdb-southbound"]
SERVERS = 4
# Identity, compute, volumes and network.
PORTS = [5000, 8774, 8776, 9696]


@pytest.fixture
def capture(cloud):
    """Requests that are cut off are expected here, so only the wire shows every damaged response."""
    with Capture(PORTS) as capture:
        yield capture
    print(capture.report())
    assert capture.responses and not capture.damaged


def operation(tenant, image, choose):
    """Picks a request that the current state allows."""
    compute = tenant.api.compute
    servers = sorted(compute.servers(), key=lambda server: server.name)
    idle = [server for server in servers if not server.task_state and server.status in ("ACTIVE", "ERROR")]
    free = [volume.id for volume in tenant.api.block_storage.volumes(status="available")]
    name = f"s{choose.getrandbits(32)}"
    options = [lambda: tenant.create(name, image_id=image)] * 2 if len(servers) < SERVERS else []
    if idle:
        server = choose.choice(idle)
        options += [lambda: compute.create_server_interface(server, net_id=tenant.network)]
        options += [lambda: compute.create_volume_attachment(server, free[0])] * 2 if free else []
    if servers:
        doomed = choose.choice(servers)
        options += [lambda: compute.delete_server(doomed)]
    return choose.choice(options)


def attempt(request):
    """A request may be refused or cut off."""
    with contextlib.suppress(SDKException, ClientException):
        request()
        return True
    return False


def strike(cloud, victim):
    if victim == "kodiak":
        cloud.crash()
        cloud.up()
        return

    def killed():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, IndexError):
            kill(cloud.pid(victim))
            return True

    # It may still be down from the previous kill.
    until(killed, f"{victim} to run")


def ovsdb(cloud, socket, table):
    command = ["ovsdb-client", "-f", "json", "dump", f"unix:{cloud.data}/host/live/{socket}", table, "name"]
    return {name for [name] in json.loads(subprocess.check_output(command))["data"]}


def tap(port):
    return "tap" + port.id.replace("-", "")[:12]


def disagreements(cloud, tenant, other_ports):
    """Compares the services with each other, with libvirt, with OVN and with the disks."""
    servers = list(tenant.api.compute.servers())
    ids, active = {server.id for server in servers}, {server.id for server in servers if server.status == "ACTIVE"}
    ports = [port for port in cloud.admin.network.ports() if port.id not in other_ports]
    volumes = list(tenant.api.block_storage.volumes())
    attachments = {(one.instance, one.volume_id) for one in tenant.api.block_storage.attachments()}
    attached = {(server.id, volume.id) for server in servers for volume in server.attached_volumes}
    addresses = {entry["addr"] for server in servers for entry in (server.addresses or {}).get("owner", [])}
    switch_ports = {name for name in ovsdb(cloud, "nb.sock", "Logical_Switch_Port") if len(name) == 36} - other_ports
    taps = {name for name in ovsdb(cloud, "db.sock", "Interface") if name.startswith("tap")}
    folders = {path.name for path in cloud.data.glob("servers/*") if len(path.name) == 36}
    found = {
        "stuck servers": [s.id for s in servers if s.task_state or s.status not in ("ACTIVE", "ERROR")],
        "stuck volumes": [volume.id for volume in volumes if volume.status not in ("available", "in-use")],
        "orphaned domains": set(cloud.virsh("list", "--all", "--uuid").split()) - ids,
        "active servers that do not run": active - set(cloud.virsh("list", "--state-running", "--uuid").split()),
        "orphaned disks": folders - ids,
        "active servers without a disk": active - folders,
        "orphaned ports": [port.id for port in ports if port.device_id not in ids],
        "addresses": addresses ^ {entry["ip_address"] for port in ports for entry in port.fixed_ips},
        "OVN ports": switch_ports ^ {port.id for port in ports},
        "orphaned taps": taps - {tap(port) for port in ports},
        "missing taps": {tap(port) for port in ports if port.device_id in active} - taps,
        "attachments": attachments ^ attached,
    }
    return {problem: items for problem, items in found.items() if items}


def settle(cloud, tenant, other_ports):
    last = None

    def agrees():
        nonlocal last
        try:
            last = disagreements(cloud, tenant, other_ports)
        except subprocess.CalledProcessError as error:
            last = error
        return not last

    try:
        until(agrees, "a consistent state")
    except AssertionError:
        raise AssertionError(f"seed {SEED}: {last}") from None


def test_nothing_is_stuck_or_orphaned_after_random_kills(cloud, capture):
    tenant, blank = cloud.tenant("owner"), cloud.folder / "blank.qcow2"
    # A disk with nothing to boot keeps the guests idle.
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", blank, "1M"], check=True)
    image = cloud.upload("blank", blank)
    for _ in range(SERVERS):
        tenant.volume()
    first = tenant.create("first", image_id=image)
    tenant.wait(first)
    other_ports = {port.id for port in cloud.admin.network.ports() if port.device_id != first}

    choose, accepted = random.Random(SEED), []
    with ThreadPoolExecutor(16) as pool:
        for number in range(1, KILLS + 1):
            # The state decides which requests are possible, so they get a generator of their own.
            accepted += [pool.submit(attempt, operation(tenant, image, random.Random(choose.random()))) for _ in "ab"]
            # The delay only moves the kill to another step of the operations.
            time.sleep(choose.uniform(0, 1.5))
            strike(cloud, choose.choice(VICTIMS))
            if number % 10 == 0:
                settle(cloud, tenant, other_ports)
    assert sum(future.result() for future in accepted) >= KILLS // 2
    settle(cloud, tenant, other_ports)

    for server in tenant.api.compute.servers():
        tenant.api.compute.delete_server(server)
    until(lambda: not list(tenant.api.compute.servers()), "the deletion of all servers")
    settle(cloud, tenant, other_ports)
    assert subprocess.run(["pgrep", "-a", "qemu"], capture_output=True).stdout == b""
    tenant.wait(tenant.create("last", image_id=image))
