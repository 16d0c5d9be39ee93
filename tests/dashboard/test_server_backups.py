"""Scheduled backups of whole servers, and the history that reports them."""

import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from cloud import MARKUP, until
from playwright.sync_api import expect
from test_admin import kodiak_status

BLANK = {"source_type": "blank", "destination_type": "volume", "volume_size": 1, "delete_on_termination": True}
TWO_MONTHS = 62 * 24 * 3600 * 10**6


def boot(user, name="web", volumes=(BLANK,), image=None):
    server = {"name": name, "imageRef": image or user.image("base"), "flavorRef": "1", "networks": "none"}
    user.post("compute", "/servers", server=server | {"block_device_mapping_v2": list(volumes)})
    return user.wait("compute", "servers", name, status="ACTIVE")["id"]


def set_metadata(user, server, schedule, **metadata):
    metadata["kodiak:backup_schedule"] = schedule
    return user.call("POST", "compute", f"/servers/{server}/metadata", check=False, json={"metadata": metadata})


def results(user, server):
    """The results of the server's backups, the newest first, once they have ended."""

    def ended():
        events = user.get("compute", f"/servers/{server}/os-events", action="scheduled_backup")["events"]
        found = [event["result"] for event in events]
        return "running" not in found and found

    return until(ended, "the backup")


def backups(user):
    return user.all("image", "images", image_type="server_backup", sort="created_at:desc")


def parts(image):
    return [entry["uuid"] for entry in json.loads(image["block_device_mapping"])]


def ids(items):
    return {item["id"] for item in items}


def back_up_months_later(user, server, schedule):
    """Moves the earlier backups into the past, so that the schedule is due. Returns the newest backup."""
    with closing(sqlite3.connect(user.cloud.data / "control.db", timeout=60)) as db, db:
        db.execute("UPDATE compute_actions SET created_at = created_at - ? WHERE server_id = ?", (TWO_MONTHS, server))
        db.execute("UPDATE images SET created_at = created_at - ? WHERE owner = ?", (TWO_MONTHS, user.project_id))
    assert set_metadata(user, server, schedule).ok
    results(user, server)
    return backups(user)[0]


def test_a_backup_is_scheduled_restored_and_deleted(ui, user):
    server = boot(user, f"web {MARKUP}")
    ui.goto(f"/servers/{server}?tab=backups")
    ui.check("server-backups-empty")
    ui.press("Schedule backups")
    ui.submit({"Daily backups to keep": "", "Monthly backups to keep": 2})
    assert "backup_schedule=monthly=2 " in ui.commands[-1] and results(user, server) == ["success"]
    expect(ui.row("web")).to_contain_text("Available")
    ui.check("server-backups")
    [backup] = backups(user)
    ui.choose("Restore to new server", "web")
    ui.submit({"Name": "restored"}, check="server-restore")
    restored = user.wait("compute", "servers", "restored", status="ACTIVE")
    assert restored["image"]["id"] == backup["id"]
    assert len(restored["os-extended-volumes:volumes_attached"]) == 1
    # It has inherited the schedule.
    assert results(user, restored["id"]) == ["success"]
    ui.section("Images")
    ui.choose("Delete", "restored")
    ui.submit()
    ui.page.set_viewport_size({"width": 390, "height": 860})
    ui.goto(f"/servers/{server}?tab=backups")
    ui.check("server-backups-narrow")
    ui.choose("Delete", "web")
    ui.submit()
    assert backups(user) == user.all("block-storage", "backups") == user.all("block-storage", "snapshots") == []


def test_concurrent_checks_make_one_backup_of_a_volume_backed_server(user):
    server = boot(user, volumes=[BLANK | {"boot_index": 0}, BLANK])
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda _: set_metadata(user, server, "monthly=1").ok, range(8)))
    assert results(user, server) == ["success"]
    [backup] = backups(user)
    restored = boot(user, "restored", [], backup["id"])
    attached = user.get("compute", f"/servers/{restored}/os-volume_attachments")["volumeAttachments"]
    assert sorted(it["device"] for it in attached) == ["/dev/vda", "/dev/vdb"]


def test_retention_deletes_only_the_schedules_own_complete_backups(user):
    server = boot(user)
    [volume] = ids(user.all("block-storage", "volumes"))
    manual = user.post("block-storage", "/backups", backup={"volume_id": volume, "force": True, "name": "mine"})
    user.wait("block-storage", "backups", "mine", status="available")
    user.post("compute", f"/servers/{server}/action", createBackup={"name": "mine", "backup_type": "x", "rotation": 1})
    user.wait("compute", "servers", "web")
    protected, _expired, kept, damaged = (back_up_months_later(user, server, "monthly=9") for _ in range(4))
    patch = json.dumps([{"op": "replace", "path": "/protected", "value": True}])
    headers = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    user.call("PATCH", "image", f"/images/{protected['id']}", data=patch, headers=headers)
    user.call("DELETE", "block-storage", f"/backups/{parts(damaged)[0]}")
    newest = back_up_months_later(user, server, "monthly=2")
    assert ids(backups(user)) == ids([protected, kept, damaged, newest]) and user.find("image", "images", "mine")
    remaining = {manual["backup"]["id"], *parts(protected), *parts(kept), *parts(newest)}
    assert ids(user.all("block-storage", "backups")) == remaining
    back_up_months_later(user, server, "none")
    assert ids(backups(user)) == ids([protected, kept, damaged, newest])


