"""Volumes in a storage policy of their own."""

import shutil

import pytest
from checkpoints import SECRET, checkpoint, write_attached
from database_clouds import add_image, sqlite
from framework import psql, wait_until
from framework.prediction import pulled
from mixed_disks import Machine, holders
from test_cluster_services import needs_qemu
from test_full_volumes import attach, create, delete
from test_volume_protection import act, io, io_once, lose_data_directory, protection, volume_api

pytestmark = [needs_qemu, pytest.mark.long]


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request):
    """The URL of an empty PostgreSQL database, or None for SQLite."""
    return request.getfixturevalue("new_database")() if request.param == "postgresql" else None


@pytest.fixture
def machine(new_node, disk, database):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(*machine.classes, services="image,volume")
    if database:
        node.stop()
        node.cli("database", "migrate", KODIAK_DATABASE=database)
        node.up()
    return machine


def classes_with(machine, byte):
    return {"ssd" if disk in machine.ssds else "hdd" for disk in holders(machine.disks, bytes([byte]) * 2048)}


def test_a_volume_needs_only_the_ssds_and_survives_the_data_directory(machine, database, root):
    node = machine.node
    node.cli("recovery", "create", root / "kit", **SECRET)
    cinder = volume_api(node)
    image = add_image(node, bytes([70]) * (1 << 20))
    assert classes_with(machine, 70) == {"hdd"}
    volume = create(cinder, "volume", size=1, imageRef=image)
    # A standalone node cannot tell whether PostgreSQL is on one of its disks.
    assert protection(cinder, volume)["survives"] == ("unknown" if database else "disk")
    attachment, url = attach(cinder, volume)
    cinder("POST", f"{attachment}/action", json={"os-complete": None})

    with pulled(machine.hdds):
        io(url, "read -P 70 0 1M", "write -P 71 1M 1M", "write -P 72 2M 4k")
    paths = [disk.path for disk in machine.disks]
    if database:
        node.kill()
        shutil.rmtree(node.folder)
        node.cli("recovery", "restore", root / "kit", *paths, **SECRET)
        wait_until("it is exported", (node.up().folder / f"nbd/{volume}.sock").exists)
    else:
        lose_data_directory(node, root / "kit", paths)

    io(url, "read -P 70 0 1M", "read -P 71 1M 1M", "read -P 72 2M 4k")
    assert classes_with(machine, 71) == classes_with(machine, 72) == {"ssd"}


def test_types_select_policies_and_backups_leave_the_ssds(machine, database):
    node = machine.node.configure("volume.backend.large", driver="object").configure("chunks", free_after=0)
    done = node.configure("volume_storage_policy", large="gold").cli("config", "check", check=False)
    assert done.returncode and 'there is no policy "gold"' in done.stdout + done.stderr
    cinder = volume_api(node.configure("volume_storage_policy", large="bulk").restart())
    for name in "store", "large":
        cinder.create("/types", volume_type={"name": name, "extra_specs": {"volume_backend_name": name}})
    pools = [it["capabilities"] for it in cinder("GET", "/scheduler-stats/get_pools?detail=true").json()["pools"]]
    free = {it["volume_backend_name"]: it["free_capacity_gb"] for it in pools}
    assert 0.1 < free["store"] < 0.2 < 0.6 < free["large"] < 0.8

    volume = create(cinder, "volume", size=1, volume_type="large")
    io_once(cinder, volume, "write -P 71 0 1M")
    assert classes_with(machine, 71) == {"hdd"}
    act(cinder, volume, {"os-retype": {"new_type": "store", "migration_policy": "on-demand"}})
    io_once(cinder, volume, "read -P 71 0 1M", "write -P 72 1M 1M", "write -P 73 2M 4k")
    assert classes_with(machine, 72) == {"ssd"}

    backup = create(cinder, "backup", volume_id=volume)
    delete(cinder, f"/volumes/{volume}")
    node.restart()
    left = "SELECT store FROM chunks WHERE store <> '' UNION SELECT id FROM journal_rings"
    wait_until("the policies hold nothing", lambda: not (psql(database, left) if database else sqlite(node, left)))
    node.stop()
    assert "lists every chunk" in node.cli("database", "prune").stdout
    cinder = volume_api(node.up())
    io_once(cinder, create(cinder, "volume", size=1, backup_id=backup), "read -P 72 1M 1M", "read -P 73 2M 4k")


@pytest.mark.parametrize("database", [None])
def test_prune_covers_a_policy_that_the_database_does_not_know(machine):
    node = machine.node
    cinder = volume_api(node)
    io_once(cinder, create(cinder, "volume", size=1), "write -P 71 0 1M")
    assert classes_with(machine, 71) == {"ssd"}
    node.stop()
    assert sqlite(node, "SELECT policy FROM chunk_policies")
    for table in "chunk_policies", "manifest_chunks", "chunks", "journal_rings":
        sqlite(node, f"DELETE FROM {table}")

    assert "does not list" in node.cli("database", "prune").stdout


def test_a_checkpoint_restores_such_a_volume_in_a_store_without_the_policy(
    machine, database, new_node, offsite, request
):
    machine.node.stop()
    cinder = volume_api(offsite.protect(machine.node))
    volume = create(cinder, "volume", size=1)
    write_attached(cinder, volume, "write -P 71 1M 4k")
    assert classes_with(machine, 71) == {"ssd"}
    checkpoint(machine.node)
    machine.node.kill()

    target = ["--database", request.getfixturevalue("new_database")()] if database else []
    offsite.restore(new := new_node("new"), *target)

    io_once(volume_api(new.up()), volume, "read -P 71 1M 4k")
