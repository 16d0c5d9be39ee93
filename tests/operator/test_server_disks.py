"""Each server action on a local root disk and on one in the store, on libvirt's test driver.

That driver has no local disks, so tests/cloud/test_rollback.py checks their data with real guests.
"""

import json

import pytest
from framework import Api, Sandbox, run, wait_until, wait_until_available

ROOTS = {"local": {}, "store": {"kodiak:root_disk": "store"}}
SCHEDULE = {"kodiak:backup_schedule": "daily=2"}
on_each_root = pytest.mark.parametrize("root_disk", ROOTS)


class Cloud:
    def __init__(self, node):
        self.node = node
        self.connect()

        self.image = self.new_image()
        self.network = self.neutron.create("/networks", network={"name": "net"})
        subnet = {"network_id": self.network["id"], "ip_version": 4, "cidr": "10.9.0.0/24"}
        self.neutron.create("/subnets", subnet=subnet)
        self.larger = self.nova.create("/flavors", flavor={"name": "larger", "vcpus": 1, "ram": 512, "disk": 2})["id"]
        unlimited = dict.fromkeys(["volumes", "snapshots", "backups"], -1)
        self.cinder("PUT", f"/os-quota-sets/{self.network['project_id']}", json={"quota_set": unlimited})

    def connect(self):
        """Call this again after a restart, which changes the ports."""
        token = self.node.admin_token()
        headers = {"X-Auth-Token": token, "OpenStack-API-Version": "compute 2.96"}
        self.nova = Api(f"{self.node.endpoints()['compute']}/v2.1", headers)
        self.neutron = Api(f"{self.node.endpoints()['network']}/v2.0", headers)
        self.cinder = self.node.cinder(token)
        self.glance = self.node.glance(token)

    def new_image(self, data=b"\7" * 65536, **attributes):
        about = {"name": "disk", "disk_format": "raw", "container_format": "bare"} | attributes
        image = self.glance("POST", "/images", json=about).json()["id"]
        self.glance("PUT", f"/images/{image}/file", data=data, headers={"Content-Type": "application/octet-stream"})
        return image

    def flavor_with_ephemeral_disk(self):
        flavor = {"name": "scratch", "vcpus": 1, "ram": 512, "disk": 1, "OS-FLV-EXT-DATA:ephemeral": 1}
        return self.nova.create("/flavors", flavor=flavor)["id"]

    def launch(self, root_disk, **fields):
        usual = {"name": "web", "flavorRef": "1", "imageRef": self.image, "networks": [{"uuid": self.network["id"]}]}
        server = Server(self, self.nova.create("/servers", server=usual | ROOTS[root_disk] | fields)["id"])
        assert server.settle() == "ACTIVE"
        return server

    def new(self, kind, **fields):
        return wait_until_available(self.cinder, kind, self.cinder.create(f"/{kind}s", **{kind: fields})["id"])["id"]

    def ids(self, plural, **filters):
        return {it["id"] for it in self.cinder("GET", f"/{plural}", params=filters).json()[plural]}

    def io(self, volume, command):
        """Runs a qemu-io command on an attached volume. A read fails if it finds another pattern."""
        [attachment] = self.ids("attachments", volume_id=volume)
        info = self.cinder("GET", f"/attachments/{attachment}").json()["attachment"]["connection_info"]
        run("qemu-io", "-f", "raw", "-c", command, f"nbd+unix:///{info['export']}?socket={info['socket']}")


