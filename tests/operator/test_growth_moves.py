"""A store grows from three disks to 4+2: what that needs, what it saves, and what the store then survives."""

import random
import re

import pytest
from database_clouds import add_image
from framework import wait_until
from framework.prediction import DISKS_DOWN, Disk, pulled
from mixed_disks import Machine
from stores import assert_stored, findings, summary
from test_cluster_services import needs_qemu
from test_full_volumes import attach, create
from test_layout_space import MIB, WIDE, store
from test_moves import MOVE
from test_volume_protection import io, io_once, protection, volume_api

long = pytest.mark.long


def six_disks(new_node, disk, *options, size=128, services="none"):
    node = new_node()
    disks = [Disk(node, f"d{number}", disk(f"disk{number}", size)) for number in range(1, 7)]
    node.up("--services", services, *options, "--device", *(it.path for it in disks))
    return node.configure("storage", compaction_interval=1).restart(), disks


def predicted(node, bucket, policy):
    """The MiB that a dry run expects now, at the peak and at the end."""
    said = node.cli(*MOVE, bucket, f"--to={policy}", "--dry-run").stderr
    found = re.search(r"hold about (\S+) MiB now, up to (\S+) MiB during the move, and (\S+) MiB after", said)
    assert found, said
    return [float(figure) for figure in found.groups()]


def segment_mib(disks):
    return sum(path.stat().st_blocks * 512 for it in disks for path in it.path.rglob("*.vol")) / MIB


def wait_until_two_disks_may_fail(node):
    wait_until("two disks may fail", lambda: DISKS_DOWN.count(summary(node)) == 2)


@long
def test_a_store_too_full_for_five_replicas_moves_to_an_erasure_code(new_node, disk):
    node, disks = six_disks(new_node, disk, "--replicas=3", size=256)
    objects = store(node, 300)

    assert "Policy-0 (3 replicas, records in 5 replicas) survives the loss of any 2 disks" in node.cli(*WIDE).stdout
    assert "weak-metadata" not in findings(node)
    wait_until_two_disks_may_fail(node)
    with pulled(disks[:2]):
        assert_stored(node, objects)

    node.cli("cluster", "watch")
    assert "Moved 300 objects" in node.cli(*MOVE, "kept", "--to=wide").stdout
    assert_stored(node, objects)


@long
def test_small_objects_take_the_space_that_the_dry_run_predicts(new_node, disk):
    node, disks = six_disks(new_node, disk, "--replicas=3", size=256)
    objects = store(node, 200, size=200_000)
    content = 200 * 200_000 / MIB
    node.cli(*WIDE)

    now, peak, end = predicted(node, "kept", "wide")
    assert (now, end) == pytest.approx((5 * content, 1.5 * content), rel=0.15)
    assert peak == pytest.approx(6.5 * content, rel=0.15)

    assert "Moved 200 objects" in node.cli(*MOVE, "kept", "--to=wide").stdout
    wait_until("the old copies are gone", lambda: predicted(node, "kept", "Policy-0")[0] == pytest.approx(end, rel=0.2))
    # The open segment of each disk may keep 16 MiB of garbage.
    wait_until("compaction has returned their space", lambda: segment_mib(disks) < 1.2 * end + 16 * len(disks))
    with pulled(disks[:2]):
        assert_stored(node, objects)


@long
def test_a_moved_store_takes_the_two_failures_that_status_allows(new_node, disk):
    node, disks = six_disks(new_node, disk, "--erasure=2+1")
    objects = store(node, 40, size=100_000)
    node.cli(*WIDE, "--default")
    node.cli(*MOVE, "kept", "--to=wide")
    wait_until_two_disks_may_fail(node)

    back = node.cli(*MOVE, "kept", "--to=Policy-0", "--dry-run").stderr
    assert "now survives the loss of any 2 disks. After the move it survives the loss of any 1 disk" in back

    # A new object in the old policy counts at once, and stops counting when it is gone.
    node.swift()("PUT", "/late", headers={"X-Storage-Policy": "Policy-0"})
    node.swift()("PUT", "/late/object", data=bytes(MIB))
    with pulled(disks[:2]):
        assert summary(node)["health"] == "critical"
    node.cli("cluster", "watch")
    node.cli(*MOVE, "late", "--to=wide")
    wait_until_two_disks_may_fail(node)

    for each in disks[:2]:
        each.pull()
        each.wait_until(failed=True)
    node.kill()
    node.up()
    assert_stored(node, objects)
    assert summary(node)["health"] == "degraded"
    assert node.health("/readyz").ok
    assert "no quorum" not in node.cli("cluster", "status", check=False).stdout

    for each in disks[:2]:
        node.cli("device", "replace", each.name, disk(f"new-{each.name}", 128))
    node.cli("cluster", "watch")
    wait_until_two_disks_may_fail(node)
    assert_stored(node, objects)


