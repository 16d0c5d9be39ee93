"""Volumes on three nodes: the flush journal, outages, and data shared with images."""

import random
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace

import pytest
from nodes import TIMEOUT, psql, wait_until
from test_cluster_services import OCTETS, attached, create, grow, needs_qemu, restore

pytestmark = [needs_qemu, pytest.mark.long]
URL = "nbd+unix:///{export}?socket={socket}"


@pytest.fixture
def cluster(new_node, new_database):
    database = new_database()
    first = new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=database).up()
    nodes, token = [first, *grow(first, new_node)], first.admin_token()
    return SimpleNamespace(
        nodes=nodes,
        token=token,
        cinders=[node.cinder(token) for node in nodes],
        glance=first.glance(token),
        count=lambda rows: int(psql(database, f"SELECT count(*) FROM {rows}")),
    )


def run(connection, *commands):
    """Each write is flushed."""
    command = ["qemu-io", "--format=raw", *(f"--cmd={command}" for command in commands), URL.format_map(connection)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT)


def records(verb, numbers):
    return [f"{verb} -P {number} {number * 300}k 4k" for number in numbers]


def test_flushed_writes_outlast_a_lost_quorum_and_the_exporting_node(cluster):
    first, second, third = cluster.cinders
    volume = create(first, "volume", size=1)
    attachment = first.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "n1"}})
    first("POST", f"/attachments/{attachment['id']}/action", json={"os-complete": None})
    connection = attachment["connection_info"]
    run(connection, "flush", *records("write", range(1, 20)))
    snapshot = create(second, "snapshot", volume_id=volume)
    run(connection, *records("write", range(20, 30)))
    backup = create(second, "backup", volume_id=volume, force=True)

    for node in cluster.nodes[1:]:
        node.kill()
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(run, connection, *records("write", [30]))
        assert not wait([writer], timeout=2).done
        reader = threads.submit(run, connection, *records("read", [1]))
        # Long enough for the node to notice that it is cut off.
        assert not wait([writer, reader], timeout=20).done
        for node in cluster.nodes[1:]:
            node.up()
        writer.result()
        reader.result()
    second, third = (node.cinder(cluster.token) for node in cluster.nodes[1:])
    clone = create(first, "volume", size=1, source_volid=volume)
    run(connection, *records("write", range(31, 50)))
    cluster.nodes[0].kill()
    assert cluster.count("chunks") < 49, "the last records must be only in the journal"

    def is_down():
        services = second("GET", "/os-services").json()["services"]
        return any(service["host"] == "n1@store" and service["state"] == "down" for service in services)

    wait_until("the first node is down", is_down)
    second("DELETE", f"/attachments/{attachment['id']}")

    def check(disk, end):
        with attached(third, disk) as moved:
            run(moved, *records("read", range(1, end)), f"read -P 0 {end * 300}k 1M")

    check(volume, 50)
    check(clone, 31)
    check(restore(third, backup), 30)
    check(create(third, "volume", size=1, snapshot_id=snapshot), 20)


def test_a_backlog_of_large_and_small_writes_survives_the_loss_of_the_local_log(cluster):
    node, cinder, numbers = cluster.nodes[0], cluster.cinders[0], random.Random(2)
    request = {"volume_uuid": create(cinder, "volume", size=1), "connector": {"host": "n1"}}
    connection = cinder.create("/attachments", attachment=request)["connection_info"]
    large = [f"-P {number + 1} {number * 16}M 16M" for number in range(10)]
    small = [f"-P {page % 251} {page * 4}k 4k" for page in numbers.sample(range(50_000, 60_000), 2000)]
    # The last large write is too small to start a fold.
    writes = [*large, *small, "-P 9 300M 5M"]
    run(connection, *(f"aio_write {write}" for write in writes), "aio_flush", "flush")
    node.kill()
    for log in node.folder.rglob("*.unflushed"):
        log.unlink()
    socket = Path(connection["socket"])
    socket.unlink()
    node.up()
    wait_until("the volume is exported again", socket.exists)
    run(connection, *(f"read {write}" for write in writes))


