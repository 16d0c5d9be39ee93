"""`kodiak launch`, `kodiak server` and `kodiak volume`, as a project's member. The servers have no guests."""

import itertools
import json
import os
import shutil
import struct
import subprocess

import pytest
from framework import Api, Sandbox, run, wait_until
from framework.api import log_in, wait_until_available

PASSWORD = "a-long-password"
DISK = bytes(510) + b"\x55\xaa"
# A volume descriptor that declares 17 blocks of 2,048 bytes.
ISO = bytes(32768) + struct.pack("<80sI44xH1918x", b"\x01CD001\x01", 17, 2048)
numbers = itertools.count()


def start(node, *options, services="image,volume,compute"):
    node.up("--services", services, *options)
    node.configure("compute.hypervisor", driver="test")
    node.configure("compute", ram_allocation_ratio=100, cpu_allocation_ratio=100, disk_allocation_ratio=100)
    return node.restart()


def nova(node, token):
    return Api(node.endpoints()["compute"] + "/v2.1", {"X-Auth-Token": token, "OpenStack-API-Version": "compute 2.96"})


class Member:
    """The member of a new project, which has the image `disk`."""

    def __init__(self, node):
        name = f"member-{next(numbers)}"
        keystone = node.keystone(node.admin_token())
        project = keystone.create("/projects", project={"name": name})["id"]
        user = keystone.create("/users", user={"name": name, "password": PASSWORD})["id"]
        role = keystone("GET", "/roles?name=member").json()["roles"][0]["id"]
        keystone("PUT", f"/projects/{project}/users/{user}/roles/{role}")

        token = log_in(keystone.url, name, PASSWORD, name)
        self.project = project
        self.nova = nova(node, token)
        self.cinder = node.cinder(token)
        self.glance = node.glance(token)
        self.variables = {"HOME": str(node.folder.parent), "OS_AUTH_URL": keystone.url, "OS_PASSWORD": PASSWORD}
        self.variables |= {"OS_USERNAME": name, "OS_PROJECT_NAME": name}
        self.image = self.upload("disk", DISK)

    def upload(self, name, data, **properties):
        about = {"name": name, "disk_format": "raw", "container_format": "bare"} | properties
        image = self.glance("POST", "/images", json=about).json()["id"]
        self.glance("PUT", f"/images/{image}/file", data=data, headers={"Content-Type": "application/octet-stream"})
        return image

    def volume(self, name, **fields):
        volume = self.cinder.create("/volumes", volume={"name": name, "size": 1} | fields)
        return wait_until_available(self.cinder, "volume", volume["id"])["id"]

    def run(self, line, stdin=subprocess.DEVNULL):
        command = [os.environ["KODIAK"], *line.split()]
        return subprocess.run(command, env=self.variables, stdin=stdin, capture_output=True, text=True, timeout=120)

    def text(self, line):
        done = self.run(line)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, line):
        return json.loads(self.text(line + " --json"))

    def error(self, line):
        done = self.run(line)
        assert (done.returncode, done.stdout) == (1, ""), done
        return done.stderr

    def launch(self, arguments):
        return self.json(f"launch --no-network {arguments}")[0]["id"]

    def root(self, server):
        return self.json(f"server show {server}")["protection"]["disks"][0]

    def state(self, server):
        shown = self.nova("GET", f"/servers/{server}").json()["server"]
        return shown["OS-EXT-STS:task_state"] or shown["status"]


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        node = start(sandbox.new_node(), "--devices", 1)
        nova(node, node.admin_token()).create("/flavors", flavor={"name": "larger", "ram": 600, "vcpus": 1, "disk": 2})
        yield node


@pytest.fixture
def member(node):
    return Member(node)