@long
@pytest.mark.parametrize("kind", ["static", "dynamic"])
def test_a_move_names_the_container_with_the_segments(new_node, disk, kind):
    node, disks = six_disks(new_node, disk, "--erasure=2+1")
    swift = node.swift()
    segments = store(node, 12, container="video segments")
    swift("PUT", "/videos")
    if kind == "static":
        swift("PUT", "/videos/film?multipart-manifest=put", json=[{"path": path} for path in sorted(segments)])
    else:
        segments = {path: content for path, content in segments.items() if path.startswith("/video segments/1")}
        swift("PUT", "/videos/film", data=b"", headers={"X-Object-Manifest": "video%20segments/1"})
    node.cli(*WIDE, "--default")

    done = node.cli(*MOVE, "videos", "--to=wide")
    assert "After the move it survives the loss of any 1 disk, until its segments have moved too" in done.stderr
    assert "kodiak bucket move 'video segments' --to wide" in done.stdout

    node.cli(*MOVE, "video segments", "--to=wide")
    again = node.cli(*MOVE, "videos", "--to=wide", "--dry-run")
    assert "segments" not in again.stdout + again.stderr
    with pulled(disks[:2]):
        assert swift("GET", "/videos/film").content == b"".join(segments[path] for path in sorted(segments))


@long
def test_a_move_to_ssds_names_the_disks_that_the_bucket_still_needs(new_node, disk):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(*machine.classes)
    store(node, 3)

    assert "every read still depends on the hdd disks" in node.cli(*MOVE, "kept", "--to=fast").stderr
    with pulled(machine.hdds):
        assert node.swift().send("GET", "/kept/0").status_code == 503


@long
@needs_qemu
def test_images_volumes_and_backups_move_while_they_are_in_use(new_node, disk):
    node, disks = six_disks(new_node, disk, "--erasure=2+1", size=256, services="image,volume")
    cinder = volume_api(node)
    content = random.Random(1).randbytes(MIB) + bytes([70]) * MIB
    image = add_image(node, content)
    volume = create(cinder, "volume", size=1, imageRef=image)
    io_once(cinder, volume, "write -P 71 2M 6M")
    backup = create(cinder, "backup", volume_id=volume)
    _, url = attach(cinder, volume)

    assert "kodiak bucket move --internal --to wide" in node.cli(*WIDE, "--default").stderr
    assert "Use one of" in node.cli(*MOVE, "nothing", "--internal", "--to=wide", check=False).stderr
    node.cli(*MOVE, "--internal", "--to=wide", "--rate=1MiB", "--detach")
    io(url, "write -P 72 8M 6M", "write -P 73 20M 4k")
    node.cli(*MOVE, "--internal", "--to=wide", "--rate=1GiB")
    io(url, "write -P 74 30M 6M")
    wait_until_two_disks_may_fail(node)
    assert protection(cinder, volume)["survives"] == "disk"
    restored = create(cinder, "volume", size=1, backup_id=backup)
    io_once(cinder, restored, "read -P 70 1M 1M", "read -P 71 2M 6M")

    node.restart()
    with pulled(disks[:2]):
        assert summary(node)["health"] == "degraded"
        assert node.glance(node.admin_token())("GET", f"/images/{image}/file").content == content
        reads = ["70 1M 1M", "71 2M 6M", "72 8M 6M", "73 20M 4k", "74 30M 6M"]
        wait_until("it is exported", (node.folder / f"nbd/{volume}.sock").exists)
        io(url, *(f"read -P {it}" for it in reads))