def test_a_start_waits_for_the_sockets_of_attached_volumes_but_not_for_a_quorum(cluster):
    node, cinder = cluster.nodes[0], cluster.cinders[0]
    requests = [{"volume_uuid": create(cinder, "volume", size=1), "connector": {"host": "n1"}} for _ in range(4)]
    connections = [cinder.create("/attachments", attachment=request)["connection_info"] for request in requests]
    sockets = [Path(connection["socket"]) for connection in connections]
    for connection in connections:
        run(connection, "flush", *records("write", range(1, 20)))

    def restart():
        node.kill()
        for socket in sockets:
            socket.unlink()
        node.up()

    restart()
    assert all(map(Path.exists, sockets))
    for other in cluster.nodes[1:]:
        other.kill()
    restart()
    cluster.nodes[1].up()
    wait_until("the volumes are exported again", lambda: all(map(Path.exists, sockets)))
    run(connections[0], *records("read", range(1, 20)))


def test_scattered_writes_take_little_space_and_reach_every_copy(cluster):
    first, second, third = cluster.cinders
    volume = create(first, "volume", size=1)
    rounds = [[f"-P {chunk % 250 + 1} {chunk * 256 + at}k 4k" for chunk in range(300)] for at in (8, 100)]
    for cinder, writes in zip((first, second), rounds, strict=True):
        with attached(cinder, volume) as connection:
            run(connection, "flush", *(f"write {write}" for write in writes))
    assert cluster.count("chunks WHERE size > 9000") < 5
    snapshot, backup = (create(third, kind, volume_id=volume) for kind in ("snapshot", "backup"))
    for copy in volume, create(third, "volume", size=1, snapshot_id=snapshot), restore(third, backup):
        with attached(third, copy) as connection:
            run(connection, "read -P 0 12k 88k", *(f"read {write}" for writes in rounds for write in writes))


@pytest.mark.parametrize("disk_format", ["raw", "qcow2"])
def test_volumes_share_their_image_and_outlive_it(cluster, root, disk_format):
    first, second, third = cluster.cinders
    expected, file = root / "expected", root / "image"
    content = bytearray(random.Random(1).randbytes((5 << 20) + 512))
    expected.write_bytes(content)
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", disk_format, expected, file], check=True)
    about = {"disk_format": disk_format, "container_format": "bare"}
    image = cluster.glance("POST", "/images", json=about).json()["id"]
    cluster.glance("PUT", f"/images/{image}/file", data=file.read_bytes(), headers=OCTETS)

    def stored():
        return cluster.count("chunks"), cluster.count("manifest_chunks JOIN volume_objects USING (manifest)")

    def check(volume):
        with attached(third, volume) as connection:
            source, copy = f"if={URL.format_map(connection)}", root / "copy"
            subprocess.run(["qemu-img", "dd", "-f", "raw", "bs=1M", "count=7", source, f"of={copy}"], check=True)
        assert copy.read_bytes() == content.ljust(7 << 20, b"\0")

    uploaded = stored()
    untouched = create(first, "volume", size=2, imageRef=image)
    converted = stored()
    volume = create(second, "volume", size=1, imageRef=image)
    assert stored() == (uploaded if disk_format == "raw" else (converted[0], 0))
    cluster.glance("DELETE", f"/images/{image}")
    with attached(second, volume) as connection:
        run(connection, "write -P 7 4k 4k", "write -z 1M 1M")
    # A node sweeps when it starts.
    cluster.nodes[0].stop()
    cluster.nodes[0].up()
    check(untouched)
    content[4096:8192], content[1 << 20 : 2 << 20] = b"\7" * 4096, bytes(1 << 20)
    check(volume)
    check(create(third, "volume", size=1, snapshot_id=create(third, "snapshot", volume_id=volume)))
    check(restore(third, create(third, "backup", volume_id=volume)))