@pytest.mark.parametrize("place", ["store", pytest.param("local", marks=pytest.mark.long)])
def test_each_command_returns_when_its_change_is_complete(member, place):
    web = member.launch(f"disk web --root-disk {place}")
    assert member.text("server list").splitlines()[1].split() == ["web", "ACTIVE", "m1.tiny", "-", web]

    for command, status in [("stop", "SHUTOFF"), ("stop", "SHUTOFF"), ("start", "ACTIVE"), ("reboot", "ACTIVE")]:
        assert member.json(f"server {command} web")["status"] == member.state(web) == status

    snapshot = member.json("server snapshot web first")["id"]
    assert member.glance("GET", f"/images/{snapshot}").json()["status"] == "active"
    assert member.text("server resize web larger") == "web has the flavor larger.\n"
    assert member.json("server rollback web first --yes")["status"] == member.state(web) == "ACTIVE"

    shown = member.json(f"server show {web}")
    assert [it["id"] for it in shown["snapshots"]] == [snapshot]
    assert shown["host_key_alias"].startswith(f"kodiak-{web}-")
    assert [(it["size_gib"], it["in_store"]) for it in shown["protection"]["disks"]] == [(2, place == "store")]
    events = [it["action"] for it in member.nova("GET", f"/servers/{web}/os-events").json()["events"]]
    events = [it for it in events if it != "extend_volume"]
    assert events[::-1] == ["create", "stop", "start", "reboot", "createImage", "resize", "confirmResize", "rollback"]

    assert member.json("server delete web --yes")["remaining_images"] == [snapshot]
    assert member.nova.send("GET", f"/servers/{web}").status_code == 404


def test_an_action_that_fails_after_it_was_accepted_is_an_error(node, member):
    web = member.launch("disk web --root-disk store")
    node.cinder(node.admin_token())("PUT", f"/os-quota-sets/{member.project}", json={"quota_set": {"snapshots": 0}})

    error = member.error("server snapshot web")

    event = member.nova("GET", f"/servers/{web}/os-events").json()["events"][0]
    assert (event["result"], member.state(web)) == ("error", "ACTIVE")
    assert error == f"Error: cannot take a snapshot of web: {event['message']}\n"


@pytest.mark.long
def test_nothing_is_lost_without_a_confirmation(member):
    web = member.launch("disk web --root-disk store")
    member.text("server snapshot web first")
    assert "choose another name" in member.error("server snapshot web first")
    assert "Choose one of: first" in member.error("server rollback web frist --yes")
    assert "--yes" in member.error("server delete-snapshot web first")
    for command in "rollback web first", "delete web":
        assert "volume web-root (vda, 1 GiB)" in member.error(f"server {command}")

    member.nova("POST", f"/servers/{web}/action", json={"lock": None})
    assert "locked" in member.error("server delete web --snapshots --yes")
    member.nova("POST", f"/servers/{web}/action", json={"unlock": None})
    second = member.json("server snapshot web")["id"]
    member.text(f"server delete-snapshot web {second} --yes")
    assert [it["name"] for it in member.json("server show web")["snapshots"]] == ["first"]

    keyboard, terminal = os.openpty()
    for answer, status in (b"\n", 1), (b"y\n", 0):
        os.write(keyboard, answer)
        assert member.run("server delete web --snapshots", stdin=terminal).returncode == status
    os.close(keyboard)
    os.close(terminal)
    wait_until("the root volume is gone", lambda: member.cinder("GET", "/volumes").json()["volumes"] == [])


@pytest.mark.long
def test_deleting_with_snapshots_names_the_root_volume_only_if_it_remains(member):
    for name in "web", "db":
        member.launch(f"disk {name} --root-disk store")
        member.text(f"server snapshot {name} first")
    kept = member.root("db")["volume_id"]
    snapshot = member.cinder.create("/snapshots", snapshot={"volume_id": kept, "force": True})
    wait_until_available(member.cinder, "snapshot", snapshot["id"])

    assert "volume db-root (until its snapshots are gone)" in member.text("server delete db --snapshots --yes")
    assert member.text("server delete web --snapshots --yes") == "Deleted web.\n"
    assert [it["id"] for it in member.cinder("GET", "/volumes").json()["volumes"]] == [kept]