def test_a_backup_that_is_marked_as_expired_goes_only_when_the_schedule_allows(user):
    server = boot(user)
    marked = back_up_months_later(user, server, "monthly=2")
    patch = json.dumps([{"op": "replace", "path": "/backup_state", "value": "expired"}])
    headers = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    user.call("PATCH", "image", f"/images/{marked['id']}", data=patch, headers=headers)

    second = back_up_months_later(user, server, "monthly=2")
    assert ids(backups(user)) == ids([marked, second])
    third = back_up_months_later(user, server, "monthly=2")
    assert ids(backups(user)) == ids([second, third])


def test_a_failed_backup_is_shown_leaves_nothing_and_keeps_the_last_one(cloud, ui, user):
    server = boot(user, volumes=[BLANK, BLANK])
    good = back_up_months_later(user, server, "monthly=1")
    # The next backup fails at its third volume.
    third = user.post("block-storage", "/volumes", volume={"size": 1, "name": "third"})["volume"]["id"]
    user.wait("block-storage", "volumes", "third", status="available")
    user.post("compute", f"/servers/{server}/os-volume_attachments", volumeAttachment={"volumeId": third})
    events = f"/servers/{server}/os-events?action=attach_volume"
    until(lambda: user.get("compute", events)["events"][0]["result"] == "success", "the attachment")
    cloud.admin.call("PUT", "block-storage", f"/os-quota-sets/{user.project_id}", json={"quota_set": {"backups": 2}})
    back_up_months_later(user, server, "monthly=1")
    assert results(user, server) == ["error", "success"] and ids(backups(user)) == {good["id"]}
    assert ids(user.all("block-storage", "backups")) == set(parts(good))
    assert user.all("block-storage", "snapshots") == []
    ui.goto(f"/servers/{server}")
    expect(ui.main).to_contain_text("The last backup failed")
    user.call("DELETE", "block-storage", f"/backups/{parts(good)[0]}")
    ui.tab("Snapshots and backups")
    expect(ui.main).to_contain_text("The last backup failed")
    expect(ui.row("web")).to_contain_text("Incomplete")
    ui.check("server-backup-failed")

    found = kodiak_status(cloud)
    assert f"schedule of server {server} has stopped" in found and "#local-server-disks" in found
    assert set_metadata(user, server, "none").ok
    found = kodiak_status(cloud)
    assert server not in found and "#local-server-disks" in found


def test_a_server_that_is_deleted_during_its_backup_leaves_no_volume(user):
    server = boot(user)
    assert set_metadata(user, server, "daily=1").ok
    until(lambda: user.all("block-storage", "backups"), "the backup of the volume")
    user.call("DELETE", "compute", f"/servers/{server}")
    until(lambda: not user.all("block-storage", "volumes"), "the deletion of the volume")
    assert len(backups(user)) == len(user.all("block-storage", "backups"))


def test_a_schedule_that_cannot_be_followed_is_refused_or_reported(user):
    server = boot(user, volumes=[], image=user.image("strict", os_require_quiesce="yes"))
    user.post("compute", f"/servers/{server}/metadata", metadata={"backup_schedule": "of another tool"})
    assert set_metadata(user, server, "sometimes").status_code == 400
    assert set_metadata(user, server, "daily=1", backup_container="offsite").status_code == 400
    user.post("compute", f"/servers/{server}/action", pause=None)
    user.wait("compute", "servers", "web", status="PAUSED")
    assert set_metadata(user, server, "daily=1").ok
    assert results(user, server) == ["error"] and backups(user) == []


def test_a_reader_sees_which_user_acted_and_another_project_sees_nothing(cloud, user, log_in):
    server, other = boot(user, volumes=[]), boot(user, "other", [])
    user.post("compute", f"/servers/{server}/action", lock=None)
    stranger = cloud.member()
    cloud.grant(stranger.name, user.project, "reader")
    reader = type(user)(cloud, stranger.name, stranger.password, user.project)
    for route in ("os-events", "os-metrics"):
        path = f"/servers/{server}/{route}"
        assert [it.call("GET", "compute", path, check=False).status_code for it in (reader, stranger)] == [200, 404]
        assert reader.call("GET", "compute", f"{path}?period=year", check=False).status_code == 400
    assert stranger.get("compute", "/os-server-events")["events"] == []
    recent = reader.get("compute", "/os-server-events", limit=2)["events"]
    assert [(it["server"]["id"], it["action"]) for it in recent] == [(server, "lock"), (other, "create")]
    until(lambda: recent[0]["request_id"] in (cloud.data / "kodiak.log").read_text(), "the request id in the log")
    ui = log_in(reader)
    ui.goto(f"/p/{user.project_id}/servers/{server}?tab=history")
    expect(ui.row("Launch server")).to_contain_text(user.name)
    ui.check("server-history-reader")
