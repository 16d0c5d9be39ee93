"""A control node on PostgreSQL and hypervisor hosts in network namespaces, joined by a bridge."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

sys.path.append(str(Path(__file__).parents[1] / "cloud"))

from harness import KODIAK, TIMEOUT, Cloud, kill, until

NETWORK = "10.92.0"
CONTROL = f"{NETWORK}.1"


def sh(*command, **environment):
    arguments = [str(word) for word in command]
    done = subprocess.run(arguments, env=os.environ | environment, text=True, capture_output=True, timeout=TIMEOUT)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def configure(file, section, **settings):
    """Sets keys of one section in a TOML file."""
    text = file.read_text()
    if f"[{section}]\n" not in text:
        text += f"\n[{section}]\n"
    before, header, rest = text.partition(f"[{section}]\n")
    own, *after = re.split(r"(?m)^(?=\[)", rest, maxsplit=1)
    for key, value in settings.items():
        own = f"{key} = {json.dumps(value)}\n" + re.sub(rf"(?m)^{key} = (\[[^]]*\]|.*)\n", "", own)
    file.write_text("".join([before, header, own, *after]))


class Host:
    """A hypervisor host with a network of its own."""

    def __init__(self, number, folder):
        self.name, self.address = f"h{number}", f"{NETWORK}.{10 + number}"
        self.data = folder / self.name
        sh("ip", "netns", "add", self.name)
        sh("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        sh("ip", "link", "set", self.name, "master", "datacenter", "up")
        for command in f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up":
            sh("ip", "-n", self.name, *command.split())

    def kodiak(self, *arguments, **environment):
        return sh("nsenter", f"--net=/run/netns/{self.name}", KODIAK, *arguments, "--data", self.data, **environment)

    def up(self):
        self.kodiak("up", "-d")

    def crash(self):
        """Kills the agent. Guests and daemons keep running."""
        kill(json.loads((self.data / "host.json").read_text())["pid"])

    def pid(self, daemon):
        return int((self.data / "host/pids" / daemon).read_text().split()[0])

    def set_link(self, state):
        sh("ip", "link", "set", self.name, state)

    def domains(self, *flags):
        uri = f"qemu+unix:///session?socket={self.data}/host/live/libvirt/libvirt-sock"
        listed = subprocess.check_output(["virsh", "-q", "-c", uri, "list", "--uuid", *flags], text=True)
        return set(listed.split())

    def disks(self):
        return {path.parents[1].name for path in self.data.glob("servers/*/disks/*.qcow2")}

    def close(self):
        self.set_link("up")
        if (self.data / "host.toml").exists():
            self.kodiak("down")
        sh("ip", "link", "del", self.name)
        sh("ip", "netns", "del", self.name)


class Datacenter(Cloud):
    """The control node shares this process's network, and runs no guests."""

    def __init__(self, folder, database):
        super().__init__(folder)
        self.database, self.config, self.hosts = database, self.data / "kodiak.toml", {}
        sh("ip", "link", "add", "datacenter", "type", "bridge")
        sh("ip", "address", "add", f"{CONTROL}/24", "dev", "datacenter")
        sh("ip", "link", "set", "datacenter", "up")

    def start(self):
        self.up()
        self.down()
        sh(KODIAK, "database", "migrate", "--data", self.data, KODIAK_DATABASE=self.database)
        configure(self.config, "compute", roles=["api", "scheduler", "conductor", "consoleauth", "cert"])
        configure(self.config, "compute.hosts", listen=f"{CONTROL}:8775")
        configure(self.config, "host", tunnel_address=CONTROL)
        self.up()
        # The first start ran the compute role, whose last heartbeat would attract servers for a while.
        self.set_service(SimpleNamespace(name="local"), status="disabled")
        self.join_hosts()

    def join_hosts(self):
        for number in 1, 2, 3:
            host = Host(number, self.folder)
            self.hosts[host.name] = host
            token = json.loads(self.kodiak("host", "token", host.name, "--json"))["token"]
            host.kodiak("host", "join", "--driver", "qemu", KODIAK_TOKEN=token)
            host.up()
        self.wait_for_hosts()

    def wait_for_hosts(self):
        def all_are_up():
            states = {host["name"]: host["state"] for host in json.loads(self.kodiak("host", "list", "--json"))}
            return all(states[name] == "up" for name in self.hosts)

        until(all_are_up, "all hosts to be up")

    def host_of(self, server):
        return self.hosts[self.admin.compute.get_server(server).compute_host]

    def act(self, server, action, body=None):
        """Sends a server action as the administrator."""
        response = self.admin.compute.post(f"/servers/{server}/action", json={action: body}, microversion="2.68")
        assert response.ok, response.text

    def set_service(self, host, **changes):
        [service] = self.admin.compute.services(host=host.name, binary="nova-compute")
        response = self.admin.compute.put(f"/os-services/{service.id}", json=changes, microversion="2.53")
        assert response.ok, response.text

    def boot_on(self, host, tenant, name, **changes):
        """Boots a tenant's server while the other hosts are disabled."""
        others = [other for other in self.hosts.values() if other is not host]
        for other in others:
            self.set_service(other, status="disabled")
        guest = tenant.boot(name, **changes)
        for other in others:
            self.set_service(other, status="enabled")
        assert self.host_of(guest.id) is host
        return guest

    def logs(self):
        return sorted(self.folder.glob("*/kodiak.log"))

    def close(self):
        try:
            for host in self.hosts.values():
                host.close()
        finally:
            self.down()
            sh("ip", "link", "del", "datacenter")


