"""The node that exports guests' volumes fails, and the guests continue through another node."""

import json
import os
import signal
import time
from contextlib import contextmanager

import pytest
from datacenter import CONTROL, RoleNode, SplitDatacenter, configure, listeners, sh
from harness import KODIAK, until
from test_power_loss import WRITER


class Exporter(RoleNode):
    def up(self):
        """Hides its sockets from the other node's gateway, as another machine does."""
        folders = self.data / "hidden", self.data / "nbd"
        for folder in folders:
            folder.mkdir(mode=0o700, exist_ok=True)
        script = 'mount --bind "$1" "$2" && exec "$0" up -d --data "$3"'
        sh("unshare", "--mount", "sh", "-c", script, KODIAK, *folders, self.data)
        self.endpoints = json.loads((self.data / "endpoints.json").read_text())


class TwoExporters(SplitDatacenter):
    """The second node has a volume backend and a gateway, and none of the store's disks."""

    def start(self):
        flags = ["--node", "c1", "--devices", "1", "--replicas", "1", "--database", self.database]
        self.kodiak("cluster", "init", *flags, *listeners(CONTROL))
        self.kodiak("enable", "network", "compute")
        configure(self.config, "compute", roles=["api", "scheduler", "conductor"])
        configure(self.config, "compute.hosts", listen=f"{CONTROL}:8775")
        configure(self.config, "host", tunnel_address=CONTROL)
        self.up()
        self.nodes = (Exporter(self, 2, "conductor", node_roles="api,volume"),)
        self.nodes[0].up()
        self.join_hosts()


CLOUD = TwoExporters


@contextmanager
def killed(node):
    node.crash()
    try:
        yield
    finally:
        node.up()


@contextmanager
def stopped(node):
    os.kill(node.endpoints["pid"], signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.endpoints["pid"], signal.SIGCONT)


@contextmanager
def without_store(_):
    """No other node connects to the first one's cluster port."""
    rule = f"type filter hook input priority 0; ip daddr {CONTROL} tcp dport 8081 drop;"
    sh("nft", f"table ip outage {{ chain input {{ {rule} }}; }}")
    try:
        yield
    finally:
        sh("nft", "delete table ip outage")


@pytest.mark.parametrize("fault", [stopped, without_store, killed])
def test_guests_keep_running_and_keep_their_unflushed_writes(cloud, fault):
    cinder, [exporter], tenant = cloud.admin.block_storage, cloud.nodes, cloud.tenant(fault.__name__)
    guest, reader = tenant.boot("writer").ready(), tenant.boot("reader").ready()
    luks = {"provider": "luks", "cipher": "aes-xts-plain64", "key_size": 256, "control_location": "back-end"}
    secret = cinder.create_type(name=f"secret-{fault.__name__}")
    cinder.create_type_encryption(secret, **luks)
    shared = cinder.create_type(name=f"shared-{fault.__name__}", extra_specs={"multiattach": "<is> True"})
    survivor = {"host": "c1@store", "binary": "cinder-volume"}
    cinder.put("/os-services/disable", json=survivor).raise_for_status()
    volumes = [tenant.volume(), tenant.volume(volume_type=secret.id), tenant.volume(volume_type=shared.id)]
    devices = [guest.attach(volume) for volume in volumes]
    reader.attach(volumes[-1])
    cinder.put("/os-services/enable", json=survivor).raise_for_status()
    # A reboot would end this writer.
    guest.ssh(f"echo 0 >/var/run/counts; ({WRITER.format(devices=' '.join(devices))}) >/dev/null 2>&1 &")

    def hosts():
        return {cinder.get_volume(volume).host for volume in volumes}

    def count():
        return int(guest.ready().ssh("tail -n 1 /var/run/counts"))

    def keeps_writing():
        before = count()
        until(lambda: count() > before + 10, "more records")

    keeps_writing()
    assert hosts() == {"c2@store#store"}
    with fault(exporter):
        began = time.monotonic()
        until(lambda: hosts() == {"c1@store#store"}, "the volumes to move", timeout=150)
        keeps_writing()
        print(f"the guest writes again after {time.monotonic() - began:.0f} s")
    until(lambda: not list(exporter.data.rglob("*.link")), "the returned node to drop its sockets")
    keeps_writing()
    until(lambda: guest.run("touch /var/run/stop; test -e /var/run/stopped").returncode == 0, "the writer to stop")
    expected = [f"record-{number}" for number in range(count())]

    def check():
        for user, volume in [*((guest, volume) for volume in volumes), (reader, volumes[-1])]:
            read = f"dd if={user.device(volume)} bs=512 count={len(expected)} iflag=direct | tr -d '\\0'"
            assert user.ssh(read).split() == expected
            assert "I/O error" not in user.ssh("dmesg")

    check()
    guest.ssh("sync")
    cloud.act(guest.id, "reboot", {"type": "HARD"})
    tenant.wait(guest.id)
    guest.ready()
    check()
    for server in guest, reader:
        tenant.api.compute.delete_server(server.id)
