"""A disk or node that is restored from a snapshot of the running system has no vote until it is backfilled."""

import json
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from framework import run, wait_until
from stores import advice, fault, faulty, metric, refusal

BUCKET = "kept"
KEYS = [f"key{number}" for number in range(12)]
DETECTED = "the disk was rolled back"
UNAVAILABLE = 503


@pytest.fixture
def new_cluster(new_cluster):
    """A backfill would wait 30 seconds for the writers of versions that only one replica has."""
    return partial(new_cluster, settings={"storage.repair": {"quiet": 1}})


def standalone(new_node, *options):
    node = new_node().up("--services", "none", *options)
    return node.configure("storage.repair", interval=1, quiet=1).restart()


def write(node, word, bucket=BUCKET):
    """The first object is large enough to have blocks."""
    s3 = node.s3()
    if word == "old":
        s3.create_bucket(Bucket=bucket)
    for key in KEYS:
        s3.put_object(Bucket=bucket, Key=key, Body=word * (100_000 if key == KEYS[0] else 1))


def read(node):
    """The set of the words and error statuses that the objects return."""
    s3 = node.s3()

    def get(key):
        try:
            return s3.get_object(Bucket=BUCKET, Key=key)["Body"].read()[-3:].decode()
        except ClientError as error:
            return error.response["ResponseMetadata"]["HTTPStatusCode"]

    with ThreadPoolExecutor(len(KEYS)) as pool:
        return set(pool.map(get, KEYS))


def snapshot(node, folder):
    """Copies a folder of a running node at one instant. Returns a function that restores it."""
    copy = node.folder.with_name(f"snapshot-{node.name}-{folder.name}")
    threads = Path(f"/proc/{node.process.pid}/task")
    node.process.send_signal(signal.SIGSTOP)
    wait_until("the node is paused", lambda: all("(stopped)" in it.read_text() for it in threads.glob("*/status")))
    run("cp", "-a", folder, copy)
    node.process.send_signal(signal.SIGCONT)

    def restore():
        folder.rename(copy.with_suffix(".current"))
        copy.rename(folder)

    return restore


def wait_for_backfill(node):
    node.cli("cluster", "watch")
    wait_until("status names no rollback", lambda: advice(node), accept=lambda it: "rolled back" not in it)


def roll_back_second(cluster, part):
    """Leaves all three nodes stopped, and the new versions only on the first."""
    first, second, third = cluster
    write(first, "old")
    restore = snapshot(second, second.folder / part)
    third.stop()
    write(first, "new")
    second.stop()
    first.stop()
    restore()
    return cluster


def test_a_members_disk_has_no_vote_until_it_is_backfilled(new_cluster):
    first, second, third = roll_back_second(new_cluster(3), "d1")

    second.up()
    assert read(third.up()) == {UNAVAILABLE}
    assert "kodiak device accept d1" in advice(third)

    wait_for_backfill(first.up())
    first.kill()
    assert read(third) == {"new"}


@pytest.mark.long
@pytest.mark.parametrize("order", ["witness first", "witness last", "together"])
def test_a_whole_node_is_noticed_after_every_node_has_restarted(new_cluster, order):
    first, second, third = roll_back_second(new_cluster(3, devices=2), ".")

    if order == "witness first":
        first.up()
        second.up()
    elif order == "witness last":
        # Each start moves its positions further past those that the witness remembers.
        second.up().restart()
        first.up()
    else:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.up(), [first, second]))
    first.kill()
    second.kill()

    second.up()
    assert read(third.up()) == {UNAVAILABLE}
    wait_for_backfill(first.up())
    first.kill()
    assert read(third) == {"new"}


@pytest.mark.long
def test_a_whole_node_rejoins_running_peers_under_an_erasure_code(new_cluster):
    first, second, third = new_cluster(3, devices=2, init=("--erasure", "4+2"))
    write(first, "old")
    restore = snapshot(second, second.folder)
    # Heartbeats alone would refuse a node that is more than ten seconds behind.
    end = time.monotonic() + 18
    while time.monotonic() < end:
        write(first, "mid")
    write(first, "new")
    second.kill()
    restore()

    wait_for_backfill(second.up())

    assert DETECTED in second.log_text()
    first.kill()
    assert read(third) == {"new"}


@pytest.mark.long
def test_a_node_changes_no_map_and_serves_nothing_until_it_is_accepted(new_cluster):
    first, second, third = roll_back_second(new_cluster(3), ".")
    first.up()
    second.up()
    first.kill()
    third.up()

    for node in second, third:
        with pytest.raises(AssertionError, match="n2 may have been rolled back"):
            node.join_token()

    second.cli("device", "accept", "d1")
    assert third.join_token()
    assert read(third) == {"old"}


