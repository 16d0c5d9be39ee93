"""Volumes and images by hand: what the manual of the `openstack` client has, as a recorded script."""

import functools
import json
import uuid

import pytest
from conftest import configured, connect

LATEST = "--os-volume-api-version", "3.71"
SECOND = "local@second#second"
TEXT = b"first text", b"other text"


def name(kind):
    return f"{kind}-{uuid.uuid4().hex[:8]}"


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """One whose volumes can go from one back end to another."""
    settings = '\n[volume.backend.second]\ndriver = "file"\nfolder = "second"\n'
    with configured(tmp_path_factory.mktemp("hand") / "data", settings) as ours:
        yield ours


@pytest.fixture
def become(openstack):
    """Waits until a thing has become what it was to be; what it is then."""

    def wait(*kind, status="available", **who):
        while True:
            shown = openstack(*LATEST, *kind, **who)
            # Groups are shown with names for people.
            now = shown.get("status") or shown["Status"]
            if now == status:
                return shown
            assert "error" not in now, shown

    return wait


@pytest.fixture
def volume(openstack, become):
    """A new volume of 1 GiB on the first back end."""
    kind = name("t")
    openstack("volume", "type", "create", "--property", "volume_backend_name=file", kind)
    made = openstack("volume", "create", "--size", "1", "--type", kind, name("v"))
    return become("volume", "show", made["id"])


@pytest.fixture
def project(openstack):
    """What makes `openstack` work in a project of its own."""
    made = openstack("project", "create", name("p"))
    openstack("role", "add", "--project", made["id"], "--user", "admin", "member", prints=False)
    return {"OS_PROJECT_NAME": None, "OS_PROJECT_ID": made["id"]}


def file_of(store, volume, folder="volumes"):
    return store.data / folder / f"volume-{volume}.raw"


def write(store, volume, text):
    with file_of(store, volume).open("r+b") as file:
        file.write(text)


def read(store, volume, folder="volumes"):
    with file_of(store, volume, folder).open("rb") as file:
        return file.read(len(TEXT[0]))


def test_a_volume_is_changed(openstack, become, volume):
    volume, called = volume["id"], name("v")
    openstack("volume", "set", "--name", called, "--description", "of use", "--property", "a=b", "--property", "c=d",
              "--image-property", "os_distro=debian", "--bootable", "--read-only", volume, prints=False)
    shown = openstack("volume", "show", called)
    assert (shown["id"], shown["description"], shown["bootable"]) == (volume, "of use", True)
    assert shown["properties"] == {"a": "b", "c": "d", "readonly": "True"}
    assert shown["volume_image_metadata"] == {"os_distro": "debian"}
    openstack("volume", "unset", "--property", "a", "--image-property", "os_distro", volume, prints=False)
    openstack("volume", "set", "--read-write", "--non-bootable", volume, prints=False)
    # In one command, the client would change the mode while the volume is extending.
    openstack("volume", "set", "--size", "2", volume, prints=False)
    shown = become("volume", "show", volume)
    assert (shown["size"], shown["bootable"]) == (2, False)
    assert shown["properties"] == {"c": "d", "readonly": "False"}
    assert not shown.get("volume_image_metadata")
    assert "greater than 2" in openstack("volume", "set", "--size", "1", volume, prints=False, check=False)
    openstack("volume", "set", "--no-property", "--property", "e=f", volume, prints=False)
    assert openstack("volume", "show", volume)["properties"] == {"e": "f", "readonly": "False"}
    openstack("volume", "delete", volume, prints=False)


def test_a_volume_goes_to_another_back_end_and_returns(openstack, become, store, volume):
    volume, kind, anywhere = volume["id"], name("t"), name("t")
    write(store, volume, TEXT[0])
    openstack("volume", "type", "create", "--property", "volume_backend_name=second", kind)
    openstack("volume", "type", "create", anywhere)
    refused = openstack("volume", "set", "--type", kind, volume, prints=False, check=False)
    assert "migration" in refused.lower()
    openstack("volume", "set", "--type", kind, "--migration-policy", "on-demand", volume, prints=False)
    shown = become("volume", "show", volume)
    assert (shown["type"], shown["os-vol-host-attr:host"]) == (kind, SECOND)
    assert read(store, volume, "second") == TEXT[0]
    # Its type keeps it there.
    home = "volume", "migrate", "--host", "local@file#file", volume
    assert "No valid backend" in openstack(*home, prints=False, check=False)
    openstack("volume", "set", "--type", anywhere, volume, prints=False)
    # Until what it left is gone it cannot return.
    while "just migrated off" in openstack(*home, prints=False, check=False):
        pass
    shown = become("volume", "show", volume)
    assert (shown["os-vol-host-attr:host"], shown["os-vol-mig-status-attr:migstat"]) == ("local@file#file", "success")
    assert read(store, volume) == TEXT[0]
    openstack("volume", "delete", volume, prints=False)


