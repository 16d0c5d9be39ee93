"""Random kills of each compute role and of the hosts' agents while servers are created, moved and deleted."""

import contextlib
import os
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from datacenter import SplitDatacenter, sh, until
from keystoneauth1.exceptions import ClientException
from openstack.exceptions import SDKException

CLOUD = SplitDatacenter
SEED = int(os.environ.get("KODIAK_SEED", 1))
KILLS = int(os.environ.get("KODIAK_CRASHES", 36))
SERVERS = 3
SETTLED_MIGRATIONS = ("finished", "confirmed", "reverted", "completed", "cancelled", "error")


def operation(cloud, tenant, image, choose):
    """Picks a request that the current state allows."""
    compute = tenant.api.compute
    servers = sorted(compute.servers(), key=lambda server: server.name)
    free = [volume.id for volume in tenant.api.block_storage.volumes(status="available")]
    name = f"s{choose.getrandbits(32)}"
    options = [lambda: tenant.create(name, image_id=image)] * 3 if len(servers) < SERVERS else []
    if servers:
        server = choose.choice(servers)
        options += [lambda: compute.delete_server(server)]
        if server.status == "VERIFY_RESIZE":
            options += [lambda a=action: cloud.act(server.id, a) for action in ("confirmResize", "revertResize")] * 2
        if server.status == "ACTIVE":
            options += [lambda: cloud.act(server.id, "migrate")]
            options += [lambda: cloud.act(server.id, "os-migrateLive", {"host": None, "block_migration": "auto"})] * 2
            options += [lambda: compute.create_volume_attachment(server, free[0])] * 2 if free else []
    return choose.choice(options)


def attempt(request):
    """A request may be refused or cut off."""
    with contextlib.suppress(SDKException, ClientException, AssertionError):
        request()
        return True
    return False


def disagreements(cloud, other_ports):
    """Compares the services with each other, and with each host's libvirt and disks."""
    admin = cloud.admin
    servers = list(admin.compute.servers(all_projects=True))
    placed = {(server.id, server.compute_host) for server in servers}
    active = {(server.id, server.compute_host) for server in servers if server.status in ("ACTIVE", "VERIFY_RESIZE")}
    migrations = list(admin.compute.migrations())
    # The source keeps its copy until the migration is confirmed.
    kept = {(move.server_id, move.source_compute) for move in migrations if move.status == "finished"}
    ports = [port for port in admin.network.ports() if port.id not in other_ports]
    volumes = list(admin.block_storage.volumes(all_projects=True))
    attachments = sorted((entry["server_id"], volume.id) for volume in volumes for entry in volume.attachments)
    attached = sorted((server.id, volume.id) for server in servers for volume in server.attached_volumes)

    def on_hosts(find):
        return {(server, host.name) for host in cloud.hosts.values() for server in find(host)}

    found = {
        "stuck or failed servers": [(s.id, s.status, s.task_state, s.fault) for s in servers if not is_settled(s)],
        "stuck volumes": [(it.id, it.status) for it in volumes if it.status not in ("available", "in-use")],
        "stuck migrations": [it.id for it in migrations if it.status not in SETTLED_MIGRATIONS],
        "running guests": on_hosts(lambda host: host.domains("--state-running")) ^ active,
        "orphaned domains": on_hosts(lambda host: host.domains("--all")) - placed - kept,
        "orphaned disks": on_hosts(lambda host: host.disks()) - placed - kept,
        "port bindings": {(port.device_id, port.binding_host_id) for port in ports} ^ placed,
        "attachments": attachments != attached and [attachments, attached],
    }
    return {problem: items for problem, items in found.items() if items}


def is_settled(server):
    return not server.task_state and server.status in ("ACTIVE", "VERIFY_RESIZE")


def settle(cloud, other_ports):
    last = None

    def agrees():
        nonlocal last
        try:
            last = disagreements(cloud, other_ports)
        except (subprocess.CalledProcessError, SDKException) as error:
            last = error
        return not last

    try:
        until(agrees, "a consistent state")
    except AssertionError:
        raise AssertionError(f"seed {SEED}: {last}") from None


def test_each_role_is_listed_on_its_own_node(cloud):
    expected = {(node.data.name, f"nova-{node.role}") for node in cloud.nodes}
    expected |= {(name, "nova-compute") for name in cloud.hosts}
    assert {(it.host, it.binary) for it in cloud.admin.compute.services() if it.state == "up"} == expected


def test_nothing_is_stuck_or_orphaned_after_random_kills(cloud):
    tenant, blank = cloud.tenant("owner"), cloud.folder / "blank.qcow2"
    # A disk with nothing to boot keeps the guests idle.
    sh("qemu-img", "create", "-q", "-f", "qcow2", blank, "1M")
    image = cloud.upload("blank", blank)
    for _ in range(SERVERS):
        tenant.volume()
    first = tenant.create("first", image_id=image)
    tenant.wait(first)
    assert tenant.api.compute.create_console(first, "novnc")["url"]
    other_ports = {port.id for port in cloud.admin.network.ports() if port.device_id != first}

    choose, accepted, processes = random.Random(SEED), [], [cloud, *cloud.nodes, *cloud.hosts.values()]
    with ThreadPoolExecutor(8) as pool:
        for _ in range(0, KILLS, len(processes)):
            for victim in choose.sample(processes, len(processes)):
                # The state decides which requests are possible, so they get a generator of their own.
                requests = [operation(cloud, tenant, image, random.Random(choose.random())) for _ in "ab"]
                accepted += [pool.submit(attempt, request) for request in requests]
                # The delay only moves the kill to another step of the operations.
                time.sleep(choose.uniform(0, 3))
                victim.crash()
                victim.up()
            settle(cloud, other_ports)
    assert sum(future.result() for future in accepted) >= KILLS // 2

    for server in tenant.api.compute.servers():
        tenant.api.compute.delete_server(server)
    until(lambda: not list(tenant.api.compute.servers()), "the deletion of all servers")
    settle(cloud, other_ports)
    assert subprocess.run(["pgrep", "-a", "qemu"], capture_output=True).stdout == b""
    assert [it.name for it in cloud.admin.compute.hypervisors(details=True, microversion="2.53") if it.vcpus_used] == []
