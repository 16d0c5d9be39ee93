"""The node that exports a guest's volumes dies, and the guest continues through another node."""

import time

from datacenter import CONTROL, RoleNode, SplitDatacenter, configure, listeners
from harness import until
from test_power_loss import WRITER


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
        self.nodes = (RoleNode(self, 2, "conductor", node_roles="api,volume"),)
        self.nodes[0].up()
        self.join_hosts()


CLOUD = TwoExporters


def test_a_guest_keeps_running_and_keeps_its_unflushed_writes(cloud):
    cinder, [exporter], tenant = cloud.admin.block_storage, cloud.nodes, cloud.tenant("owner")
    guest = tenant.boot("writer").ready()
    luks = {"provider": "luks", "cipher": "aes-xts-plain64", "key_size": 256, "control_location": "back-end"}
    cinder.create_type_encryption(cinder.create_type(name="secret"), **luks)
    survivor = {"host": "c1@store", "binary": "cinder-volume"}
    cinder.put("/os-services/disable", json=survivor).raise_for_status()
    volumes = [tenant.volume(), tenant.volume(volume_type="secret")]
    devices = [guest.attach(volume) for volume in volumes]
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
    exporter.crash()
    began = time.monotonic()
    until(lambda: hosts() == {"c1@store#store"}, "the volumes to move")
    keeps_writing()
    print(f"the guest writes again after {time.monotonic() - began:.0f} s")
    exporter.up()
    until(lambda: not list(exporter.data.rglob("*.link")), "the returned node to drop its sockets")
    keeps_writing()
    until(lambda: guest.run("touch /var/run/stop; test -e /var/run/stopped").returncode == 0, "the writer to stop")
    expected = [f"record-{number}" for number in range(count())]

    def check():
        for volume in volumes:
            read = f"dd if={guest.device(volume)} bs=512 count={len(expected)} iflag=direct | tr -d '\\0'"
            assert guest.ssh(read).split() == expected
        assert "I/O error" not in guest.ssh("dmesg")

    check()
    guest.ssh("sync")
    cloud.act(guest.id, "reboot", {"type": "HARD"})
    tenant.wait(guest.id)
    guest.ready()
    check()
