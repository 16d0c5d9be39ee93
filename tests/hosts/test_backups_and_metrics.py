"""Scheduled backups and metrics of a real guest on a joined host, with two conductors."""

import base64

import pytest
from datacenter import SplitDatacenter, until

CLOUD = SplitDatacenter
MIB = 1 << 20

MONTHLY = {"kodiak:backup_schedule": "monthly=1"}


@pytest.fixture(scope="module")
def tenant(cloud):
    cloud.admin.image.update_image(cloud.image, os_require_quiesce="yes")
    return cloud.tenant("owner")


@pytest.fixture(scope="module")
def web(tenant):
    script = "#!/bin/sh\ntouch /ran\n".encode("utf-8-sig")
    return tenant.boot("web", user_data=base64.b64encode(script).decode()).ready()


def test_user_data_with_a_byte_order_mark_runs(web):
    until(lambda: web.run("test -e /ran").returncode == 0, "the script")


def test_metrics_follow_what_the_guest_does(tenant, web):
    def samples(period="hour"):
        return tenant.api.compute.get(f"/servers/{web.id}/os-metrics?period={period}").json()["metrics"]["samples"]

    def total(name):
        return sum(20 * sample[name] for sample in samples()[before:])

    before = len(until(samples, "the first sample"))
    web.ssh("dd if=/dev/zero of=/load bs=1M count=8 conv=fsync && cat /load && rm /load")
    until(lambda: min(total("disk_write"), total("network_out")) > 7 * MIB, "the traffic to be counted")
    assert total("disk_write") < 16 * MIB and total("network_out") < 16 * MIB and total("network_in") < MIB
    assert 0 < samples()[-1]["cpu_percent"] <= 100 and MIB < samples()[-1]["memory_bytes"] <= 128 * MIB
    assert samples("day")


def test_a_backup_restores_every_disk_after_the_server_and_its_volume_are_gone(tenant, web):
    compute, volumes = tenant.api.compute, tenant.api.block_storage
    volume = tenant.volume()
    device = web.attach(volume)
    web.ssh(f"echo volume | dd of={device} conv=sync,fsync")
    web.ssh("echo 0 > /proc/sys/vm/dirty_writeback_centisecs; echo unsynced > /note")
    compute.post(f"/servers/{web.id}/metadata", json={"metadata": MONTHLY}).raise_for_status()
    backup = only_backup(tenant, web.id)
    web.ssh(f"echo later | tee /note > {device}; sync")
    compute.delete_server(web.id)
    tenant.wait_for_volume(volume, "available")
    volumes.delete_volume(volume)
    until(lambda: not list(volumes.volumes()), "the volume to be deleted")
    restored = tenant.boot("restored", image_id=backup).ready()
    assert restored.ssh(f"cat /note; head -n 1 {device}").split() == ["unsynced", "volume"]
    compute.delete_server(restored.id)


def test_the_conductors_start_a_backup_without_a_request(tenant):
    server = tenant.create("unattended", metadata=MONTHLY, image_id=blank_image(tenant))
    only_backup(tenant, server)
    tenant.api.compute.delete_server(server)
    until(lambda: not tenant.api.compute.get(f"/servers/{server}").ok, "the server to be deleted")


def test_a_backup_survives_a_crash_of_the_conductors(cloud, tenant):
    compute, volumes = tenant.api.compute, tenant.api.block_storage
    blank = {"source_type": "blank", "destination_type": "volume", "volume_size": 1}
    server = tenant.create("interrupted", image_id="", block_device_mapping=[blank | {"boot_index": 0}, blank, blank])
    tenant.wait(server)
    before = len(list(volumes.backups()))
    compute.post(f"/servers/{server}/metadata", json={"metadata": MONTHLY}).raise_for_status()
    until(lambda: list(volumes.snapshots()) or len(list(volumes.backups())) > before, "the backup to begin")
    conductors = [node for node in cloud.nodes if node.role == "conductor"]
    for node in conductors:
        node.crash()
    for node in conductors:
        node.up()
    only_backup(tenant, server)
    assert len(list(volumes.backups())) == before + 3 and not list(volumes.snapshots())


def blank_image(tenant):
    return tenant.api.image.create_image("blank", data=bytes(MIB), disk_format="raw", container_format="bare").id


def only_backup(tenant, server):
    def ended():
        events = tenant.api.compute.get(f"/servers/{server}/os-events?action=scheduled_backup").json()["events"]
        return all(event["result"] != "running" for event in events) and events

    assert [event["message"] for event in until(ended, "the backup")] == [None]
    [image] = tenant.api.image.get(f"/images?instance_uuid={server}").json()["images"]
    return image["id"]
