"""Volumes of the `object` driver on small disks: the reported free space, refused writes, and deletion."""

import random
import shutil

import pytest
from framework import run, wait_until, wait_until_available
from framework.file_systems import FILE_SYSTEMS, enlarge
from stores import findings

MIB = 1 << 20
#: The default reserve of a small disk, in MiB.
RESERVE = 16


def start(node, *options, services="identity,volume"):
    node.up("--services", services, *options).stop()
    config = node.config.read_text().replace('driver = "file"', 'driver = "object"')
    node.config.write_text(config.replace('folder = "volumes"\n', ""))
    return node.configure("chunks", free_after=0).up().cinder(node.admin_token())


def start_cluster(new_node, database, disks):
    """Returns the volume API, and a node that has only the storage role."""
    first = new_node("n1").init("--device", disks[0], "--part-power", 5, KODIAK_DATABASE=database).up()
    new_node("n2").join(first, "--device", disks[1]).up()
    third = new_node("n3").join(first, "--device", disks[2], "--roles", "storage").up()
    first.cli("cluster", "watch")
    return first.cinder(first.admin_token()), third


def create(cinder, kind, **fields):
    return wait_until_available(cinder, kind, cinder.create(f"/{kind}s", **{kind: fields})["id"])["id"]


def delete(cinder, path):
    cinder("DELETE", path)
    wait_until(f"{path} is gone", lambda: cinder.send("GET", path).status_code == 404, interval=0.5)


def attach(cinder, volume):
    """Returns the attachment's path and its NBD address."""
    link = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "client"}})
    return f"/attachments/{link['id']}", "nbd+unix:///{export}?socket={socket}".format_map(link["connection_info"])


def write(url, root, number):
    """Writes and flushes the `number`th 8 MiB of a volume. Returns whether there was space."""
    source = root / "piece"
    source.write_bytes(piece(number))
    done = run("qemu-io", "-f", "raw", "-c", f"write -s {source} {number * 8}M 8M", url, check=False)
    assert done.returncode == 0 or "No space left" in done.stdout + done.stderr, done
    return done.returncode == 0


def piece(number):
    return random.Random(number).randbytes(8 * MIB)


def fill(url, root):
    """Returns the number of the first piece that is refused."""
    return next(number for number in range(128) if not write(url, root, number))


def assert_written(url, root, count):
    assert count > 0
    run("qemu-img", "dd", "-f", "raw", "bs=8M", f"count={count}", f"if={url}", f"of={root / 'copy'}")
    with (root / "copy").open("rb") as copy:
        assert [number for number in range(count) if copy.read(8 * MIB) != piece(number)] == []


def spare(disks):
    """The MiB above the reserve of the fullest disk."""
    return min(shutil.disk_usage(disk).free for disk in disks) / MIB - RESERVE


def wait_for_free_space(cinder, expected):
    """Waits until every pool reports `expected()` MiB. The API rounds to 10 MiB."""

    def errors():
        pools = cinder("GET", "/scheduler-stats/get_pools?detail=true").json()["pools"]
        return [abs(pool["capabilities"]["free_capacity_gb"] * 1024 - expected()) for pool in pools]

    wait_until("the free space is right", errors, accept=lambda it: max(it) < 10, interval=0.5)


@pytest.mark.parametrize(
    ("sizes", "options", "factor"),
    [
        pytest.param([200, 250, 300], [], 2, id="erasure code"),
        pytest.param([200, 100, 300], ["--replicas", 3], 1, id="replicas", marks=pytest.mark.long),
        pytest.param([300], ["--replicas", 3], 1 / 3, id="shared file system", marks=pytest.mark.long),
    ],
)
def test_free_space_is_that_of_the_store(new_node, disk, sizes, options, factor):
    disks = [disk(f"disk{number}", size) for number, size in enumerate(sizes)]
    devices = [disks[number % len(disks)] / str(number) for number in range(3)]
    for device in devices:
        device.mkdir()
    cinder = start(new_node(), *options, "--device", *devices)

    # In each layout, writes lose their quorum when the first disk is full.
    wait_for_free_space(cinder, lambda: spare(disks[:1]) * factor)

    # Thin provisioning depends on the configured capacity alone.
    create(cinder, "volume", size=500)


