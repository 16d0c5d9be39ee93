"""Real guests with the linuxbridge back end, on the control node and on a joined host."""

import base64
import json
import re

from datacenter import CONTROL, Datacenter, Host, configure, until

# Without routers there is no ssh, so the guest reports on its console.
PING_FOREVER = """#!/bin/sh
while sleep 1; do
    if ping -c 1 -W 3 -s 1422 %s >/dev/null; then echo PING-yes; else echo PING-no; fi
done >/dev/console 2>&1 &
"""


class BridgedDatacenter(Datacenter):
    """The control node runs guests too."""

    def start(self):
        self.up()
        network = self.admin.network
        for router in network.routers():
            network.remove_interface_from_router(router, subnet=network.find_subnet("private-subnet").id)
            network.delete_router(router)
        for default in list(network.networks()):
            network.delete_network(default)
        self.down()
        configure(self.config, "network", drivers=["linuxbridge"])
        configure(self.config, "host", backend="linuxbridge", tunnel_address=CONTROL)
        configure(self.config, "compute.hosts", listen=f"{CONTROL}:8775")
        self.up()
        host = self.hosts["h1"] = Host(1, self.folder)
        token = json.loads(self.kodiak("host", "token", host.name, "--json"))["token"]
        host.kodiak("host", "join", "--driver", "qemu", "--set", "host.backend=linuxbridge", KODIAK_TOKEN=token)
        host.up()
        self.wait_for_hosts()


CLOUD = BridgedDatacenter


def test_guests_talk_across_hosts_a_restart_and_a_live_migration(cloud):
    compute, network = cloud.admin.compute, cloud.admin.network
    [local] = {service.host for service in compute.services(binary="nova-compute")} - {"h1"}

    def wait_on(host, server):
        def is_there():
            found = compute.get_server(server)
            assert found.status != "ERROR", found.fault
            return (found.status, found.task_state, found.compute_host) == ("ACTIVE", None, host)

        until(is_there, f"the server to run on {host}")

    def boot(host, address, **more):
        nic = {"uuid": network.find_network("private").id, "fixed_ip": address}
        server = compute.create_server(name=host, image_id=cloud.image, flavor_id=cloud.flavor, networks=[nic],
                                       availability_zone=f"nova:{host}", **more)
        wait_on(host, server.id)
        return server.id

    target = boot(local, "10.0.0.6")
    pinger = boot("h1", "10.0.0.5", user_data=base64.b64encode((PING_FOREVER % "10.0.0.6").encode()).decode())

    def expect(result):
        def results():
            return re.findall(r"PING-(yes|no)", compute.get_server_console_output(pinger)["output"])

        seen = len(results())
        until(lambda: results()[seen:][-2:] == [result] * 2, f"two new pings with the result {result}")

    expect("yes")
    [port] = network.ports(device_id=target)
    assert (port.status, port.binding_vif_type) == ("ACTIVE", "bridge")
    assert not (cloud.hosts["h1"].data / "host/pids/ovs-vswitchd").exists()

    # The host must follow a change that is made after the control node has restarted.
    cloud.crash()
    cloud.up()
    cloud.wait_for_hosts()
    network.update_port(port.id, security_group_ids=[])
    expect("no")
    network.update_port(port.id, security_group_ids=port.security_group_ids)
    expect("yes")

    cloud.act(target, "os-migrateLive", {"host": "h1", "block_migration": "auto"})
    wait_on("h1", target)
    expect("yes")
