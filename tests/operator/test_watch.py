"""`kodiak cluster watch` exits with 0 only when the data has really moved."""

import json
import random
import shutil

import pytest
from framework import Cluster, wait_until
from nodes import kodiak


def fill(node):
    objects = {f"key-{n}": random.Random(n).randbytes(300_000 if n % 10 == 0 else 100) for n in range(40)}
    s3 = node.s3()
    s3.create_bucket(Bucket="data")
    for key, body in objects.items():
        s3.put_object(Bucket="data", Key=key, Body=body)
    return objects


def assert_readable(node, objects):
    s3 = node.s3()
    assert {key: s3.get_object(Bucket="data", Key=key)["Body"].read() for key in objects} == objects


def waits_for(node):
    done = node.cli("cluster", "watch", "--timeout", 0, "--json", check=False)
    report = json.loads(done.stdout)
    assert (done.returncode, report["complete"]) == (2, False), report
    return " ".join(report["waiting_for"])


def watch(node):
    report = json.loads(node.cli("cluster", "watch", "--timeout", "110s", "--json").stdout)
    assert report["complete"] and report["missing"] == report["handoffs"] == report["deferred"] == 0
    return report


@pytest.mark.long
def test_a_drained_node_can_be_destroyed_as_soon_as_watch_returns(new_node):
    first = new_node("n1").init("--devices", 1, "--replicas", 1, "--part-power", 5).up()
    objects = fill(first)
    second = new_node("n2").join(first, "--devices", 1)
    assert "n2 has joined but is not in the rings yet" in waits_for(first)
    second.up()
    watch(first)

    second.stop()
    assert "n2 is down" in waits_for(first)
    second.up()
    assert "kodiak cluster watch" in second.cli("node", "drain", "n1").stdout
    watch(second)
    second.cli("node", "remove", "n1")
    first.kill()
    shutil.rmtree(first.folder)
    assert_readable(second, objects)


@pytest.mark.long
def test_a_dead_node_that_is_drained_is_removed_without_force(new_node):
    first, _, dead = Cluster(new_node, devices=2).grow(3)
    objects = fill(first)
    dead.kill()
    assert "`kodiak node remove n3 --force`" in waits_for(first)

    drained = first.cli("node", "drain", "n3").stdout
    assert "n3 is down" in drained and "run `kodiak node remove n3`" in drained
    assert "Keep n3 running" not in drained

    advice = waits_for(first)
    assert "run `kodiak node remove n3`" in advice and "--force" not in advice

    wait_until("the others have its data", lambda: first.cli("node", "remove", "n3", check=False).returncode == 0)
    watch(first)
    assert_readable(first, objects)


@pytest.mark.long
def test_a_standalone_drain_is_followed_through_rebalance_and_restart(new_node):
    node = new_node().up("--devices", 2)
    objects, rings = fill(node), sorted(node.folder.glob("rings/*.ring"))
    watch(node)
    for ring in rings:
        kodiak("ring", "set-weight", ring, 1, 0)
    assert "kodiak ring rebalance" in waits_for(node)
    for ring in rings:
        kodiak("ring", "rebalance", ring)
    assert "the ring files have changed" in waits_for(node)
    node.stop()
    assert "the node is down" in waits_for(node)
    node.up()
    watch(node)
    node.stop()
    shutil.rmtree(node.folder / "d2")
    assert_readable(node.up(), objects)
    assert "device d2 has failed" in waits_for(node)


def test_too_few_devices_for_the_replica_count_is_a_warning(new_node):
    node = new_node().init("--devices", 1, "--part-power", 4)
    assert "n1 is down" in waits_for(node)
    assert "fewer than its 3 replicas" in watch(node.up())["warnings"][0]


@pytest.mark.long
def test_a_drain_warns_if_replicas_must_share_a_node(new_node):
    first = new_node("n1").init("--devices", 2, "--replicas", 2, "--part-power", 4).up()
    new_node("n2").join(first, "--devices", 1).up()
    watch(first)
    assert "fewer nodes (1) than replicas (2)" in first.cli("node", "drain", "n2").stdout