@pytest.mark.long
def test_free_space_is_that_of_a_majority_of_the_nodes(new_node, new_database, disk):
    disks = [disk(f"disk{number}", size) for number, size in enumerate([300, 150, 220])]
    cinder, third = start_cluster(new_node, new_database(), disks)
    wait_for_free_space(cinder, lambda: spare(disks[2:]))

    third.kill()

    wait_for_free_space(cinder, lambda: spare(disks[:2]))


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_repeated_writes_leave_the_reserve_and_deletion_returns_the_space(new_node, disk, root, is_encrypted):
    disks = [disk(f"disk{number}", 64) for number in range(3)]
    cinder = start(new_node(), "--device", *disks)
    empty = spare(disks)
    kind = cinder.create("/types", volume_type={"name": "test"})["id"]
    if is_encrypted:
        cinder.create(f"/types/{kind}/encryption", encryption={"provider": "luks", "control_location": "back-end"})
    volume = create(cinder, "volume", size=1, volume_type=kind)
    attachment, url = attach(cinder, volume)
    cinder("POST", f"{attachment}/action", json={"os-complete": None})
    assert all(write(url, root, number) for number in range(4))
    snapshot = create(cinder, "snapshot", volume_id=volume)

    fill(url, root)
    for _ in range(5):
        refused = run("qemu-io", "-f", "raw", *["--cmd=write 900M 1M"] * 100, url, check=False)
        assert "No space left" in refused.stdout + refused.stderr
        # Unlike a write, each snapshot makes a new attempt to store the volume's changes at once.
        path = "/snapshots/" + cinder.create("/snapshots", snapshot={"volume_id": volume})["id"]
        wait_until("it fails", lambda path=path: cinder("GET", path).json()["snapshot"]["status"] == "error")
        delete(cinder, path)
    wait_for_free_space(cinder, lambda: 0)
    assert spare(disks) > -2

    delete(cinder, f"/snapshots/{snapshot}")
    cinder("DELETE", attachment)
    delete(cinder, f"/volumes/{volume}")
    # The chunks of the refused attempts stay until their lease ends.
    wait_until("the space returns", lambda: spare(disks), accept=lambda it: it > empty / 4)


@pytest.mark.long
@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_volume_that_was_detached_from_a_full_store_loses_no_write(new_node, disk, root):
    node = new_node()
    device = disk("disk", 64)
    cinder = start(node, "--device", device)
    volume = create(cinder, "volume", size=1)
    attachment, url = attach(cinder, volume)
    count = fill(url, root)
    cinder("DELETE", attachment)
    node.kill()
    # Other members would serve the volume without its last writes.
    refused = node.cli("cluster", "convert", "--cluster-listen", "127.0.0.1:0", check=False)
    assert refused.returncode and "device d1 is too full for them" in refused.stderr
    cinder = node.up().cinder(node.admin_token())

    def logged():
        return sum(file.stat().st_size for file in (node.folder / "nbd").iterdir())

    assert logged() > 32 * MIB and volume in findings(node)["volume-writes-pending"]
    enlarge(device)
    wait_until("the store has the write log", logged, accept=lambda it: it < MIB, retry_on=FileNotFoundError)
    wait_until("status agrees", lambda: "volume-writes-pending" not in findings(node))

    _, url = attach(cinder, volume)
    assert_written(url, root, count)


@pytest.mark.long
@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_refused_write_succeeds_once_a_cluster_has_space(new_node, new_database, disk, root):
    disks = [disk(f"disk{number}", 64) for number in range(3)]
    cinder, _ = start_cluster(new_node, new_database(), disks)
    volume = create(cinder, "volume", size=1)
    attachment, url = attach(cinder, volume)
    refused = fill(url, root)
    cinder("DELETE", attachment)
    _, url = attach(cinder, volume)
    assert not write(url, root, refused)

    for device in disks:
        enlarge(device)

    wait_until("the write succeeds", lambda: write(url, root, refused), interval=1)
    assert_written(url, root, refused + 1)
