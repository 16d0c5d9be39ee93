"""Three machines with an external database. Each runs etcd, Patroni, PostgreSQL, Kodiak and guests."""

import json
import re
import shutil
import subprocess
import uuid

from datacenter import NETWORK, Datacenter, Host, configure, listeners, sh
from failover import patroni
from harness import KODIAK, kill, until

ADDRESSES = [f"{NETWORK}.{10 + number}" for number in (1, 2, 3)]
DATABASE = patroni.database_url(ADDRESSES)
COMPUTE_ROLES = ["api", "scheduler", "conductor", "consoleauth", "cert", "compute"]


class Machine(Host):
    """Its processes have a PID namespace, so that they all end at once."""

    binary = KODIAK

    def __init__(self, number, folder):
        super().__init__(number, folder)
        self.system, self.children = folder / f"{self.name}-system", []
        (self.system / "postgresql").mkdir(parents=True)
        shutil.chown(self.system / "postgresql", "postgres")
        config = patroni.patroni_config(self.name, self.address, ADDRESSES, self.system / "postgresql/kodiak")
        (self.system / "patroni.yml").write_text(config)

    def power_on(self):
        unshare = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--pid", "--fork", "--mount-proc"]
        parent = subprocess.Popen([*unshare, "sh", "-c", "echo; sleep infinity; :"], stdout=subprocess.PIPE)
        with parent.stdout:
            parent.stdout.readline()
        self.children, self.init = [parent], int(sh("pgrep", "--parent", parent.pid))
        self.enter = ["nsenter", f"--target={self.init}", "--net", "--pid", "--mount"]
        (self.system / "boot_id").write_text(f"{uuid.uuid4()}\n")
        sh(*self.enter, "mount", "--bind", self.system / "boot_id", "/proc/sys/kernel/random/boot_id")
        # A hypervisor would otherwise open the other machines' volume sockets directly.
        for other in {self.data.with_name(f"h{number}") for number in (1, 2, 3)} - {self.data}:
            other.mkdir(mode=0o700, exist_ok=True)
            sh(*self.enter, "mount", "-t", "tmpfs", "hidden", other)
        self.set_link("up")
        self.spawn("etcd", *patroni.etcd_command(self.address, ADDRESSES, self.system / "etcd"))
        self.spawn("patroni", "runuser", "-u", "postgres", "patroni", self.system / "patroni.yml")

    def power_off(self):
        self.set_link("down")
        if self.children:
            kill(self.init)
        while self.children:
            self.children.pop().wait()

    def spawn(self, name, *command):
        with (self.system / f"{name}.log").open("a") as log:
            self.children.append(subprocess.Popen([*self.enter, *command], stdout=log, stderr=log))

    def kodiak(self, *arguments):
        return sh(*self.enter, self.binary, *arguments, "--data", self.data)

    def up(self):
        super().up()
        self.spawn("lan", self.binary, "lan", "serve", "eth0", "--data", self.data)

    def enable_guests(self):
        self.kodiak("enable", "network", "compute")
        config = self.data / "kodiak.toml"
        configure(config, "cluster", ovn_failover=True)
        configure(config, "compute", roles=COMPUTE_ROLES)
        configure(config, "compute.hypervisor", driver="qemu")
        configure(config, "compute.hosts", listen=f"{self.address}:8775")
        configure(config, "host", tunnel_address=self.address)
        super().up()
        self.kodiak("lan", "enable", "eth0", f"{NETWORK}.200-{NETWORK}.209")
        self.spawn("lan", self.binary, "lan", "serve", "eth0", "--data", self.data)

    def domains(self):
        uri = f"qemu+unix:///session?socket={self.data}/host/live/libvirt/libvirt-sock"
        return set(sh(*self.enter, "virsh", "-q", "-c", uri, "list", "--uuid").split())

    def runs_ovn(self):
        return not (self.data / "host/live/ovn-standby").read_text()

    def block_database(self):
        """For Kodiak, which runs as root. Patroni and replication continue."""
        rule = "type filter hook output priority 0; meta skuid 0 tcp dport 5432 drop;"
        sh(*self.enter, "nft", f"table ip outage {{ chain output {{ {rule} }}; }}")

    def unblock_database(self):
        sh(*self.enter, "nft", "delete table ip outage")

    def database_is(self, role):
        return patroni.has_role(self.address, role)

    def close(self):
        self.power_off()
        sh("ip", "link", "del", self.name)
        sh("ip", "netns", "del", self.name)


class ThreeMachines(Datacenter):
    """This process is a client on their LAN."""

    def start(self):
        self.folder.chmod(0o755)
        for number in 1, 2, 3:
            machine = self.hosts[f"h{number}"] = Machine(number, self.folder)
            machine.power_on()
        self.wait_for_database()
        # One machine then has both PostgreSQL's primary and OVN.
        machines = sorted(self.hosts.values(), key=lambda it: not it.database_is("primary"))
        first = machines[0]
        self.data, self.kodiak = first.data, first.kodiak
        for machine in machines:
            flags = ["--node", machine.name, "--devices", 1, *listeners(machine.address)]
            if machine is first:
                machine.kodiak("cluster", "init", *flags, "--replicas", 3, "--part-power", 4, "--database", DATABASE)
            else:
                token = re.findall(r"kodiak1-[\w-]{20,}", first.kodiak("cluster", "token"))[0]
                machine.kodiak("cluster", "join", *flags, "--token", token)
            machine.enable_guests()
        first.kodiak("cluster", "watch")
        self.endpoints = json.loads((first.data / "endpoints.json").read_text())

    def wait_for_database(self):
        roles = "primary", "synchronous", "asynchronous"
        until(lambda: all(any(it.database_is(role) for it in self.hosts.values()) for role in roles), "PostgreSQL")

    def logs(self):
        return [*super().logs(), *self.folder.glob("*-system/*.log")]

    def down(self):
        """The machines have been powered off."""
