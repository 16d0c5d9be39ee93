"""Requests on a server's disks that fail, are refused or draw a warning, on libvirt's test driver."""

import json

import pytest
import test_server_disks
from framework import wait_until

pytestmark = pytest.mark.long
shared_cloud = test_server_disks.shared_cloud
cloud = test_server_disks.cloud
KEY = "kodiak:backup_schedule"


def volume_protection(cloud, volume):
    return cloud.cinder("GET", f"/volumes/{volume}/protection").json()["protection"]


def file_of(cloud, resource):
    [path] = cloud.node.folder.rglob(f"*-{resource}.raw")
    return path


def assert_refused(response, reason):
    assert response.status_code == 400, response.text
    assert reason in response.text


@pytest.fixture
def ten_more_backups(cloud):
    path = f"/os-quota-sets/{cloud.network['project_id']}"
    cloud.cinder("PUT", path, json={"quota_set": {"backups": len(cloud.ids("backups")) + 10}})
    yield
    cloud.cinder("PUT", path, json={"quota_set": {"backups": -1}})


def test_a_server_starts_again_after_a_rollback_that_could_not_read_its_snapshot(cloud):
    server = cloud.launch("store")
    volume = server.attach()
    snapshot = server.snapshot()
    cloud.io(volume, "write -P 5 0 4k")
    [part] = cloud.ids("snapshots", volume_id=volume)
    file_of(cloud, part).unlink()

    assert server.request("kodiak:rollback", image_id=snapshot).ok
    wait_until("the rollback fails", lambda: server.show("status") == ["ERROR"])

    assert volume in cloud.ids("volumes", status="reserved")
    assert "undamaged" in server.show("fault")[0]["message"]
    assert cloud.ids("messages", resource_uuid=volume)
    assert server.request("reboot", type="HARD").ok
    wait_until("the server runs", lambda: server.show("status") == ["ACTIVE"])
    cloud.io(volume, "read -P 5 0 4k")


def test_a_volume_counts_as_undamaged_only_on_evidence(cloud):
    whole, missing, overwritten = (cloud.new("volume", size=1) for _ in range(3))
    backup = cloud.new("backup", volume_id=overwritten)
    snapshots = {volume: cloud.new("snapshot", volume_id=volume) for volume in (whole, missing)}
    for resource in (missing, *snapshots.values()):
        file_of(cloud, resource).unlink()
    # The restore passes its checks, and fails when it replaces this.
    blocker = file_of(cloud, overwritten)
    blocker.unlink()
    blocker.mkdir()

    cloud.cinder("POST", f"/backups/{backup}/restore", json={"restore": {"volume_id": overwritten}})
    for volume, snapshot in snapshots.items():
        cloud.cinder("POST", f"/volumes/{volume}/action", json={"revert": {"snapshot_id": snapshot}})
    wait_until("the reverts fail", lambda: {whole, missing} <= cloud.ids("volumes", status="error"))
    wait_until("the restore fails", lambda: overwritten in cloud.ids("volumes", status="error_restoring"))
    blocker.rmdir()

    assert "--state available" in volume_protection(cloud, whole)["warnings"][0]
    assert [it for it in (whole, missing, overwritten) if volume_protection(cloud, it).get("undamaged")] == [whole]


def test_a_rollback_across_a_change_of_encryption_is_refused_while_the_server_runs(cloud):
    server = cloud.launch("store")
    volume = server.attach()
    server.snapshot()
    server.act("createBackup", name="backup", backup_type="manual", rotation=1)
    plain_backup, plain_snapshot = (point["id"] for point in server.points())
    kind = cloud.cinder.create("/types", volume_type={"name": "secret"})["id"]
    cloud.cinder.create(f"/types/{kind}/encryption", encryption={"provider": "luks", "control_location": "back-end"})
    cloud.nova("DELETE", f"{server.path}/os-volume_attachments/{volume}")
    server.settle()
    retype = {"new_type": kind, "migration_policy": "on-demand"}
    cloud.cinder("POST", f"/volumes/{volume}/action", json={"os-retype": retype})
    # The retype encrypts the whole GiB.
    wait_until("it is encrypted", lambda: volume in cloud.ids("volumes", encrypted=True, status="available"), 600)
    cloud.nova.create(f"{server.path}/os-volume_attachments", volumeAttachment={"volumeId": volume})
    server.settle()

    for image in (plain_backup, plain_snapshot):
        assert_refused(server.request("kodiak:rollback", image_id=image), "encryption")
    assert server.act("kodiak:rollback", image_id=server.snapshot()) == "ACTIVE"


def test_an_empty_image_or_an_archive_is_refused_as_a_root_volume(cloud):
    def mapped(image, boot_index):
        kinds = {"source_type": "image", "destination_type": "volume"}
        return {"block_device_mapping_v2": [kinds | {"uuid": image, "boot_index": boot_index, "volume_size": 1}]}

    empty = cloud.new_image(b"")
    archive = cloud.new_image(container_format="compressed")
    for image, reason in {empty: "no data", archive: "an archive"}.items():
        new = {"name": "web", "flavorRef": "1", "networks": "none"} | mapped(image, 0)
        assert_refused(cloud.nova.send("POST", "/servers", json={"server": new}), reason)

    server = cloud.launch("store", **mapped(empty, -1))
    assert_refused(server.request("rebuild", imageRef=archive), "an archive")


