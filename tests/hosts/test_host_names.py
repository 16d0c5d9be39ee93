"""A cluster node has different names in the compute and volume services."""

from datacenter import CONTROL, SplitDatacenter, configure, listeners


class TwoNames(SplitDatacenter):
    def start(self):
        flags = ["--node", "c1", "--devices", "1", "--replicas", "1", "--database", self.database]
        self.kodiak("cluster", "init", *flags, *listeners(CONTROL))
        self.kodiak("enable", "network", "compute")
        configure(self.config, "compute", host="other", roles=["api", "scheduler", "conductor", "compute"])
        configure(self.config, "compute.hypervisor", driver="qemu")
        self.up()


CLOUD = TwoNames


def test_its_guests_use_tunnels_so_that_a_failover_keeps_their_writes(cloud):
    tenant = cloud.tenant("owner")
    guest = tenant.boot("writer").ready()
    device = guest.attach(tenant.volume())
    guest.ssh(f"echo kept | dd of={device} conv=fsync")
    assert guest.ssh(f"dd if={device} bs=512 count=1 iflag=direct | head -c 4") == "kept"
    assert list(cloud.data.glob("*/volume-sockets/volume-*"))
