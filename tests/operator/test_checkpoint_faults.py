"""Checkpoints despite damaged data, a full bucket, a wrong clock and volumes in unusual states."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from checkpoints import BUCKET, checkpoint, content, corrupt, status, with_types, write_attached
from database_clouds import add_image, read_image, sqlite
from nodes import TIMEOUT, psql, wait_until
from stores import DAY, advice, configure, fault, faulty, metric, swift
from test_cluster_services import attached, create, grow, needs_qemu, qemu_io
from test_replicated_volumes import run

pytestmark = [needs_qemu, pytest.mark.long]


def restored(offsite, node, *options):
    """The volume API of a restored node, which writes no checkpoints to the same bucket."""
    offsite.restore(node, *options)
    configure(node, "checkpoint", bucket="elsewhere")
    return node.up().cinder(node.admin_token())


def test_a_corrupt_chunk_costs_one_volume_and_its_last_intact_copy_stays(new_node, offsite):
    old = offsite.standalone(new_node("old"), keep=1)
    cinder = with_types(old)
    volume = create(cinder, "volume", size=1, volume_type="store")
    qemu_io(cinder, volume, "write -P 1 0 256k")
    intact = checkpoint(old)
    qemu_io(cinder, volume, "write -P 2 0 256k")
    corrupt(old, b"\2" * 1024)
    passing, image = add_image(old, content(1, 1)), add_image(old, content(2, 1))
    assert volume in old.cli("checkpoint", "create").stdout and "damaged data" in advice(old)
    old.glance(old.admin_token())("DELETE", f"/images/{passing}")
    assert f"{intact} is kept" in old.cli("checkpoint", "create").stdout
    assert len(offsite.names("/heads/")) == len(offsite.names("/data/")) == 2

    assert status(restored(offsite, new := new_node("new")), "volume", volume) == "error"
    assert read_image(new, image) == content(2, 1)
    qemu_io(restored(offsite, new_node("earlier"), "--checkpoint", intact), volume, "read -P 1 0 256k")
    qemu_io(cinder, volume, "write -P 3 0 256k")
    another = add_image(old, content(3, 1))
    corrupt(old, content(3, 1)[:64])
    assert old.cli("checkpoint", "create").stdout.count("is kept") == 2
    old.glance(old.admin_token())("DELETE", f"/images/{another}")
    checkpoint(old)
    assert len(offsite.names("/heads/")) == 1 and "checkpoint" not in advice(old)


def test_a_volume_that_cannot_fold_fails_no_checkpoint(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    cinder = with_types(old)
    stuck, damaged = (create(cinder, "volume", size=1, volume_type="store") for _ in range(2))
    qemu_io(cinder, stuck, "write -P 1 0 256k")
    qemu_io(cinder, damaged, "write -P 2 0 256k")
    checkpoint(old)
    write_attached(cinder, stuck, "write -P 3 0 4k")
    old.kill()
    corrupt(old, b"\2" * 1024)
    [unreadable] = old.folder.rglob("*.unflushed")
    unreadable.unlink()
    unreadable.mkdir()
    write_attached(old.up().cinder(old.admin_token()), damaged, "write -P 3 0 4k")
    report = old.cli("checkpoint", "create").stdout
    assert f'{stuck} "": its latest writes' in report and damaged not in report and "damaged data" in advice(old)
    cinder = restored(offsite, new_node("new"))
    qemu_io(cinder, stuck, "read -P 1 0 256k")
    with attached(cinder, damaged) as disk:
        run(disk, "read -P 3 0 4k", "read -P 2 4k 252k")


def test_a_damaged_remote_object_is_repaired_for_earlier_checkpoints_too(new_node, offsite):
    old = offsite.standalone(new_node("old"), verify_every="1s", keep=100)
    image, lost, first = add_image(old, content(1)), add_image(old, content(2, 1)), checkpoint(old)
    names = offsite.names("/data/")
    for name, size in zip(names, (0, 10, 1000), strict=True):
        offsite.s3.put_object(**BUCKET, Key=name, Body=offsite.read(name)[:size])
    corrupt(old, content(2, 1)[:64])
    wait_until("the period has passed", lambda: time.time() > metric(old, "kodiak_checkpoint_time_seconds") + 1)
    report = old.cli("checkpoint", "create").stdout
    assert "Repaired 2 damaged chunks" in report and lost in report and image not in report
    assert lost in offsite.restore(new_node("newest"))
    offsite.restore(new := new_node("new"), "--checkpoint", first, "--accept-loss")
    assert read_image(new.up(), image) == content(1)


def test_the_schedule_continues_after_a_clock_was_ahead(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    for node in old, offsite.node:
        node.stop()
    configure(offsite.node, "proxy", listen=offsite.keys["url"].removeprefix("http://"))
    # The remote shares the clock, or it would refuse the signatures.
    for node in old, offsite.node:
        node.up(**faulty(old))
    fault(old, clock=30 * DAY)
    wait_until("the remote has the new time", lambda: "30days ahead" in advice(offsite.node))
    checkpoint(old)
    assert metric(old, "kodiak_checkpoint_time_seconds") > time.time() + DAY
    offsite.silence()
    fault(old, clock=0)
    wait_until("the remote has the old time", lambda: "30days ahead" not in advice(offsite.node))
    wait_until("status warns", lambda: "dated in the future" in advice(old))
    image = add_image(old)
    offsite.resume()
    wait_until("there is a new checkpoint", lambda: metric(old, "kodiak_checkpoint_time_seconds") < time.time())
    assert "checkpoint" not in advice(old) and "written at" in old.cli("checkpoint", "list").stdout
    offsite.restore(new := new_node("new"))
    assert read_image(new.up(), image)


def test_a_full_bucket_loses_failed_runs_and_recovers_with_a_lower_keep(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    for seed in range(3):
        image = add_image(old, content(seed, 4))
        checkpoint(old)
        old.glance(old.admin_token())("DELETE", f"/images/{image}")
    before, image = offsite.names(), add_image(old, content(3, 1))
    offsite.silence_after(b".database.")
    with ThreadPoolExecutor() as threads:
        threads.submit(checkpoint, old)
        assert offsite.triggered.wait(TIMEOUT)
        old.glance(old.admin_token())("DELETE", f"/images/{image}")
        old.kill()
    offsite.resume()
    swift(offsite.node)("POST", "/checkpoints", headers={"X-Container-Meta-Quota-Bytes": str(10 << 20)})
    assert offsite.names() > before
    image = add_image(old.up(), content(4, 1))

    def succeeds():
        return old.cli("checkpoint", "create", check=False).returncode == 0

    assert not succeeds()
    wait_until("the failed run is deleted", lambda: not succeeds() and offsite.names() == before)
    old.stop()
    configure(old, "checkpoint", keep=1)
    old.up()
    wait_until("the remote has counted the free space", succeeds)
    offsite.restore(new := new_node("new"))
    assert read_image(new.up(), image) == content(4, 1)


def test_luks_volumes_return_also_from_the_middle_of_a_retype(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    cinder = with_types(old)
    luks = cinder.create("/types", volume_type={"name": "luks", "extra_specs": {"volume_backend_name": "store"}})["id"]
    cinder("POST", f"/types/{luks}/encryption", json={"encryption": {"provider": "luks"}})
    in_use, retyped = (create(cinder, "volume", size=1, volume_type="luks") for _ in range(2))
    write_attached(cinder, in_use, "write -P 7 1M 4k")
    qemu_io(cinder, retyped, "write -P 8 1023M 4k")
    disk = "SELECT manifest FROM volume_objects WHERE disk = ?", f"store/volume-{retyped}"
    original = sqlite(old, *disk)
    request = {"new_type": "store", "migration_policy": "on-demand"}
    cinder("POST", f"/volumes/{retyped}/action", json={"os-retype": request})
    wait_until("the disk is replaced", lambda: sqlite(old, *disk) not in (original, []))
    report = old.cli("checkpoint", "create").stdout
    assert status(cinder, "volume", retyped) == "retyping" and retyped not in report and in_use not in report
    old.kill()
    cinder = restored(offsite, new_node("new"))
    assert cinder("GET", f"/volumes/{retyped}").json()["volume"]["encrypted"]
    qemu_io(cinder, in_use, "read -P 7 1M 4k")
    qemu_io(cinder, retyped, "read -P 8 1023M 4k")


def test_deltas_return_with_their_node_running_or_dead(new_node, new_database, offsite):
    database = new_database()
    first = offsite.protect(new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=database))
    second, third = grow(first, new_node)
    token = first.admin_token()
    cinder = second.cinder(token)
    volume, stale = (create(cinder, "volume", size=1) for _ in range(2))
    checkpoint(first)
    request = {"volume_uuid": volume, "connector": {"host": "n2"}}
    connection = cinder.create("/attachments", attachment=request)["connection_info"]
    folded = [f"-P {chunk % 200 + 1} {chunk * 256 + 8}k 4k" for chunk in range(300)]
    journaled = [f"-P 201 {chunk * 256 + 100}k 4k" for chunk in range(20)]
    run(connection, "flush", *(f"aio_write {write}" for write in folded), "aio_flush", "flush")
    running = checkpoint(first)
    run(connection, *(f"write {write}" for write in journaled))
    write_attached(cinder, stale, "write -P 222 0 256k")
    second.kill()
    assert psql(database, "SELECT count(*) FROM manifest_chunks WHERE position < 0") != "0"
    services = "/os-services?host=n2@store"
    wait_until("n2 is down", lambda: first.cinder(token)("GET", services).json()["services"][0]["state"] == "down")
    dead = checkpoint(first)
    for node in first, second, third:
        corrupt(node, bytes([222]) * 1024)
    report = second.up().cli("checkpoint", "create").stdout
    assert f'{stale} "": its latest writes' in report and volume not in report
    for node in first, second, third:
        node.kill()

    for name, moment, writes in ("running", running, folded), ("dead", dead, folded + journaled):
        with attached(restored(offsite, new_node(name), "--checkpoint", moment), volume) as disk:
            run(disk, *(f"read {write}" for write in writes), "read -P 0 0 8k")