class Server:
    def __init__(self, cloud, server_id):
        self.cloud = cloud
        self.id = server_id
        self.path = f"/servers/{server_id}"

    def get(self, path, key):
        return self.cloud.nova("GET", self.path + path).json()[key]

    def show(self, *fields):
        shown = self.get("", "server")
        return [shown[field] for field in fields]

    def settle(self):
        """Waits for its actions, which must succeed, and returns its status."""

        def have_ended(events):
            return all(event["result"] != "running" for event in events)

        events = wait_until("the actions end", lambda: self.get("/os-events", "events"), accept=have_ended)
        assert [event for event in events if event["result"] != "success"] == []
        return self.show("status")[0]

    def request(self, action, **parameters):
        return self.cloud.nova.send("POST", f"{self.path}/action", json={action: parameters or None})

    def act(self, action, **parameters):
        response = self.request(action, **parameters)
        assert response.ok, f"{action}: {response.text}"
        return self.settle()

    def points(self):
        return self.get("/os-restore-points", "restore_points")

    def snapshot(self):
        self.act("createImage", name="snapshot")
        return self.points()[0]["id"]

    def schedule_backup(self):
        self.cloud.nova("POST", f"{self.path}/metadata", json={"metadata": SCHEDULE})
        wait_until("a backup is complete", lambda: self.protection()["last_backup_at"])
        self.settle()
        return self.points()[0]["id"]

    def protection(self):
        return self.get("/os-protection", "protection")

    def root(self):
        return self.protection()["disks"][0]

    def attach(self, **fields):
        volume = self.cloud.new("volume", size=1, **fields)
        self.cloud.nova.create(f"{self.path}/os-volume_attachments", volumeAttachment={"volumeId": volume})
        self.settle()
        return volume

    def delete(self):
        self.cloud.nova("DELETE", self.path)
        wait_until("the server is gone", lambda: self.cloud.nova.send("GET", self.path).status_code == 404)


@pytest.fixture(scope="module")
def shared_cloud():
    with Sandbox() as sandbox:
        node = sandbox.new_node().up("--devices", 1)
        if "compute" not in node.endpoints():
            pytest.skip("this build has no libvirt support")
        node.down()
        yield Cloud(node.configure("compute.hypervisor", driver="test").up())


@pytest.fixture
def cloud(shared_cloud):
    yield shared_cloud
    for server in shared_cloud.nova("GET", "/servers").json()["servers"]:
        Server(shared_cloud, server["id"]).delete()


@pytest.mark.long
@on_each_root
def test_every_action_works_and_keeps_the_servers_identity(cloud, root_disk):
    server = cloud.launch(root_disk, metadata={"role": "web"}, tags=["blue"])
    identity = server.show("id", "addresses", "metadata", "tags")
    assert server.root()["name"] == {"local": None, "store": "web-root"}[root_disk]
    assert server.protection()["in_store"] == (root_disk == "store")
    snapshot = server.snapshot()
    rollback = ("kodiak:rollback", {"image_id": snapshot})
    backup = ("createBackup", {"name": "backup", "backup_type": "manual", "rotation": 1})

    for action, parameters, status in [
        ("os-stop", {}, "SHUTOFF"),
        (*rollback, "SHUTOFF"),
        ("os-start", {}, "ACTIVE"),
        ("reboot", {"type": "HARD"}, "ACTIVE"),
        ("pause", {}, "PAUSED"),
        ("unpause", {}, "ACTIVE"),
        ("suspend", {}, "SUSPENDED"),
        ("resume", {}, "ACTIVE"),
        ("suspend", {}, "SUSPENDED"),
        (*rollback, "ACTIVE"),
        ("rescue", {}, "RESCUE"),
        ("unrescue", {}, "ACTIVE"),
        ("shelve", {}, "SHELVED_OFFLOADED"),
        ("unshelve", {}, "ACTIVE"),
        ("rebuild", {"imageRef": cloud.image}, "ACTIVE"),
        ("rebuild", {"imageRef": snapshot}, "ACTIVE"),
        (*backup, "ACTIVE"),
        ("resize", {"flavorRef": cloud.larger}, "VERIFY_RESIZE"),
        ("revertResize", {}, "ACTIVE"),
        ("resize", {"flavorRef": cloud.larger}, "VERIFY_RESIZE"),
        ("confirmResize", {}, "ACTIVE"),
        (*backup, "ACTIVE"),
        (*rollback, "ACTIVE"),
    ]:
        assert server.act(action, **parameters) == status, action

    assert server.show("id", "addresses", "metadata", "tags") == identity
    assert server.root()["size_gib"] == 2
    points = [(it["kind"], it["status"], it["size_gib"]) for it in server.points()]
    assert points == [("backup", "available", 2), ("snapshot", "available", 1)]
    if volume := server.root()["volume_id"]:
        assert len(cloud.ids("backups", volume_id=volume)) == 1
        cloud.io(volume, "read -P 7 0 64k")
        cloud.io(volume, "read -P 0 2047M 1M")


