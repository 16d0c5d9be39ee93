"""Disks come, go, hang and fill while their node serves."""

import contextlib
import shutil
import subprocess
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import wait_until
from probes import health, open_files
from stores import advice, assert_stored, cluster, configure, fault, faulty, fill, metric, refusal, summary, swift
from test_grow import load, settings


def devices(node):
    return [device["name"] for device in settings(node)["storage"]["devices"]]


def is_healthy(node):
    return health(node, "/healthz").ok


@pytest.mark.parametrize("kind", ["1", *(pytest.param(it, marks=pytest.mark.long) for it in ["2", "3", "cluster"])])
def test_disks_are_added_replaced_and_removed_under_load(new_node, root, kind):
    node = cluster(new_node, devices=3)[0] if kind == "cluster" else new_node().up("--replicas", kind)
    objects = fill(node)
    with load(node) as clients:
        node.cli("device", "add", "d4", root / "added")
        node.cli("device", "replace", "d1", root / "replacement")
        node.cli("cluster", "watch")
        node.cli("device", "remove", "d2")
        node.cli("cluster", "watch")
    assert devices(node) == ["d3", "d4", "d5"] and 'device="d2"' not in health(node, "/metrics").text
    for name in "d1", "d2":
        assert not [file for file in open_files(node) if file.startswith(f"{node.folder}/{name}/")]
        shutil.rmtree(node.folder / name)
    node.kill()
    assert_stored(node.up(), objects)
    for client in clients:
        assert client.objects
        assert_stored(node, client.objects)
        print("failed requests:", client.failures)
    node.cli("check", "--deep")


def test_a_disk_returns_by_itself_or_is_replaced_in_place(new_node, root):
    node = new_node().up("--replicas", 3)
    objects, disk = fill(node), node.folder / "d1"
    assert "Replicas share a disk" in advice(node)
    assert "works" in refusal(node, "device", "replace", "d1")
    assert "is device d2" in refusal(node, "device", "replace", "d1", node.folder / "d2")
    assert "replica count is 3" in refusal(node, "device", "remove", "d1")
    disk.rename(root / "unmounted")
    wait_until("the device is out", lambda: "Device d1 of node local has failed" in advice(node))
    objects |= fill(node, "meanwhile", count=8)
    (root / "unmounted").rename(disk)
    wait_until("the device is back", lambda: is_healthy(node))

    for name in "d1", "d2", "d3":
        (node.folder / name).rename(root / name)
        wait_until("the device is out", lambda: not is_healthy(node))
        assert "not empty" in refusal(node, "device", "replace", name, root / name)
        node.cli("device", "replace", name)
        node.cli("cluster", "watch")
    node.kill()
    assert_stored(node.up(), objects)


@pytest.mark.parametrize("kind", ["standalone", "cluster"])
def test_the_warning_about_a_shared_disk_names_no_removed_device(new_node, root, kind):
    layout = "--devices", 2, "--replicas", 1
    node = new_node().up(*layout) if kind == "standalone" else new_node().init(*layout, "--part-power", 4).up()
    node.cli("device", "remove", "d1")

    assert "devices d2 and d3 share a disk" in node.cli("device", "add", "d3", root / "added").stderr


def test_a_replacement_on_a_stopped_node_warns_if_its_disk_may_not_be_mounted(new_node, root):
    node = new_node().up("--replicas", 3)
    node.stop()
    shutil.rmtree(node.folder / "d1")

    warning = node.cli("device", "replace", "d1", root / "missing").stderr
    assert f"Warning: {root / 'missing'} does not exist. Is its disk mounted?" in warning

    shutil.rmtree(root / "missing")
    assert "Warning" not in node.cli("device", "replace", "d1", node.folder / "d1").stderr


@pytest.mark.long
@pytest.mark.parametrize("ending", ["recovers", "replaced", "restarted"])
def test_a_hung_disk_delays_no_request_and_is_taken_out(new_node, root, ending):
    node, other, _ = cluster(new_node, devices=2)
    objects = fill(node, count=80)
    fault(node, hang=f"{node.folder}/d1/")
    assert_stored(node, objects)
    objects |= fill(node, "before")
    assert is_healthy(node), "the requests have waited for the deadline"
    wait_until("the device is out", lambda: not is_healthy(node))
    assert "has not responded" in advice(other) and health(node, "/readyz/node").ok
    assert summary(other)["devices"] == {"up": 5, "total": 6}
    other.cli("cluster", "increase-part-power", 6)
    objects |= fill(node, "during")

    if ending == "restarted":
        node.stop()
        assert "since the start" in advice(node.up(**faulty(node)))
    if ending != "replaced":
        fault(node, hang=None)
    else:
        assert "another path" in refusal(node, "device", "replace", "d1")
        node.cli("device", "replace", "d1", root / "new")
    node.cli("cluster", "watch")
    wait_until("missed writes are repaired", lambda: summary(node)["repair"]["out_of_sync"] == 0)
    other.kill()
    assert is_healthy(node)
    assert_stored(node, objects)
    node.stop()