def test_launching_a_file_names_the_command_that_takes_it(member, tmp_path):
    for name, advice in [
        ("old.vmdk", "openstack image create --file {} --disk-format vmdk old\n  kodiak launch old web"),
        ("old.ova", "kodiak server import {} web"),
    ]:
        file = tmp_path / name
        file.touch()
        assert advice.format(file) in member.error(f"launch --no-network {file} web")


@pytest.mark.long
def test_a_shared_name_needs_an_id(member):
    first = member.launch("disk web")
    second = member.launch("disk other")
    member.nova("PUT", f"/servers/{second}", json={"server": {"name": "web"}})
    assert first in member.error("server delete web --yes")
    assert len(member.json("server list")) == 2

    member.nova("PUT", f"/servers/{second}", json={"server": {"name": first}})
    assert member.json(f"server delete {first} --yes")["id"] == first


@pytest.mark.long
def test_a_resize_takes_a_flavor_that_was_replaced_under_its_name(node, member):
    admin = nova(node, node.admin_token())
    flavor = {"name": "edited", "ram": 700, "vcpus": 1, "disk": 1}
    old = admin.create("/flavors", flavor=flavor)["id"]
    web = member.launch("disk web --flavor edited")
    admin("DELETE", f"/flavors/{old}")
    admin.create("/flavors", flavor=flavor | {"ram": 800})

    member.text("server resize web edited")

    assert member.nova("GET", f"/servers/{web}").json()["server"]["flavor"]["ram"] == 800


@pytest.mark.long
def test_commands_continue_from_other_states(member):
    web = member.launch("disk web")
    for action, status, command in [
        ({"pause": None}, "PAUSED", "start web"),
        ({"suspend": None}, "SUSPENDED", "start web"),
        ({"shelve": None}, "SHELVED_OFFLOADED", "start web"),
        ({"os-stop": None}, "SHUTOFF", "reboot --hard web"),
        ({"resize": {"flavorRef": "2"}}, "VERIFY_RESIZE", "resize web m1.small"),
    ]:
        member.nova("POST", f"/servers/{web}/action", json=action)
        wait_until(f"web is {status}", lambda: member.state(web), accept=status.__eq__)
        assert member.json(f"server {command}")["status"] == member.state(web) == "ACTIVE"


@pytest.mark.long
def test_a_backup_is_shown_rolled_back_to_and_launched(member):
    web = member.launch("disk web --ha --flavor larger")
    assert "Last backup       never" in member.text("server show web")
    member.nova("POST", f"/servers/{web}/metadata", json={"metadata": {"kodiak:backup_schedule": "daily=1"}})
    wait_until("a backup exists", lambda: member.json("server show web")["protection"]["last_backup_at"])
    wait_until("web is idle", lambda: member.state(web) == "ACTIVE")

    [backup] = member.json("server show web")["backups"]
    assert backup["name"] in member.text("server show web")
    assert "is a backup" in member.error(f"server delete-snapshot web {backup['id']} --yes")
    assert "is back at the backup" in member.text(f"server rollback web {backup['id']} --yes --root-only")

    assert "only start on a volume" in member.error(f"launch --no-network {backup['id']} copy --root-disk local")
    copy = member.json(f"server show {member.launch(backup['id'] + ' copy')}")
    assert (copy["flavor"], copy["protection"]["highly_available"]) == ("larger", True)


@pytest.mark.long
def test_disks_move_into_the_store(member):
    web = member.launch("disk web")
    data = member.volume("data")
    member.nova.create(f"/servers/{web}/os-volume_attachments", volumeAttachment={"volumeId": data})
    assert "stop it first" in member.error("server move-to-store web")
    member.text("server stop web")
    assert [it["in_store"] for it in member.json("server show web")["protection"]["disks"]] == [False, False]

    for _ in range(2):
        assert member.json("volume move-to-store data")["survives"] == "nothing"
    assert [it["in_store"] for it in member.json("server show web")["protection"]["disks"]] == [False, True]
    for _ in range(2):
        moved = member.text("server move-to-store web")
        assert moved == "web is in the object store. Durability: lost if a disk fails.\n"

    assert [it["in_store"] for it in member.json("server show web")["protection"]["disks"]] == [True, True]
    member.text("server start web")
    assert member.json("server delete web --yes")["remaining_volumes"] == [data]