def test_a_volume_is_given_to_another_project(openstack, become, project, volume):
    snapshot, volume = name("s"), volume["id"]
    openstack("volume", "snapshot", "create", "--volume", volume, snapshot)
    become("volume", "snapshot", "show", snapshot)
    offer = openstack(*LATEST, "volume", "transfer", "request", "create", "--name", name("offer"), volume)
    assert openstack("volume", "show", volume)["status"] == "awaiting-transfer"
    assert offer["id"] in [row["ID"] for row in openstack("volume", "transfer", "request", "list")]
    accept = LATEST + ("volume", "transfer", "request", "accept", offer["id"], "--auth-key")
    openstack(*accept, "wrong", prints=False, check=False, **project)
    assert openstack("volume", "show", volume)["status"] == "awaiting-transfer"
    assert openstack(*accept, offer["auth_key"], **project)["volume_id"] == volume
    assert become("volume", "show", volume, **project)["id"] == volume
    assert [row["Name"] for row in openstack("volume", "snapshot", "list", **project)] == [snapshot]
    assert volume not in [row["ID"] for row in openstack("volume", "list")]
    openstack("volume", "delete", "--cascade", volume, prints=False, **project)


def test_snapshots(openstack, become, store, volume):
    volume, snapshot, copy = volume["id"], name("s"), name("v")
    write(store, volume, TEXT[0])
    openstack("volume", "snapshot", "create", "--volume", volume, "--property", "a=b", "--description", "old", snapshot)
    become("volume", "snapshot", "show", snapshot)
    openstack("volume", "snapshot", "set", "--description", "new", "--property", "c=d", snapshot, prints=False)
    openstack("volume", "snapshot", "unset", "--property", "a", snapshot, prints=False)
    shown = openstack("volume", "snapshot", "show", snapshot)
    assert (shown["description"], shown["properties"]) == ("new", {"c": "d"})
    write(store, volume, TEXT[1])
    made = openstack("volume", "create", "--snapshot", snapshot, copy)["id"]
    become("volume", "show", copy)
    assert read(store, made) == TEXT[0]
    openstack(*LATEST, "volume", "revert", snapshot, prints=False)
    become("volume", "show", volume)
    assert read(store, volume) == TEXT[0]
    assert "snapshot" in openstack("volume", "delete", volume, prints=False, check=False)
    become("volume", "snapshot", "show", snapshot)
    openstack("volume", "snapshot", "delete", snapshot, prints=False)
    while openstack("volume", "snapshot", "list", "--volume", volume):
        pass
    openstack("volume", "delete", volume, copy, prints=False)


def test_qualities_of_service(openstack):
    qos, kind = name("q"), name("t")
    openstack("volume", "qos", "create", "--consumer", "front-end", "--property", "total_iops_sec=100", qos)
    openstack("volume", "type", "create", kind)
    openstack("volume", "qos", "set", "--property", "read_bytes_sec=1000", qos, prints=False)
    openstack("volume", "qos", "associate", qos, kind, prints=False)
    shown = openstack("volume", "qos", "show", qos)
    assert (shown["consumer"], shown["associations"]) == ("front-end", [kind])
    assert shown["properties"] == {"total_iops_sec": "100", "read_bytes_sec": "1000"}
    volume = openstack("volume", "create", "--size", "1", "--type", kind, name("v"))["id"]
    assert "use" in openstack("volume", "qos", "delete", qos, prints=False, check=False)
    openstack("volume", "qos", "unset", "--property", "read_bytes_sec", qos, prints=False)
    openstack("volume", "qos", "disassociate", "--all", qos, prints=False)
    openstack("volume", "qos", "delete", qos, prints=False)
    assert qos not in [row["Name"] for row in openstack("volume", "qos", "list")]
    openstack("volume", "delete", "--force", volume, prints=False)


