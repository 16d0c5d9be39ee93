"""Servers' disks during and after an upgrade from 0.3.0. `make rolling-upgrade` sets KODIAK_RELEASED."""

import json
import os
import re

from framework import ReservedPort, wait_until
from test_server_disks import Cloud

OLD = os.environ["KODIAK_RELEASED"]
SATA = {"hw_disk_bus": "sata", "hw_fixed_disks": "2"}


def assert_waits_for(old, response):
    assert response.status_code == 409, response.text
    assert f"{old} runs Kodiak 0.3.0" in response.text


def with_roles(node, *roles):
    """`configure` cannot replace a list that spans several lines."""
    node.config.write_text(re.sub(r"roles = \[[^]]*\]", lambda it: it[0].replace("\n", ""), node.config.read_text()))
    return node.configure("compute", roles=roles)


def restart(node):
    logged = len(node.log_text())
    node.restart()
    wait_until("its services have started", lambda: "control plane running" in node.log_text()[logged:])
    return node


def start_cloud(node):
    return Cloud(restart(node.configure("compute.hypervisor", driver="test")))


def test_new_actions_wait_for_an_old_control_node_even_after_a_downgrade(new_node, new_database):
    first = new_node("n1")
    second = new_node("n2")
    first.binary = second.binary = OLD
    first.init("--devices", 1, "--replicas", 1, "--part-power", 4, KODIAK_DATABASE=new_database())
    for service in ("network", "compute"):
        first.cli("enable", service)
    first.binary = None
    cloud = start_cloud(with_roles(first, "api", "conductor", "scheduler", "compute"))
    server = cloud.launch("store")
    snapshot = server.snapshot()
    server.act("os-stop")
    restart(second.join(first, "--roles", "proxy,api,volume"))
    assert_waits_for("a volume node", server.request("kodiak:rollback", image_id=snapshot))
    second.stop()
    second.cli("enable", "compute")
    with_roles(second, "scheduler")
    imported = {"name": "web", "flavorRef": "1", "networks": "none", "imageRef": cloud.new_image(**SATA)}

    for _ in range(2):
        second.binary = OLD
        restart(second)
        for response in [
            server.request("kodiak:rollback", image_id=snapshot),
            server.request("rebuild", imageRef=snapshot),
            server.request("kodiak:moveToStore"),
            server.request("resize", flavorRef=cloud.larger),
            server.request("createBackup", name="backup", backup_type="manual", rotation=1),
            cloud.nova.send("POST", "/servers", json={"server": imported}),
        ]:
            assert_waits_for("a control node", response)

        second.binary = None
        restart(second)
        assert server.act("kodiak:rollback", image_id=snapshot) == "SHUTOFF"
    assert server.act("resize", flavorRef=cloud.larger) == "VERIFY_RESIZE"


def test_an_old_host_gets_nothing_that_it_would_ignore(new_node):
    control = new_node("control").up("--devices", 1)
    control.down()
    with ReservedPort() as port:
        cloud = start_cloud(control.configure("compute.hosts", listen=port.address))
    host = new_node("hv1")
    host.binary = OLD
    token = json.loads(control.cli("host", "token", "hv1", "--json").stdout)["token"]
    host.cli("host", "join", "--driver", "test", KODIAK_TOKEN=token)

    def run_host():
        host.spawn("host", "run", "--data", host.folder)
        wait_until("the host is connected", lambda: host.cli("host", "status", check=False).returncode == 0)

    run_host()
    plain = cloud.launch("local", host="hv1")
    uefi = cloud.launch("local", host="hv1", imageRef=cloud.new_image(hw_firmware_type="uefi"))
    scratch = cloud.launch("local", host="hv1", flavorRef=cloud.flavor_with_ephemeral_disk())
    assert plain.act("kodiak:rollback", image_id=plain.snapshot()) == "ACTIVE"
    for server in (plain, uefi, scratch):
        server.act("os-stop")
    requests = [
        (uefi, "kodiak:rollback", {"image_id": uefi.snapshot()}),
        (scratch, "kodiak:rollback", {"image_id": scratch.snapshot()}),
        (scratch, "kodiak:moveToStore", {}),
        (plain, "rebuild", {"imageRef": cloud.new_image(**SATA)}),
    ]

    for server, action, parameters in requests:
        assert_waits_for("host", server.request(action, **parameters))
    imported = cloud.launch("local", imageRef=cloud.new_image(**SATA))
    assert "hw_fixed_disks" in imported.request("migrate", host="hv1").text

    host.stop()
    host.binary = None
    run_host()
    for server, action, parameters in requests:
        assert server.act(action, **parameters) == "SHUTOFF"


def test_an_old_snapshot_takes_only_its_own_volume_snapshots_with_it(new_node):
    node = new_node()
    node.binary = OLD
    node.up("--devices", 1).down()
    cloud = start_cloud(node)
    root = {"source_type": "image", "destination_type": "volume", "uuid": cloud.image, "boot_index": 0}
    server = cloud.launch("local", imageRef="", block_device_mapping_v2=[root | {"volume_size": 1}])
    image = server.request("createImage", name="old").json()["image_id"]
    server.settle()
    [volume] = cloud.ids("volumes")
    [part] = cloud.ids("snapshots")
    own = cloud.new("snapshot", volume_id=volume, force=True, name=f"snapshot for image {image}")
    parts = [{"snapshot_id": it, "volume_size": 1, "device_name": "/dev/vda"} for it in (own, part)]
    edit = [{"op": "replace", "path": "/block_device_mapping", "value": json.dumps(parts)}]
    patch = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    cloud.glance("PATCH", f"/images/{image}", json=edit, headers=patch)

    node.binary = None
    node.restart()
    cloud.connect()
    wait_until("the snapshot is recorded", lambda: "recorded a volume snapshot" in node.log_text())
    cloud.glance("DELETE", f"/images/{image}")

    wait_until("its volume snapshot is deleted", lambda: part not in cloud.ids("snapshots"))
    assert cloud.ids("snapshots", status="available") == {own}