@pytest.mark.long
def test_a_data_directory_gets_its_cluster_map_back_from_the_disks(new_cluster):
    [node] = new_cluster(1)
    restore = snapshot(node, node.folder / "cluster")
    node.cli("cluster", "policy", "add", "later", "--replicas", 1)
    node.stop()
    restore()

    assert "later" in node.up().cli("cluster", "policy", "list").stdout


@pytest.mark.long
def test_a_process_that_does_not_remember_a_position_of_its_own_run_is_backfilled(new_cluster):
    """The witness's file is edited into what a process finds when it is resumed from a snapshot with memory."""
    first, second, third = new_cluster(3)
    write(first, "old")
    file = first.folder / "cluster/positions.json"
    wait_until("n1 has a position of n2", lambda: file.exists() and json.loads(file.read_text())["nodes"].get("n2"))
    first.stop()
    records = json.loads(file.read_text())
    records["nodes"]["n2"]["d1"]["micros"] += 1
    file.write_text(json.dumps(records))
    write(second, "new")

    first.up()

    wait_until("the node notices", lambda: DETECTED in second.log_text())
    wait_for_backfill(first)
    first.kill()
    assert read(third) == {"new"}


@pytest.mark.long
@pytest.mark.parametrize("layout", ["standalone", "cluster"])
def test_deleted_objects_stay_deleted_after_their_tombstones_are_gone(new_node, new_cluster, layout):
    if layout == "cluster":
        nodes = new_cluster(3, devices=2, settings={"storage.repair": {"reclaim_age": 2, "quiet": 1}}).nodes
    else:
        nodes = [standalone(new_node, "--replicas", 3).configure("storage.repair", reclaim_age=2).restart()]
    node = nodes[0]
    for bucket in BUCKET, "deleted":
        write(node, "old", bucket)
    restore = snapshot(node, node.folder / "d1")

    s3 = node.s3()
    for bucket, keys in (BUCKET, KEYS[1:]), ("deleted", KEYS):
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    s3.delete_bucket(Bucket="deleted")
    # Each object and the bucket have a record and a listing entry.
    wait_until(
        "the tombstones are reclaimed",
        lambda: sum(metric(it, "kodiak_repair_reclaimed_total") for it in nodes),
        accept=lambda count: count >= 4 * len(KEYS),
    )
    node.stop()
    restore()

    wait_for_backfill(node.up())

    s3, swift = node.s3(), node.swift()
    assert [key for key in KEYS if swift.send("GET", f"/{BUCKET}/{key}").status_code != 404] == KEYS[:1]
    assert [it["Key"] for it in s3.list_objects_v2(Bucket=BUCKET)["Contents"]] == KEYS[:1]
    assert [it["Name"] for it in s3.list_buckets()["Buckets"]] == [BUCKET]
    assert swift.send("HEAD", "/deleted").status_code == 404


@pytest.mark.long
def test_a_disk_keeps_the_objects_that_an_accepted_disk_lacks(new_node):
    node = standalone(new_node, "--devices", 2, "--replicas", 2).configure("storage.repair", reclaim_age=1)
    restore_older = snapshot(node, node.folder / "d1")
    write(node, "old")
    restore_newer = snapshot(node, node.folder / "d2")
    write(node, "new")
    node.stop()
    restore_older()
    restore_newer()

    node.up().cli("device", "accept", "d1")
    wait_for_backfill(node)

    assert read(node) == {"old"}


@pytest.mark.long
def test_a_copy_of_a_running_node_does_not_cost_the_original_its_vote(new_cluster, new_node, root):
    first, second, _ = new_cluster(3)
    write(first, "old")
    snapshot(second, second.folder)
    copy = new_node("copy")
    (root / "snapshot-n2-n2").rename(copy.folder)

    assert "another process runs as n2" in copy.cli("up", check=False).stderr

    assert DETECTED not in second.restart().log_text()


@pytest.mark.long
def test_reads_move_no_position_and_a_rollback_over_them_is_harmless(new_cluster):
    first, second, _ = new_cluster(3)
    write(first, "old")
    file = second.folder / "d1/position.json"

    def is_unchanged_for(seconds):
        read(second)
        return time.time() - file.stat().st_mtime > seconds

    wait_until("the position stands still", lambda: is_unchanged_for(3))
    restore = snapshot(second, second.folder)
    # Heartbeats alone would refuse a node that is more than ten seconds behind.
    wait_until("the position has stood still", lambda: is_unchanged_for(20))
    second.kill()
    restore()

    assert read(second.up()) == {"old"}


def test_an_only_replica_serves_once_it_is_accepted(new_node):
    node = new_node().up("--services", "none", "--devices", 1)
    write(node, "old")
    restore = snapshot(node, node.folder / "d1")
    write(node, "new")
    node.stop()
    restore()

    assert read(node.up()) == {UNAVAILABLE}
    assert "kodiak device accept d1" in advice(node)
    assert node.cli("status", check=False).returncode == 3

    node.cli("device", "accept", "d1")
    assert read(node) == {"old"}
    assert read(node.restart()) == {"old"}
    assert "no rolled-back device d1" in refusal(node, "device", "accept", "d1")