class RoleNode(Cloud):
    """A cluster member with one compute role. It has an address of its own in the control node's network."""

    def __init__(self, first, number, role, node_roles="api"):
        self.role, self.data, address = role, first.folder / f"c{number}", f"{NETWORK}.{number}"
        sh("ip", "address", "add", f"{address}/24", "dev", "datacenter")
        [token] = re.findall(r"kodiak1-[\w-]{20,}", first.kodiak("cluster", "token"))[:1]
        flags = ["--node", self.data.name, "--roles", node_roles, "--proxy-url", f"http://{CONTROL}:8080"]
        self.kodiak("cluster", "join", *flags, *listeners(address), "--token", token)
        self.kodiak("enable", "network", "compute")
        configure(self.data / "kodiak.toml", "compute", roles=[role])
        configure(self.data / "kodiak.toml", "network", public_url=f"http://{CONTROL}:9696")
        if role == "conductor":
            configure(self.data / "kodiak.toml", "compute.hosts", listen=f"{address}:8775")

    def up(self):
        self.kodiak("up", "-d")
        self.endpoints = json.loads((self.data / "endpoints.json").read_text())


def listeners(address):
    return ["--listen", f"{address}:8080", "--cluster-listen", f"{address}:8081", "--metrics", f"{address}:8082"]


class SplitDatacenter(Datacenter):
    """Each compute role has a process of its own, and there are two conductors."""

    nodes = ()
    up = RoleNode.up

    def start(self):
        flags = ["--node", "c1", "--devices", "1", "--replicas", "1", "--database", self.database]
        self.kodiak("cluster", "init", *flags, *listeners(CONTROL))
        self.kodiak("enable", "network", "compute")
        configure(self.config, "compute", roles=["api"])
        configure(self.config, "compute.hosts", listen=f"{CONTROL}:8775")
        configure(self.config, "host", tunnel_address=CONTROL)
        self.up()
        for number, role in enumerate(["scheduler", "conductor", "conductor", "consoleauth", "cert"], 2):
            self.nodes += (RoleNode(self, number, role),)
            self.nodes[-1].up()
        self.join_hosts()

    def close(self):
        try:
            for node in self.nodes:
                node.down()
        finally:
            super().close()
