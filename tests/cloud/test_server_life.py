"""`kodiak server` and `kodiak ssh` with real networks and guests."""

import json

import pytest
from framework import Api, kodiak, run, wait_until

# Dropbear creates a missing host key at the next connection.
FORGET_HOST_KEY = "rm /etc/dropbear/*; sync"


def launch(cloud, name, *options):
    usual = ["--data", cloud.data, "--flavor", cloud.flavor, "--key", cloud.key.with_suffix(".pub")]
    return kodiak("launch", *usual, *options, cloud.image, name)


def ssh(cloud, server, command, *options, check=True):
    usual = ["--data", cloud.data, "-i", cloud.key, f"-oUserKnownHostsFile={cloud.folder}/known", "-oBatchMode=yes"]
    return kodiak("ssh", *usual, *options, server, command, check=check)


@pytest.mark.parametrize("place", ["local", "store"])
def test_ssh_accepts_another_host_key_only_after_the_disk_was_replaced(cloud, place):
    [server] = json.loads(launch(cloud, place, "--root-disk", place, "--json").stdout)
    ssh(cloud, place, "echo first >/note; sync")
    wait_until("the log shows the boot", lambda: "is ready after" in cloud.kodiak("server", "log", place))
    assert len(cloud.kodiak("server", "log", place, "-n", "2").splitlines()) == 2
    cloud.kodiak("server", "snapshot", place, "first")

    rebuild = {"rebuild": {"imageRef": cloud.image}}
    cloud.admin.compute.post(f"/servers/{server['id']}/action", json=rebuild, microversion="2.96").raise_for_status()
    ssh(cloud, place, "test ! -e /note")

    cloud.kodiak("server", "rollback", place, "first", "--yes")
    assert ssh(cloud, place, "cat /note").stdout == "first\n"

    for command in "stop", "move-to-store", "start":
        cloud.kodiak("server", command, place)
    assert ssh(cloud, place, "cat /note", "-oStrictHostKeyChecking=yes").stdout == "first\n"

    ssh(cloud, place, FORGET_HOST_KEY)
    cloud.kodiak("server", "reboot", place)
    assert "Host key verification failed" in ssh(cloud, place, "true", check=False).stderr
    cloud.kodiak("server", "delete", place, "--snapshots", "--yes")


def test_a_profile_launches_a_server_and_logs_in_to_it(cloud, new_laptop):
    laptop = new_laptop()
    laptop.cli("login", json.loads(cloud.kodiak("admin", "token", "laptop", "--json"))["token"])
    options = ["-i", cloud.key, f"-oUserKnownHostsFile={laptop.home}/known", "-oBatchMode=yes"]

    laptop.cli("launch", "--flavor", cloud.flavor, "--key", cloud.key.with_suffix(".pub"), cloud.image, "remote")

    assert laptop.cli("ssh", *options, "remote", "echo inside").stdout == "inside\n"
    laptop.cli("server", "delete", "remote", "--yes")


def test_no_login_is_promised_on_the_public_network(machine, new_node, root):
    node = new_node().up("--devices", 1).configure("compute.hypervisor", driver="test").restart()
    token = node.admin_token()
    glance = node.glance(token)
    image = glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
    glance("PUT", f"/images/{image}/file", data=bytes(512), headers={"Content-Type": "application/octet-stream"})
    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": token})
    group = neutron.create("/security-groups", security_group={"name": "everything"})["id"]
    neutron.create("/security-group-rules", security_group_rule={"security_group_id": group, "direction": "ingress"})
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", root / "key")

    options = ["--network", "public", "--security-group", group, "--key", root / "key.pub"]
    launched = node.cli("launch", image, "web", *options)

    assert launched.stdout == "web is running.\n"
    assert "exists only inside Kodiak" in launched.stderr
    assert "exists only inside Kodiak" in node.cli("ssh", "--allow", "--wait", "0s", "web", check=False).stderr


def test_a_rollback_or_move_keeps_the_ephemeral_disk_and_a_rebuild_erases_it(cloud):
    flavor = cloud.admin.compute.create_flavor(name="scratch", ram=128, vcpus=1, disk=1, ephemeral=1)
    tenant = cloud.tenant("scratch")
    guest = tenant.boot("scratch", flavor_id=flavor.id).ready()

    def act(action):
        response = tenant.api.compute.post(f"/servers/{guest.id}/action", json=action, microversion="2.96")
        response.raise_for_status()
        tenant.wait(guest.id)
        return response.json()

    snapshot = act({"createImage": {"name": "before"}})["image_id"]
    guest.ssh("touch /later; printf kept >/dev/vdb; sync")

    assert act({"kodiak:rollback": {"image_id": snapshot}})["devices"] == ["vda"]
    assert guest.ready().ssh("test ! -e /later && head -c 4 /dev/vdb") == "kept"

    act({"rebuild": {"imageRef": cloud.image}})
    assert guest.ready().ssh("head -c 4 /dev/vdb") == "\0" * 4

    guest.ssh("printf more >/dev/vdb; sync")
    for action, status in ("os-stop", "SHUTOFF"), ("kodiak:moveToStore", "SHUTOFF"), ("os-start", "ACTIVE"):
        tenant.api.compute.post(f"/servers/{guest.id}/action", json={action: None}).raise_for_status()
        tenant.wait(guest.id, status)
    assert not tenant.api.compute.get(f"/servers/{guest.id}").json()["server"]["image"]
    assert guest.ready().ssh("head -c 4 /dev/vdb") == "more"