def test_groups(openstack, become, store):
    group_type, kind, group, snapshot, copy = (name(kind) for kind in ("gt", "t", "g", "gs", "g"))
    run = functools.partial(openstack, *LATEST, "volume")
    run("group", "type", "create", group_type)
    run("group", "type", "set", "--property", "consistent_group_snapshot_enabled=<is> True", group_type)
    run("type", "create", "--property", "volume_backend_name=file", kind)
    run("group", "create", "--volume-group-type", group_type, "--volume-type", kind, "--name", group)
    become("volume", "group", "show", group)
    volume = run("create", "--size", "1", "--type", kind, name("v"))["id"]
    become("volume", "show", volume)
    write(store, volume, TEXT[0])
    run("group", "add", "volume", group, volume, prints=False)
    become("volume", "group", "show", group)
    run("group", "snapshot", "create", "--name", snapshot, group)
    become("volume", "group", "snapshot", "show", snapshot)
    write(store, volume, TEXT[1])
    run("group", "create", "--group-snapshot", snapshot, "--name", copy)
    become("volume", "group", "show", copy)
    (copied,) = run("group", "show", "--volumes", copy)["Volumes"]
    assert read(store, copied) == TEXT[0]
    run("group", "delete", "--force", copy, prints=False)
    run("group", "snapshot", "delete", snapshot, prints=False)
    while run("group", "snapshot", "list"):
        pass
    run("group", "delete", "--force", group, prints=False)


@pytest.mark.usefixtures("qemu_utils")
def test_backups(openstack, become, store, volume):
    """Full, incremental, of a snapshot and of a volume that is used; restored to old and new volumes."""
    volume, snapshot, (full, second, third, used) = volume["id"], name("s"), (name("b") for _ in range(4))
    create = "volume", "backup", "create", "--name"
    write(store, volume, TEXT[0])
    openstack(*create, full, "--description", "first", volume)
    become("volume", "backup", "show", full)
    openstack("volume", "snapshot", "create", "--volume", volume, snapshot)
    become("volume", "snapshot", "show", snapshot)
    write(store, volume, TEXT[1])
    openstack(*create, second, "--incremental", volume)
    assert become("volume", "backup", "show", second)["is_incremental"] is True
    openstack(*create, third, "--snapshot", snapshot, volume)
    assert become("volume", "backup", "show", third)["snapshot_id"]
    # The client's own command for it wants a cloud with servers.
    with connect(store.endpoints["identity"]) as cloud:
        attachment = cloud.block_storage.create_attachment(volume, connector={"host": "h"}, instance=None).id
    openstack(*LATEST, "volume", "attachment", "complete", attachment, prints=False)
    assert "force" in openstack(*create, used, volume, prints=False, check=False)
    openstack(*create, used, "--force", volume)
    become("volume", "backup", "show", used)
    openstack(*LATEST, "volume", "attachment", "delete", attachment, prints=False)
    become("volume", "show", volume)

    for backup, text in (full, TEXT[0]), (second, TEXT[1]), (third, TEXT[0]), (used, TEXT[1]):
        made = openstack("volume", "backup", "restore", backup, name("restored"))["volume_id"]
        become("volume", "show", made)
        assert read(store, made) == text, backup
        openstack("volume", "delete", made, prints=False)
    openstack("volume", "backup", "restore", "--force", full, volume)
    become("volume", "show", volume)
    assert read(store, volume) == TEXT[0]


def test_a_record_of_a_backup_that_is_there_is_refused(openstack, become, store, volume):
    backup, volume = name("b"), volume["id"]
    write(store, volume, TEXT[0])
    openstack("volume", "backup", "create", "--name", backup, volume)
    become("volume", "backup", "show", backup)
    openstack(*LATEST, "volume", "backup", "set", "--description", "kept", "--property", "a=b", backup, prints=False)
    assert openstack("volume", "backup", "show", backup)["description"] == "kept"
    record = openstack("volume", "backup", "record", "export", backup)
    refused = openstack("volume", "backup", "record", "import", record["backup_service"], record["backup_url"],
                        prints=False, check=False)
    assert "already exists" in refused
    openstack("volume", "delete", volume, prints=False)


def test_a_project_finds_the_record_of_its_backup(openstack, become, volume, tmp_path):
    """In the container that it names, for as long as there is the backup."""
    backup, container, volume, file = name("b"), name("c"), volume["id"], tmp_path / "record"
    openstack("volume", "backup", "create", "--name", backup, "--container", container, volume)
    made = become("volume", "backup", "show", backup)["id"]
    while made not in openstack("object", "list", container, prints=False, check=False):
        pass
    (row,) = openstack("object", "list", container)
    assert row["Name"] == f"volume_{volume}/backup_{made}.json"
    openstack("object", "save", "--file", str(file), container, row["Name"], prints=False)
    assert json.loads(file.read_text()) == openstack("volume", "backup", "record", "export", backup)
    openstack("volume", "backup", "delete", backup, prints=False)
    while openstack("object", "list", container):
        pass
    openstack("volume", "delete", volume, prints=False)