@pytest.mark.usefixtures("ten_more_backups")
def test_a_restored_server_warns_if_its_schedule_does_not_fit(cloud):
    original = cloud.launch("store")
    backup = original.schedule_backup()
    cloud.nova("POST", f"{original.path}/metadata", json={"metadata": {KEY: "daily=9"}})
    assert "warnings" not in original.protection()

    restored = cloud.launch("local", imageRef=backup)

    [warning] = restored.protection()["warnings"]
    assert "does not fit" in warning


@pytest.mark.usefixtures("ten_more_backups")
def test_attaching_an_old_volume_leaves_an_earlier_schedule_its_quota(cloud):
    old = cloud.new("volume", size=1)
    first = cloud.launch("store")
    second = cloud.launch("local")
    for server in first, second:
        # Today's backup comes first, so that it blocks no later request.
        server.schedule_backup()
        cloud.nova("POST", f"{server.path}/metadata", json={"metadata": {KEY: "daily=6"}})

    cloud.nova.create(f"{second.path}/os-volume_attachments", volumeAttachment={"volumeId": old})
    second.settle()
    warned = [["warnings" in server.protection() for server in (first, second)]]

    # A rollback replaces the attachment, as a migration does.
    root = first.root()["volume_id"]
    attachments = cloud.ids("attachments", volume_id=root)
    first.act("kodiak:rollback", image_id=first.snapshot())
    assert attachments.isdisjoint(cloud.ids("attachments", volume_id=root))
    warned.append(["warnings" in server.protection() for server in (first, second)])

    # A rebuild leaves the volume without an attachment for a while.
    first.act("rebuild", imageRef=cloud.image)
    warned.append(["warnings" in server.protection() for server in (first, second)])

    assert warned == [[False, True]] * 3


@pytest.mark.usefixtures("ten_more_backups")
def test_the_schedule_of_a_volume_type_is_checked_against_the_quota(cloud):
    kind = cloud.cinder.create("/types", volume_type={"name": "kept", "extra_specs": {"backup:schedule": "daily=7"}})
    typed = {"size": 1, "volume_type": "kept"}
    once = {"json": {"volume": typed}, "headers": {"Idempotency-Key": "first"}}
    first = cloud.cinder("POST", "/volumes", **once).json()["volume"]["id"]
    assert cloud.cinder("POST", "/volumes", **once).json()["volume"]["id"] == first
    exempt = cloud.new("volume", **typed, metadata={KEY: "none"})
    plain = cloud.new("volume", size=1)

    for refusal in [
        cloud.cinder.send("POST", "/volumes", json={"volume": typed}),
        cloud.cinder.send("DELETE", f"/volumes/{exempt}/metadata/{KEY}"),
        cloud.cinder.send("POST", f"/volumes/{plain}/action", json={"os-retype": {"new_type": "kept"}}),
    ]:
        assert_refused(refusal, "comes from the volume type")
    assert "warnings" not in volume_protection(cloud, first)

    mapping = {"source_type": "blank", "destination_type": "volume", "volume_size": 1, "volume_type": "kept"}
    [warning] = cloud.launch("local", block_device_mapping_v2=[mapping]).protection()["warnings"]
    assert warning.startswith("vdb: The backup schedule does not fit")
    # The other tests share the project's quota.
    for volume in cloud.ids("volumes", volume_type_id=kind["id"]):
        cloud.cinder("POST", f"/volumes/{volume}/metadata", json={"metadata": {KEY: "none"}})


def test_a_misspelt_key_is_stored_and_draws_a_warning(cloud):
    metadata = {"kodiak:backup_shedule": "daily=7", KEY: "none", "role": "web"}
    server = cloud.launch("local", metadata=metadata)
    server.attach(metadata={"Kodiak:backup_schedule": "daily=7", KEY: "none"})

    assert server.show("metadata") == [metadata]
    own, of_volume = server.protection()["warnings"]
    assert '"kodiak:backup_shedule" has no effect' in own
    assert '"Kodiak:backup_schedule" has no effect' in of_volume
    assert own in cloud.node.cli("server", "show", "web").stdout


def test_an_ephemeral_disk_stays_local_when_the_root_disk_moves(cloud):
    server = cloud.launch("local", flavorRef=cloud.flavor_with_ephemeral_disk())
    server.act("os-stop")

    moved = cloud.node.cli("server", "move-to-store", "web")

    assert "except for its ephemeral disk" in moved.stdout
    assert [disk["in_store"] for disk in server.protection()["disks"]] == [True, False]
    assert server.act("os-start") == "ACTIVE"


def test_a_crashed_highly_available_server_restarts_and_keeps_its_status(cloud):
    servers = {}
    for action, parameters in {"pause": {}, "rescue": {}, "resize": {"flavorRef": cloud.larger}}.items():
        server = cloud.launch("store", metadata={"HA_Enabled": "True"})
        servers[server.act(action, **parameters)] = server

    def recoveries():
        return {len(it.get("/os-events?action=recover", "events")) for it in servers.values()}

    for crashes in (1, 2):
        # The test driver's guests end with the node. The record is what the host writes when it sees a crash.
        cloud.node.stop()
        for server in servers.values():
            [record] = cloud.node.folder.rglob(f"{server.id}/record.json")
            record.write_text(json.dumps(json.loads(record.read_text()) | {"power": "crashed"}))
        cloud.node.up()
        cloud.connect()

        wait_until("each server restarts", recoveries, accept=lambda counts, wanted=crashes: counts == {wanted})
        assert [server.settle() for server in servers.values()] == ["PAUSED", "RESCUE", "VERIFY_RESIZE"]
        assert [server.show("OS-EXT-STS:power_state") for server in servers.values()] == [[3], [1], [1]]
    assert servers["VERIFY_RESIZE"].act("revertResize") == "ACTIVE"