def test_a_full_store_takes_every_kind_of_delete(new_node):
    node = new_node().init("--replicas", 1, "--devices", 1, "--part-power", 5)
    # Nothing listens there, so events stay in their queue.
    configure(node, "proxy.webhook.hook", url="http://127.0.0.1:1/")
    configure(node, "proxy.lifecycle", day=1)
    s3 = node.up().s3()
    for bucket in "plain", "announced", "expiring", "locked":
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bucket == "locked")
        versions = [s3.put_object(Bucket=bucket, Key="key", Body=b"x").get("VersionId") for _ in range(3)]
    queue = {"QueueArn": "arn:aws:sqs:us-east-1::hook", "Events": ["s3:ObjectRemoved:*"]}
    events = {"NotificationConfiguration": {"QueueConfigurations": [queue]}, "SkipDestinationValidation": True}
    s3.put_bucket_notification_configuration(Bucket="announced", **events)
    upload = {"Bucket": "plain", "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    s3.upload_part(**upload, PartNumber=1, Body=bytes(300_000))
    swift(node)("PUT", "/filler")
    node.stop()
    configure(node, "storage", reserve=1 << 50)
    api, s3 = swift(node.up()), node.s3()

    def full():
        for size in 60_000, 4000, 0:
            while (response := api.send("PUT", "/filler/x", data=bytes(size))).ok:
                pass
            assert response.status_code == 507
        return s3

    full().abort_multipart_upload(**upload)
    for bucket in "plain", "announced", "locked":
        marker = full().delete_object(Bucket=bucket, Key="key").get("VersionId")
    for version in marker, versions[2], versions[0], versions[1]:
        full().delete_object(Bucket="locked", Key="key", VersionId=version)
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}
    full().put_bucket_lifecycle_configuration(Bucket="expiring", LifecycleConfiguration=rules)
    wait_until("the object expires", lambda: not full().list_objects_v2(Bucket="expiring")["KeyCount"])
    for bucket in "plain", "announced", "expiring", "locked":
        full().delete_bucket(Bucket=bucket)


@contextlib.contextmanager
def small_disk(folder, size, kind="tmpfs"):
    folder.mkdir()
    source, options = "tmpfs", f"size={size}"
    if kind == "ext4":
        source, options = folder.with_suffix(".img"), "loop"
        subprocess.run(["/sbin/mkfs.ext4", "-q", "-m0", "-b4096", source, size], check=True)
    if subprocess.run(["mount", "-t", kind, "-o", options, source, folder]).returncode:
        pytest.skip(f"cannot mount {kind}")
    try:
        folder.chmod(0o700)
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_a_disk_that_fills_during_its_backfill_can_be_removed(new_node, root, replicas):
    node = new_node().up("--replicas", replicas, "--devices", replicas)
    objects = fill(node, count=200)
    with small_disk(root / "small", "30m") as small:
        assert "would not fit" in node.cli("device", "replace", "d1", small, check=False).stderr
        assert "too full" in node.cli("device", "remove", "d1", "--no-space-check", check=False).stderr
        wait_until("status says why", lambda: "too full" in advice(node))
        node.cli("device", "add", "large", root / "large")
        node.cli("device", "remove", f"d{replicas + 1}")
    node.cli("device", "remove", "d1")
    assert_stored(node, objects)
    node.cli("check", "--deep")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_a_node_starts_and_deletes_on_a_file_system_that_another_program_has_filled(new_node, kind):
    node = new_node()
    with small_disk(node.folder, "200m", kind):
        objects = fill(node.up())
        node.stop()
        with contextlib.suppress(OSError), (node.folder / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(1 << 20)):
                pass
        assert_stored(node.up(), objects)
        assert "% full" in node.cli("status", check=False).stdout and "data directory is full" in advice(node)
        for path in objects:
            swift(node)("DELETE", path)
        (node.folder / "filler").unlink()
        node.stop()
        assert_stored(node.up(), fill(node))
        node.kill()


@pytest.mark.long
@pytest.mark.parametrize("file_system", ["ext3"])
def test_a_file_system_without_fallocate_gets_incompressible_ballast(new_node, disk):
    folder = disk("disk", 64)
    new_node().up("--services", "none", "--device", folder)

    assert len(zlib.compress((folder / "ballast").read_bytes())) >= 4 << 20


@pytest.mark.long
def test_failed_writes_of_a_devices_state_are_not_taken_for_a_rollback(new_node):
    first, _, full = cluster(new_node)
    fault(full, full=f"{full.folder}/d1/ceiling")
    # Peers take a gap of more than ten seconds for a rollback.
    end = time.monotonic() + 18
    while time.monotonic() < end:
        objects = fill(first, count=2)
    full.kill()
    assert_stored(full.up(**faulty(full)), objects)
    full.kill()
    assert_stored(full.up(), objects)


@pytest.mark.long
def test_deletes_free_space_behind_those_that_wait_for_a_dead_node(new_node):
    *live, dead = cluster(new_node, sections=[("storage.repair", {"free_after": 1})])
    dead.cli("cluster", "policy", "add", "one", "--replicas", 1)
    dead.cli("cluster", "watch")
    api, stuck = swift(live[0]), [f"/three/{number}" for number in range(450)]
    api("PUT", "/three")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda path: api("PUT", path, data=bytes(270_000)), stuck))
    free = fill(dead, "one", "one", count=100)
    dead.kill()
    for path in *stuck, *free:
        api.send("DELETE", path)
    wait_until("later blocks are freed", lambda: sum(metric(it, "kodiak_job_changed_total", '"free"') for it in live))
    dead.up()
    wait_until("all are freed", lambda: metric(live[0], "kodiak_job_changed_total", '"free"') >= len(stuck))