def test_a_rollback_reaches_any_point_and_only_the_volumes_that_it_holds(cloud):
    server = cloud.launch("store")
    root = server.root()["volume_id"]
    in_file = server.attach()
    points = {}
    for pattern, save in enumerate([server.snapshot, server.schedule_backup, server.snapshot], 1):
        for volume in (root, in_file):
            cloud.io(volume, f"write -P {pattern} 0 4k")
        points[pattern] = save()
    later = server.attach(volume_type="object-store")
    cloud.io(later, "write -P 9 0 4k")

    for pattern in (1, 3, 2):
        assert server.request("kodiak:rollback", image_id=points[pattern]).json() == {"devices": ["vda", "vdb"]}
        assert server.settle() == "ACTIVE"
        for volume in (root, in_file):
            cloud.io(volume, f"read -P {pattern} 0 4k")

    server.act("kodiak:rollback", image_id=points[1], root_only=True)
    for volume, pattern in {root: 1, in_file: 2, later: 9}.items():
        cloud.io(volume, f"read -P {pattern} 0 4k")
    assert {root, in_file, later} <= cloud.ids("volumes", status="in-use")


@pytest.mark.long
def test_an_impossible_rollback_is_refused_while_the_server_runs(cloud):
    server = cloud.launch("store")
    damaged = server.snapshot()
    [part] = cloud.ids("snapshots", volume_id=server.root()["volume_id"])
    cloud.cinder("DELETE", f"/snapshots/{part}")
    foreign = cloud.launch("local").snapshot()

    for image, reason in {damaged: "vda is missing", foreign: "of this server", "none": "not be found"}.items():
        refusal = server.request("kodiak:rollback", image_id=image)
        assert refusal.status_code == 400
        assert reason in refusal.text
    assert server.points()[0]["status"] == "incomplete"
    assert server.settle() == "ACTIVE"


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True])
def test_a_volume_in_the_store_reverts_to_a_snapshot_from_before_an_extend(cloud, encrypted):
    specs = {"volume_backend_name": "store"}
    kind = cloud.cinder.create("/types", volume_type={"name": f"encrypted-{encrypted}", "extra_specs": specs})["id"]
    if encrypted:
        luks = {"provider": "luks", "control_location": "back-end"}
        cloud.cinder.create(f"/types/{kind}/encryption", encryption=luks)
    volume = cloud.new("volume", size=1, volume_type=kind)

    def io(*commands):
        attachment = cloud.cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "a"}})
        for command in commands:
            cloud.io(volume, command)
        cloud.cinder("DELETE", f"/attachments/{attachment['id']}")

    def act(action):
        cloud.cinder("POST", f"/volumes/{volume}/action", json=action)
        assert wait_until_available(cloud.cinder, "volume", volume)["size"] == 2

    io("write -P 1 0 4k")
    small = cloud.new("snapshot", volume_id=volume)
    act({"os-extend": {"new_size": 2}})
    io("write -P 2 0 4k", "write -P 2 2047M 1M")
    large = cloud.new("snapshot", volume_id=volume)

    act({"revert": {"snapshot_id": small}})
    # Unwritten space of an encrypted volume reads as noise.
    io("read -P 1 0 4k", "read 2047M 1M" if encrypted else "read -P 0 2047M 1M")
    act({"revert": {"snapshot_id": large}})
    io("read -P 2 0 4k", "read -P 2 2047M 1M")

    other = cloud.new("volume", size=2, volume_type=kind)
    refusal = cloud.cinder.send("POST", f"/volumes/{other}/action", json={"revert": {"snapshot_id": large}})
    assert refusal.status_code == 400


@pytest.mark.long
@on_each_root
def test_a_restored_server_has_the_settings_of_the_deleted_one(cloud, root_disk):
    group = cloud.neutron.create("/security-groups", security_group={"name": root_disk})
    key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB"
    cloud.nova.create("/os-keypairs", keypair={"name": root_disk, "public_key": key})
    settings = {
        "metadata": {"HA_Enabled": str(root_disk == "store"), "role": "web"},
        "tags": ["blue"],
        "description": "the shop",
        "key_name": root_disk,
        "security_groups": [{"name": group["name"]}],
        "config_drive": True,
    }
    server = cloud.launch(root_disk, **settings, **{"kodiak:firmware": "bios"})
    server.act("rebuild", imageRef=cloud.image)
    backup = server.schedule_backup()
    before = server.show(*settings)
    server.delete()

    restored = cloud.launch("local", imageRef=backup)
    assert restored.show(*settings) == before
    assert restored.protection()["highly_available"] == restored.root()["in_store"] == (root_disk == "store")
    template = cloud.glance("GET", f"/images/{restored.snapshot()}").json()
    assert template["hw_firmware_type"] == "bios"
    assert "the shop" not in json.dumps(template)

    changed = cloud.launch("local", imageRef=backup, metadata={"role": "test"})
    assert changed.show("metadata") == [before[0] | {"role": "test"}]


