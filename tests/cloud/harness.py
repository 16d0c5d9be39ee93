"""A whole cloud with real guests, and helpers to use it as a tenant."""

import dataclasses
import functools
import json
import os
import signal
import subprocess
from pathlib import Path

import openstack
from framework import wait_until

KODIAK = os.environ["KODIAK"]
# Emulated guests boot slowly on a busy machine.
TIMEOUT = 300


def until(condition, what, timeout=TIMEOUT):
    """Polls until the condition returns something true, and returns that."""
    return wait_until(what, condition, timeout, interval=0.2)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill(pid):
    os.kill(pid, signal.SIGKILL)
    until(lambda: not is_running(pid), f"the end of process {pid}")


class Cloud:
    """One data folder. Its services keep their ports across restarts, so clients stay valid."""

    def __init__(self, folder):
        self.folder, self.data, self.key = folder, folder / "data", folder / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key], check=True)

    def kodiak(self, *arguments):
        done = subprocess.run([KODIAK, *arguments, "--data", self.data], text=True, capture_output=True)
        assert done.returncode == 0, f"kodiak {arguments}: {done.stderr}"
        return done.stdout

    def up(self):
        """The default ports are free, because the tests have a network namespace of their own."""
        self.kodiak("up", "-d", "--devices", "1")
        self.endpoints = json.loads((self.data / "endpoints.json").read_text())

    def down(self, *flags):
        self.kodiak("down", *flags)

    def crash(self):
        kill(self.endpoints["pid"])

    def pid(self, daemon):
        """The process ID of one of the host's daemons, by its file in host/pids."""
        return int((self.data / "host/pids" / daemon).read_text().split()[0])

    def virsh(self, *arguments):
        uri = f"qemu+unix:///session?socket={self.data}/host/live/libvirt/libvirt-sock"
        return subprocess.run(["virsh", "-q", "-c", uri, *arguments], text=True, capture_output=True, check=True).stdout

    def connect(self, user, password, project):
        return openstack.connect(
            load_yaml_config=False, load_envvars=False, auth_url=self.endpoints["identity"]["auth_url"], username=user,
            password=password, project_name=project, user_domain_id="default", project_domain_id="default")

    @functools.cached_property
    def admin(self):
        """An openstacksdk connection as the administrator."""
        return self.connect("admin", self.endpoints["identity"]["password"], "admin")

    def upload(self, name, file):
        """Creates a public qcow2 image and returns its ID."""
        about = {"name": name, "disk_format": "qcow2", "container_format": "bare", "visibility": "public"}
        image = self.admin.image.post("/images", json=about).json()["id"]
        with open(file, "rb") as data:
            headers = {"Content-Type": "application/octet-stream"}
            self.admin.image.put(f"/images/{image}/file", data=data, headers=headers).raise_for_status()
        return image

    @functools.cached_property
    def image(self):
        """The ID of the small guest image."""
        return self.upload("guest", os.environ["KODIAK_GUEST_IMAGE"])

    @functools.cached_property
    def flavor(self):
        """The ID of the smallest flavor that boots it."""
        return self.admin.compute.create_flavor(name="test", ram=128, vcpus=1, disk=1).id

    def tenant(self, name, cidr="10.1.0.0/24"):
        """Creates a project with a member, a routed network, a key pair, and ssh and ping allowed from anywhere."""
        identity = self.admin.identity
        project = identity.create_project(name=name, domain_id="default")
        user = identity.create_user(name=name, password=f"password of {name}", domain_id="default")
        identity.assign_project_role_to_user(project, user, next(identity.roles(name="member")))
        api = self.connect(name, f"password of {name}", name)
        network = api.network.create_network(name=name)
        subnet = api.network.create_subnet(network_id=network.id, ip_version=4, cidr=cidr)
        public = next(api.network.networks(name="public"))
        router = api.network.create_router(name=name, external_gateway_info={"network_id": public.id})
        api.network.add_interface_to_router(router, subnet=subnet.id)
        group = api.network.create_security_group(name="open")
        for rule in ({"protocol": "tcp", "port_range_min": 22, "port_range_max": 22}, {"protocol": "icmp"}):
            api.network.create_security_group_rule(security_group_id=group.id, direction="ingress", **rule)
        api.compute.create_keypair(name="key", public_key=self.key.with_suffix(".pub").read_text())
        return Tenant(self, api, network.id, public.id)


@dataclasses.dataclass
class Tenant:
    cloud: Cloud
    api: openstack.connection.Connection
    network: str
    public: str

    def create(self, name, **changes):
        """Requests a server and returns its ID at once. `changes` are arguments of the SDK's create_server."""
        defaults = {"networks": [{"uuid": self.network}], "key_name": "key", "security_groups": [{"name": "open"}]}
        defaults |= {"image_id": self.cloud.image, "flavor_id": self.cloud.flavor}
        return self.api.compute.create_server(name=name, **defaults | changes).id

    def wait(self, server, status="ACTIVE"):
        def has_status():
            found = self.api.compute.get_server(server)
            assert found.status != "ERROR", found.fault
            return found.status == status and not found.task_state

        until(has_status, f"server {server} to be {status}")

    def boot(self, name, user="root", **changes):
        """Creates a server with a floating IP. Call `ready` on the result before using ssh."""
        server = self.create(name, **changes)
        self.wait(server)
        port = next(self.api.network.ports(device_id=server))
        address = self.api.network.create_ip(floating_network_id=self.public, port_id=port.id).floating_ip_address
        return Guest(self, server, address, port.fixed_ips[0]["ip_address"], user)

    def volume(self, **changes):
        volume = self.api.block_storage.create_volume(**{"size": 1} | changes).id
        self.wait_for_volume(volume, "available")
        return volume

    def wait_for_volume(self, volume, status):
        until(lambda: self.api.block_storage.get_volume(volume).status == status, f"volume {volume} to be {status}")


@dataclasses.dataclass
class Guest:
    tenant: Tenant
    id: str
    floating_ip: str
    fixed_ip: str
    user: str

    def ssh_command(self):
        cloud = self.tenant.cloud
        options = [f"ProxyCommand={KODIAK} connect --data {cloud.data} %h %p", "BatchMode=yes", "ConnectTimeout=30",
                   "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"]
        ssh = ["ssh", "-F", "/dev/null", "-i", cloud.key, *(f"-o{option}" for option in options)]
        return [*ssh, f"{self.user}@{self.floating_ip}"]

    def run(self, command):
        """Runs a shell command over ssh and returns the completed process."""
        return subprocess.run([*self.ssh_command(), command], input="", text=True, capture_output=True, timeout=TIMEOUT)

    def ssh(self, command):
        """Runs a command that must succeed and returns its output."""
        done = self.run(command)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def ready(self, timeout=TIMEOUT):
        until(lambda: self.run("true").returncode == 0, f"ssh on {self.floating_ip}", timeout)
        return self

    def attach(self, volume):
        """Attaches a volume and returns its device in the guest."""
        self.tenant.api.compute.create_volume_attachment(self.id, volume)
        self.tenant.wait_for_volume(volume, "in-use")
        return self.device(volume)

    def device(self, volume):
        serial = until(lambda: self.run(f"grep -l {volume[:20]} /sys/block/*/serial").stdout, "the disk in the guest")
        return "/dev/" + serial.split("/")[3]