@pytest.mark.long
def test_an_existing_volume_boots_with_uefi_and_outlives_its_server(member):
    member.volume("blank")
    assert "not bootable" in member.error("launch --no-network --boot-volume blank web")
    system = member.volume("system", imageRef=member.image)

    assert member.root(member.launch("--boot-volume system web --uefi"))["volume_id"] == system

    snapshot = member.json("server snapshot web")["id"]
    assert member.glance("GET", f"/images/{snapshot}").json()["hw_firmware_type"] == "uefi"
    assert member.json("server delete web --yes")["remaining_volumes"] == [system]


def size_of(member, server):
    flavor = member.nova("GET", f"/servers/{server}").json()["server"]["flavor"]
    return flavor["original_name"], flavor["vcpus"], flavor["ram"], flavor["disk"]


def test_a_member_chooses_a_size_without_a_flavor(member):
    assert size_of(member, member.launch("disk a --cpus 3 --memory 1.5G --disk 3GiB"))[1:] == (3, 1536, 3)
    assert size_of(member, member.launch("disk b --memory 600M --disk 2G"))[0] == "larger"
    server = member.launch("disk c --cpus 2")
    assert size_of(member, server) == ("custom.2c.512m.1g", 2, 512, 1)
    member.text("server resize c custom.1c.700m.1g")
    assert size_of(member, server)[1:] == (1, 700, 1)

    member.upload("large", DISK, min_disk=2, min_ram=600)
    for arguments, reason in [
        ("disk d --cpus 21", "cores"),
        ("disk d --disk 1T", "at most 160 GiB"),
        ("large d --disk 1G", "needs 2 GiB"),
        ("large d --memory 512M", "needs 600 MiB"),
    ]:
        assert reason in member.error(f"launch --no-network {arguments}")
    for option in "--memory 4096", "--memory 0G", "--disk 1500M", "--cpus 0", "--cpus 1 --flavor m1.tiny":
        assert member.run(f"launch --no-network disk d {option}").returncode == 2


@pytest.mark.parametrize("place", ["--ha", "--root-disk store", "--volume-type object-store"])
def test_an_iso_installs_onto_a_disk_in_the_store(member, place):
    member.upload("installer", ISO, disk_format="iso")
    server = member.launch(f"installer web --disk 3G {place}")
    disks = member.json(f"server show {server}")["protection"]["disks"]
    volumes = [member.cinder("GET", f"/volumes/{it['volume_id']}").json()["volume"] for it in disks]
    assert [it["in_store"] for it in disks] == [True, True]
    assert [(it["size"], it["bootable"]) for it in volumes] == [(3, "false"), (1, "true")]

    member.text("server snapshot web installed")
    assert "keep their sizes" in member.error("launch --no-network installed copy --disk 4G")
    assert size_of(member, member.launch("installed copy --cpus 2"))[1] == 2


@pytest.mark.long
def test_a_store_that_survives_a_disk_gets_the_root_disks_unless_the_user_chooses(new_node, disk):
    node = start(new_node(), "--device", *(disk(name, 8192) for name in "abc"))
    files = {"name": "files", "extra_specs": {"volume_backend_name": "file"}}
    node.cinder(node.admin_token()).create("/types", volume_type=files)
    member = Member(node)
    member.upload("typed", DISK, cinder_img_volume_type="files")
    member.upload("installer", ISO, disk_format="iso")
    member.upload("large", DISK, min_disk=2)

    root = member.root(member.launch("disk web"))
    assert (root["name"], root["in_store"], root["survives"]) == ("web-root", True, "disk")
    for arguments in "disk a --root-disk local", "installer b --root-disk local":
        assert member.root(member.launch(arguments))["volume_id"] is None
    assert member.root(member.launch("installer g"))["in_store"]
    for arguments in "disk c --volume-type files", "typed d":
        volume = member.root(member.launch(arguments))["volume_id"]
        assert member.cinder("GET", f"/volumes/{volume}").json()["volume"]["volume_type"] == "files"

    member.text("server snapshot web first")
    assert member.root(member.launch("first e"))["in_store"]
    assert "needs 2 GiB" in member.error("launch --no-network large f --flavor m1.tiny")
    assert "cannot have a local root" in member.error("launch --no-network disk f --ha --root-disk local")


