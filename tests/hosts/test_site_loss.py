"""Three machines are destroyed, and three others restore their cloud from a checkpoint."""

import json
import re
import shutil

import boto3
import pytest
from datacenter import CONTROL, NETWORK, configure, listeners, sh, until
from harness import KODIAK
from machines import Machine, ThreeMachines
from test_high_availability import Writer

CLOUD = ThreeMachines


class NewMachine(Machine):
    """Uses the suite's PostgreSQL."""

    def spawn(self, name, *command):
        if name not in ("etcd", "patroni"):
            super().spawn(name, *command)

    def power_on(self):
        super().power_on()
        for other in {self.data.with_name(f"h{number}") for number in (4, 5, 6)} - {self.data}:
            other.mkdir(mode=0o700, exist_ok=True)
            sh(*self.enter, "mount", "-t", "tmpfs", "hidden", other)


@pytest.fixture
def remote(cloud):
    """The settings of a store with the bucket `checkpoints`."""
    folder = cloud.folder / "remote"
    sh(KODIAK, "up", "-d", "--data", folder, "--services", "none", "--devices", 1, "--listen", f"{CONTROL}:9000")
    s3 = json.loads((folder / "endpoints.json").read_text())["s3"]
    keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]}
    boto3.client("s3", s3["region"], endpoint_url=s3["url"], **keys).create_bucket(Bucket="checkpoints")
    yield {"endpoint": s3["url"], "access_key": s3["access_key"], "secret_key": s3["secret_key"]}
    sh(KODIAK, "down", "--data", folder)


def replace_machines(cloud):
    while cloud.hosts:
        _, machine = cloud.hosts.popitem()
        machine.close()
        shutil.rmtree(machine.data)
        shutil.rmtree(machine.system)
    for number in 4, 5, 6:
        machine = cloud.hosts[f"h{number}"] = NewMachine(number, cloud.folder)
        machine.power_on()
        flags = ["--node", machine.name, "--devices", 1, *listeners(machine.address)]
        if number == 4:
            machine.kodiak("cluster", "init", *flags, "--part-power", 4)
            cloud.data, cloud.kodiak = machine.data, machine.kodiak
        else:
            token = re.findall(r"kodiak1-[\w-]{20,}", cloud.kodiak("cluster", "token"))[0]
            machine.kodiak("cluster", "join", *flags, "--token", token)
        machine.kodiak("up", "-d")
    cloud.kodiak("cluster", "watch")


def test_guests_find_their_data_at_another_site(cloud, remote, monkeypatch):
    monkeypatch.setenv("KODIAK_PASSPHRASE", "correct horse")
    for machine in cloud.hosts.values():
        configure(machine.data / "kodiak.toml", "proxy.remote.offsite", **remote)
        configure(machine.data / "kodiak.toml", "checkpoint", remote="offsite", bucket="checkpoints")
        machine.kodiak("down", "--keep-guests")
        machine.kodiak("up", "-d")
    kit, tenant = cloud.folder / "kit", cloud.tenant("owner")
    cloud.kodiak("recovery", "create", kit)
    guest, volume = Writer(**vars(tenant.boot("writer", metadata={"HA_Enabled": "True"}))).begin(), tenant.volume()
    guest.ssh(f"echo on the second disk >{guest.attach(volume)}; sync")
    local = Writer(**vars(tenant.boot("local"))).ready()
    local.ssh("echo in the backup >/note; sync")
    assert "has no backup" in cloud.kodiak("checkpoint", "create")
    tenant.api.compute.set_server_metadata(local.id, **{"kodiak:backup_schedule": "daily=1"})
    until(lambda: tenant.api.image.get("/images?backup_state=complete").json()["images"], "the backup")
    synced = guest.records()
    cloud.kodiak("checkpoint", "create")

    replace_machines(cloud)
    plan = cloud.kodiak("checkpoint", "restore", kit, "--database", cloud.database, "--dry-run")
    assert local.id in plan and guest.id not in plan
    for machine in cloud.hosts.values():
        machine.kodiak("down")
        machine.kodiak("checkpoint", "restore", kit, "--database", cloud.database)
        machine.up()
        machine.kodiak("lan", "enable", "eth0", f"{NETWORK}.200-{NETWORK}.209")
    cloud.endpoints = json.loads((cloud.data / "endpoints.json").read_text())
    tenant.api = cloud.connect("owner", "password of owner", "owner")

    tenant.wait(guest.id)
    assert guest.begin().records()[: len(synced)] == synced
    assert guest.fixed_ip in guest.ssh("ip address")
    assert guest.ssh(f"head -n 1 {guest.device(volume)}") == "on the second disk"
    assert "backup" in tenant.api.compute.get_server(local.id).metadata["kodiak:restore"]
    tenant.api.compute.unshelve_server(local.id)
    tenant.wait(local.id)
    assert local.ready().ssh("cat /note") == "in the backup"
    cloud.kodiak("checkpoint", "create")
