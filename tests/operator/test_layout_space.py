"""A change of layout is refused if it does not fit on some device."""

import random
import re

import pytest
from framework import Cluster
from stores import assert_stored, refusal

MIB = 1 << 20
WIDE = ("cluster", "policy", "add", "wide", "--erasure", "4+2")
SHORTAGE = r"would not fit: device (\w+) of node (\w+) needs about [\d.]+ MiB, and has [\d.]+ MiB free.* Add devices"


def store(node, count, size=MIB, container="kept"):
    swift = node.swift()
    swift("PUT", f"/{container}")
    objects = {f"/{container}/{number}": random.Random(number).randbytes(size) for number in range(count)}
    for path, content in objects.items():
        swift("PUT", path, data=content)
    return objects


def standalone(node, disk, sizes, replicas):
    disks = [disk(f"disk{number}", size) for number, size in enumerate(sizes)]
    return node.up("--services", "none", "--replicas", replicas, "--device", *disks)


def short_device(node, *command):
    """The device and the node that the refusal names."""
    said = refusal(node, *command)
    found = re.search(SHORTAGE, said)
    assert found, said
    return found.groups()


def ring_files(node):
    return {path.name: path.read_bytes() for path in node.folder.glob("rings/*.ring")}


def test_more_replicas_are_refused_if_only_the_total_would_fit(new_node, disk):
    node = standalone(new_node(), disk, [300, 300, 64, 64, 64, 64], replicas=3)
    objects = store(node, 70)
    before = ring_files(node)

    for command in WIDE, ("cluster", "set-replicas", 5):
        assert short_device(node, *command)[0] in {"d3", "d4", "d5", "d6"}

    assert ring_files(node) == before
    assert_stored(node, objects | store(node, 5, container="later"))


@pytest.mark.long
def test_a_device_is_not_removed_if_one_other_cannot_take_its_share(new_node, disk):
    node = standalone(new_node(), disk, [400, 400, 400, 64], replicas=3)
    objects = store(node, 60)
    before = ring_files(node)

    assert short_device(node, "device", "remove", "d1") == ("d4", "local")
    assert short_device(node, "device", "remove", "d1", "--force") == ("d4", "local")
    assert ring_files(node) == before

    node.cli("device", "remove", "d4")
    assert_stored(node, objects)


@pytest.mark.long
def test_records_are_not_raised_if_the_small_objects_would_not_fit(new_node, disk):
    node = standalone(new_node(), disk, [300, 300, 64, 64, 64], replicas=3)
    store(node, 240, size=250_000)

    short_device(node, "cluster", "set-replicas", 5, "--records", "--policy", "Policy-0")


@pytest.mark.long
def test_a_cluster_checks_the_devices_of_every_node(new_node, disk):
    cluster = Cluster(new_node)
    for number, size in enumerate([400, 400, 400, 64]):
        cluster.add("--device", disk(f"disk{number}", size)).up()
    cluster.wait_until_settled()
    first, _, third, small = cluster
    objects = store(first, 60)
    before = first.status()["epoch"]

    for command in [
        ("cluster", "set-replicas", 4),
        ("cluster", "policy", "add", "five", "--replicas", 5),
        ("node", "drain", "n2"),
        ("device", "remove", "d1"),
        ("device", "set-weight", "d1", 100, "--node", "n4"),
    ]:
        assert short_device(first, *command) == ("d1", "n4"), command

    third.kill()
    assert short_device(first, "node", "remove", "n3", "--force") == ("d1", "n4")
    assert first.status()["epoch"] == before
    third.up()

    small.kill()
    assert "does not report its free space" in refusal(first, "cluster", "set-replicas", 4)
    small.up()

    first.cli("node", "drain", "n4")
    cluster.wait_until_settled()
    assert_stored(first, objects)