@pytest.mark.long
def test_a_shared_overlay_network_has_a_login_only_with_a_router(new_node, tmp_path):
    node = start(new_node(), "--devices", 1, services="image,volume,network,compute")
    member = Member(node)
    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": node.admin_token()})
    network = neutron.create("/networks", network={"name": "lab", "shared": True})["id"]
    subnet = neutron.create("/subnets", subnet={"network_id": network, "cidr": "10.9.0.0/24", "ip_version": 4})["id"]
    run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", tmp_path / "key")
    launch = f"launch --key {tmp_path}/key.pub disk"

    done = member.run(f"{launch} web")
    assert (done.returncode, done.stdout) == (0, "web is running.\n")
    assert "lab, which has no router" in done.stderr

    [public] = neutron("GET", "/networks?router:external=true").json()["networks"]
    router = neutron.create("/routers", router={"external_gateway_info": {"network_id": public["id"]}})["id"]
    neutron("PUT", f"/routers/{router}/add_router_interface", json={"subnet_id": subnet})
    assert "To log in" in member.text(f"{launch} db")


@pytest.mark.long
def test_without_routers_only_a_flat_network_has_a_login(new_node, tmp_path):
    node = new_node().up("--devices", 1, "--services", "image,volume,compute")
    node.configure("network", listen="127.0.0.1:0", drivers=["linuxbridge"]).configure("host", backend="linuxbridge")
    node.configure("network.physical_networks.lab", mtu=1500)
    node.configure("compute.hypervisor", driver="test").restart()
    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": node.admin_token()})
    run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", tmp_path / "key")
    launch = f"launch --key {tmp_path}/key.pub disk"
    member = Member(node)

    done = member.run(f"{launch} web")
    assert (done.returncode, done.stdout) == (0, "web is running.\n")
    assert "this cloud has no routers" in done.stderr

    flat = {"provider:network_type": "flat", "provider:physical_network": "lab"}
    network = neutron.create("/networks", network={"name": "lab", "project_id": member.project} | flat)["id"]
    subnet = {"network_id": network, "project_id": member.project, "cidr": "10.9.0.0/24", "ip_version": 4}
    neutron.create("/subnets", subnet=subnet)
    assert "To log in" in member.text(f"{launch} db --network lab")


@pytest.mark.long
def test_a_server_that_lost_its_root_disk_says_so_until_it_is_rolled_back(new_node):
    node = start(new_node(), "--devices", 1)
    member = Member(node)
    web = member.launch("disk web --root-disk local")
    member.text("server snapshot web first")
    node.stop()
    shutil.rmtree(node.folder / "servers" / web)

    admin = nova(node.up(), node.admin_token())

    wait_until("web fails", lambda: admin("GET", f"/servers/{web}").json()["server"]["status"] == "ERROR")
    member.variables["OS_AUTH_URL"] = node.keystone(node.admin_token()).url
    assert "lost its root disk" in member.text("server show web")
    assert "lost its root disk" in member.error("server reboot --hard web")
    assert member.json("server rollback web first --yes")["status"] == "ACTIVE"


@pytest.mark.long
def test_up_points_to_launch(new_node):
    node = new_node().up("--devices", 1)
    wait_until("it says so", lambda: f" launch --data {node.folder} debian web" in node.log_text())