@pytest.mark.long
def test_a_stopped_servers_disks_move_into_the_store(cloud):
    server = cloud.launch("local")
    volume = server.attach()
    cloud.io(volume, "write -P 5 0 4k")
    images = cloud.glance("GET", "/images").json()["images"]
    assert server.request("kodiak:moveToStore").status_code == 409
    server.act("os-stop")
    blocker = cloud.new("snapshot", volume_id=volume)
    assert blocker in server.request("kodiak:moveToStore").text
    cloud.cinder("DELETE", f"/snapshots/{blocker}")
    wait_until("the snapshot is gone", lambda: blocker not in cloud.ids("snapshots"))

    assert server.act("kodiak:moveToStore") == "SHUTOFF"

    assert [disk["in_store"] for disk in server.protection()["disks"]] == [True, True]
    assert cloud.glance("GET", "/images").json()["images"] == images
    assert "already" in server.request("kodiak:moveToStore").text
    assert server.act("os-start") == "ACTIVE"
    cloud.io(volume, "read -P 5 0 4k")
    cloud.nova("POST", f"{server.path}/metadata", json={"metadata": {"HA_Enabled": "True"}})


@pytest.mark.long
def test_deleting_a_server_and_its_snapshot_leaves_only_what_the_owner_has_kept(cloud):
    roots = {}
    images = {}
    for case in ("hidden image", "renamed volume", "own snapshot", "nothing kept"):
        server = cloud.launch("store")
        roots[case] = server.root()["volume_id"]
        images[case] = server.snapshot()
        server.delete()
    cloud.cinder("PUT", f"/volumes/{roots['renamed volume']}", json={"volume": {"name": "mine"}})
    own = cloud.new("snapshot", volume_id=roots["own snapshot"], name=f"snapshot for image {images['own snapshot']}")
    patch = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    hide = [{"op": "replace", "path": "/os_hidden", "value": True}]
    cloud.glance("PATCH", f"/images/{images.pop('hidden image')}", json=hide, headers=patch)

    for image in images.values():
        cloud.glance("DELETE", f"/images/{image}")

    unwanted = roots.pop("nothing kept")
    wait_until("the root volume is deleted", lambda: unwanted not in cloud.ids("volumes"))
    assert set(roots.values()) <= cloud.ids("volumes", status="available")
    assert cloud.ids("snapshots", volume_id=roots["own snapshot"]) == {own}
    assert len(cloud.ids("snapshots", volume_id=roots["hidden image"])) == 1

    cloud.cinder("DELETE", f"/snapshots/{own}")
    wait_until("its volume follows", lambda: roots["own snapshot"] not in cloud.ids("volumes"))


@pytest.mark.long
def test_the_schedules_of_servers_and_volumes_share_the_quota(cloud, request):
    def set_quota(backups):
        cloud.cinder("PUT", f"/os-quota-sets/{cloud.network['project_id']}", json={"quota_set": {"backups": backups}})

    request.addfinalizer(lambda: set_quota(-1))
    set_quota(len(cloud.ids("backups")) + 10)
    week = {"metadata": {"kodiak:backup_schedule": "daily=7"}}
    cloud.launch("store", **week)
    second = cloud.launch("store")
    third = {"name": "third", "flavorRef": "1", "imageRef": cloud.image, "networks": "none"} | ROOTS["store"] | week

    for refusal in [
        cloud.cinder.send("POST", f"/volumes/{cloud.new('volume', size=1)}/metadata", json=week),
        cloud.nova.send("POST", f"{second.path}/metadata", json=week),
        cloud.nova.send("POST", "/servers", json={"server": third}),
    ]:
        assert refusal.status_code == 400
        assert "would need" in refusal.text
    cloud.nova("POST", f"{second.path}/metadata", json={"metadata": {"kodiak:backup_schedule": "daily=3"}})