def test_an_intact_disk_backfills_the_other_one_after_a_crash(new_node):
    node = standalone(new_node, "--devices", 2, "--replicas", 2)
    write(node, "old")
    restore = snapshot(node, node.folder / "d1")
    write(node, "new")
    [positions] = node.folder.glob("positions*.json")
    seen = positions.read_text()
    write(node, "new")
    wait_until("the node has noted a later position", lambda: positions.read_text() != seen)
    node.kill()
    restore()

    wait_for_backfill(node.up())
    assert DETECTED in node.log_text()
    assert read(node) == {"new"}


def test_the_original_of_an_only_replica_can_be_put_back(new_node):
    node = new_node().up("--services", "none", "--devices", 1)
    disk = node.folder / "d1"
    write(node, "old")
    restore = snapshot(node, disk)
    write(node, "new")
    node.stop()
    restore()
    assert read(node.up().restart()) == {UNAVAILABLE}
    node.stop()

    shutil.rmtree(disk)
    next(node.folder.parent.glob(f"snapshot-{node.name}-d1.current")).rename(disk)
    assert "kodiak device accept d1" in advice(node.up())
    node.cli("device", "accept", "d1")
    assert read(node) == {"new"}
    assert read(node.restart()) == {"new"}


@pytest.mark.long
@pytest.mark.parametrize("lost", ["positions-*.json", "devices-*.json"])
def test_a_standalone_node_backfills_a_disk_whatever_its_data_directory_has_lost(new_node, lost):
    node = standalone(new_node, "--replicas", 3)
    write(node, "old")
    restore = snapshot(node, node.folder / "d1")
    write(node, "new")
    node.stop()
    restore()
    next(node.folder.glob(lost)).unlink()

    wait_for_backfill(node.up())

    assert node.log_text().count(DETECTED) == 1
    assert "accepted a rolled-back device" not in node.log_text()
    assert read(node) == {"new"}


def test_another_stores_positions_are_ignored(new_node):
    node = new_node("own").up("--services", "none")
    write(node, "old")
    node.stop()
    other = new_node("other").up("--services", "none")
    write(other, "old")
    other.stop()
    shutil.copy(next(other.folder.glob("positions-*.json")), next(node.folder.glob("positions-*.json")))

    node.up()

    assert DETECTED not in node.log_text()
    assert read(node) == {"old"}


@pytest.mark.long
def test_two_disks_of_three_wait_for_the_operator(new_node):
    node = standalone(new_node, "--replicas", 3)
    write(node, "old")
    restores = [snapshot(node, node.folder / name) for name in ("d1", "d2")]
    write(node, "new")
    node.stop()
    for restore in restores:
        restore()

    assert read(node.up()) == {UNAVAILABLE}

    node.cli("device", "accept", "d1")
    wait_for_backfill(node)
    assert read(node) == {"new"}


@pytest.mark.long
def test_a_snapshot_that_is_mounted_while_the_node_runs_has_no_vote(new_node, root):
    node = standalone(new_node, "--replicas", 3)
    d1, d2, d3 = (node.folder / name for name in ("d1", "d2", "d3"))
    write(node, "old")
    restore = snapshot(node, d1)
    d3.rename(root / "d3")
    wait_until("d3 is out", lambda: "Device d3" in advice(node))
    # Longer than the time in which a rollback cannot be seen.
    end = time.monotonic() + 3
    while time.monotonic() < end:
        write(node, "new")

    d2.rename(root / "d2")
    restore()
    wait_until("d1 is back", lambda: node.log_text().count("device attached") == 1)
    (root / "d3").rename(d3)
    wait_until("d3 is back", lambda: node.log_text().count("device attached") == 2)
    assert read(node) == {UNAVAILABLE}

    (root / "d2").rename(d2)
    wait_until("d2 is back", lambda: node.log_text().count("device attached") == 3)
    wait_for_backfill(node)
    assert read(node) == {"new"}


@pytest.mark.long
def test_other_faults_are_not_taken_for_a_rollback(new_cluster):
    first, second, _ = nodes = new_cluster(3, devices=2)
    disk = second.folder / "d1"
    write(first, "old")

    def replace_disk():
        shutil.rmtree(disk)
        second.cli("device", "replace", "d1")

    for damage in (
        lambda: shutil.rmtree(disk / "index"),
        lambda: (disk / "position.json").write_text("damaged"),
        lambda: fault(second, full=disk / "position"),
        lambda: fault(second, full=None),
        replace_disk,
    ):
        second.kill()
        damage()
        write(second.up(**faulty(second)), "new")
        first.cli("cluster", "watch")

    for node in nodes:
        node.kill()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.up(), nodes))

    wait_until("the cluster serves", lambda: read(second) == {"new"})
    assert [node.name for node in nodes if DETECTED in node.log_text()] == []