def test_what_is_logged_changes(openstack):
    level = *LATEST, "block", "storage", "log", "level"
    for wanted in "DEBUG", "INFO":
        openstack(*level, "set", "--log-prefix", "kodiak_volume", wanted, prints=False)
        rows = openstack(*level, "list", "--log-prefix", "kodiak_volume")
        assert {row["Binary"] for row in rows} >= {"cinder-api", "cinder-volume"}
        assert {row["Level"] for row in rows} == {wanted}


def test_consistency_groups(openstack, become, store, volume):
    """By the commands for them, which know groups by their older name."""
    group, snapshot, copy, volume, kind = name("g"), name("s"), name("g"), volume["id"], volume["type"]
    run = functools.partial(openstack, "consistency", "group")
    write(store, volume, TEXT[0])
    run("create", "--volume-type", kind, group)
    become("consistency", "group", "show", group)
    run("add", "volume", group, volume, prints=False)
    run("snapshot", "create", "--consistency-group", group, snapshot)
    become("consistency", "group", "snapshot", "show", snapshot)
    run("create", "--snapshot", snapshot, copy)
    become("consistency", "group", "show", copy)
    run("delete", "--force", copy, prints=False)
    run("snapshot", "delete", snapshot, prints=False)
    while run("snapshot", "list"):
        pass
    run("remove", "volume", group, volume, prints=False)
    run("delete", group, prints=False)
    openstack("volume", "delete", volume, prints=False)


def test_lists_go_page_by_page(openstack, become, project):
    names = sorted(name("v") for _ in range(3))
    for one in names:
        openstack("volume", "create", "--size", "1", "--property", f"called={one}", one, **project)
        become("volume", "show", one, **project)
        openstack("volume", "snapshot", "create", "--volume", one, one, **project)
        become("volume", "snapshot", "show", one, **project)
        openstack("volume", "backup", "create", "--name", one, "--snapshot", one, one, **project)
        become("volume", "backup", "show", one, **project)
        openstack("image", "create", "--disk-format", "raw", one, **project)
    for kind in ["volume"], ["volume", "snapshot"], ["volume", "backup"]:
        rows = openstack(*kind, "list", **project)
        assert [row["Name"] for row in rows] == names[::-1], kind
        after = openstack(*kind, "list", "--marker", rows[0]["ID"], "--limit", "1", **project)
        assert after[0]["Name"] == names[1], kind
        assert [row["Name"] for row in openstack(*kind, "list", "--name", names[0], **project)] == names[:1]
        ascending = openstack(*kind, "list", "--sort-column", "Name", "--sort-ascending", **project)
        assert [row["Name"] for row in ascending] == names
    # The client goes on to the next page.
    assert [row["Name"] for row in openstack("volume", "list", "--limit", "2", **project)] == names[::-1]
    assert len(openstack("volume", "backup", "list", "--max-items", "2", **project)) == 2
    found = openstack("volume", "list", "--property", f"called={names[1]}", **project)
    assert [row["Name"] for row in found] == [names[1]]
    images = "image", "list", "--sort", "name:desc"
    # Of images it shows one page.
    first = openstack(*images, "--limit", "1", **project)
    rest = openstack(*images, "--marker", first[0]["ID"], **project)
    assert [row["Name"] for row in first + rest] == names[::-1]


def test_an_image_is_accepted_by_another_project(openstack, become, store, project, volume):
    """One that was made of a volume; of which they make a volume."""
    write(store, volume["id"], TEXT[0])
    image, other = name("i"), project["OS_PROJECT_ID"]
    made = openstack("image", "create", "--volume", volume["id"], "--disk-format", "raw", image)
    become("volume", "show", volume["id"])
    image = made.get("image_id") or made["id"]
    become("image", "show", image, status="active")
    openstack("image", "set", "--shared", "--tag", "by-hand", "--min-disk", "1", image, prints=False)
    openstack("image", "add", "project", image, other)
    assert openstack("image", "member", "get", image, other)["status"] == "pending"
    mine = "image", "list", "--shared", "--member-status", "accepted"
    assert image not in [row["ID"] for row in openstack(*mine, **project)]
    openstack("image", "set", "--accept", image, prints=False, **project)
    assert image in [row["ID"] for row in openstack(*mine, **project)]
    like = "--size", "1", "--type", volume["type"]
    theirs = openstack("volume", "create", *like, "--image", image, name("v"), **project)["id"]
    become("volume", "show", theirs, **project)
    assert read(store, theirs) == TEXT[0]
    assert openstack("image", "delete", image, prints=False, check=False, **project)
    openstack("image", "remove", "project", image, other, prints=False)
    assert openstack("image", "show", image)["tags"] == ["by-hand"]
    openstack("image", "delete", image, prints=False)
