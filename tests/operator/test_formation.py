"""`kodiak cluster start`. The nodes share their port numbers, so each has its own loopback address."""

import os
import shutil

import pytest
from nodes import FREE_PORT, wait_until
from stores import assert_stored, fill

SECRET = "9c41e07b5d2a86f3" * 2


def start(node, network=0, count=3, secret=SECRET, options=()):
    def address(number):
        return f"127.{1 + os.getpid() // 256 % 250}.{os.getpid() % 256}.{network * 10 + number}"

    peers = [f"--peer=n{number}={address(number)}" for number in range(1, count + 1)]
    own = ["--data", node.folder, "--node", node.name, "--address", address(int(node.name[1:]))]
    node.log.unlink(missing_ok=True)
    node.spawn("cluster", "start", *own, *peers, *options, "--listen", FREE_PORT, "--metrics", FREE_PORT,
               KODIAK_CLUSTER_SECRET=secret, KODIAK_BUCKETS="first")
    return node


def is_ready(node):
    assert node.is_running, node.log_tail()
    return node.cli("health", check=False).returncode == 0


def wait_until_ready(*nodes):
    wait_until("the nodes are ready", lambda: all(map(is_ready, nodes)))


def wait_for_log(node, text):
    wait_until(f"{node.name} logs {text}", lambda: text in node.log_text())


def cluster_of(node):
    return (node.folder / "cluster/ca.pem").read_text()


def test_a_cluster_forms_once_and_returns_at_new_addresses(new_node):
    first, second, third = nodes = [new_node(name) for name in ("n1", "n2", "n3")]
    start(first), start(second), start(third, secret=SECRET[::-1])
    wait_for_log(first, "KODIAK_CLUSTER_SECRET is the same")
    third.kill()
    start(third, count=4)
    wait_for_log(first, "another list of peers")
    wait_until("commands give the reason", lambda: "another list of peers" in first.cli("status", check=False).stderr)
    assert not any(node.config.exists() for node in nodes)
    third.kill()
    wait_until_ready(first, second, start(third))
    assert len(set(map(cluster_of, nodes))) == 1
    second.s3().head_bucket(Bucket="first")
    objects = fill(first, count=8)

    for node in nodes:
        node.kill()
    shutil.rmtree(first.folder)
    wait_for_log(start(first, network=1), "Waiting for peer n3")
    start(second, network=1)
    wait_until("n2 is live", lambda: second.cli("health", "--live", check=False).returncode == 0)
    assert not is_ready(second)
    wait_until_ready(second, start(third, network=1))
    wait_for_log(first, "kodiak node replace n1 n1")
    assert not first.config.exists()
    assert_stored(third, objects)
    refusal = second.cli("node", "replace", "n3", "n3", "--force", check=False).stderr
    assert "while it runs" in refusal


@pytest.mark.long
def test_a_lost_volume_is_replaced_and_the_cluster_grows(new_node):
    first, second, third = nodes = [start(new_node(name)) for name in ("n1", "n2", "n3")]
    wait_until_ready(*nodes)
    objects = fill(first)
    first.kill()
    shutil.rmtree(first.folder)
    wait_for_log(start(first), "kodiak node replace n1 n1")
    second.cli("node", "remove", "n1", "--force")
    wait_until_ready(first)

    fourth = new_node("n4")
    wait_for_log(start(fourth, count=4, secret=SECRET[::-1]), "KODIAK_CLUSTER_SECRET is the same")
    fourth.kill()
    # What a crash just before the end of a join leaves.
    fourth.join(first, "--devices", 1).config.rename(fourth.folder / "forming")
    wait_until_ready(start(fourth, count=4))
    second.cli("cluster", "watch")
    assert len(set(map(cluster_of, [*nodes, fourth]))) == 1
    third.kill()
    assert_stored(first, objects)


@pytest.mark.long
def test_an_erasure_coded_node_is_replaced_under_its_own_name(new_node, root):
    def start_with_disks(node):
        disks = [node.folder / "d1", root / f"disk-{node.name}"]
        return start(node, options=["--erasure=4+2", f"--zone={node.name[1]}", "--device", *disks])

    first, second, third = nodes = [start_with_disks(new_node(name)) for name in ("n1", "n2", "n3")]
    wait_until_ready(*nodes)
    assert "any 1 node" in first.cli("status", check=False).stdout
    assert "zone 3" in first.cli("cluster", "status", check=False).stdout
    objects = fill(first)
    second.cli("cluster", "watch")

    first.kill()
    shutil.rmtree(first.folder)
    wait_for_log(start_with_disks(first), "kodiak recovery restore")
    first.kill()
    shutil.rmtree(root / "disk-n1")
    wait_for_log(start_with_disks(first), "kodiak node replace n1 n1")
    second.cli("node", "replace", "n1", "n1")
    wait_until_ready(first)

    second.cli("cluster", "watch")
    third.kill()
    assert_stored(first, objects)


def test_a_members_directory_at_another_address_explains_itself(new_node):
    node = new_node().init()
    node.configure("cluster", listen="192.0.2.1:9003")
    assert "belongs to a cluster member" in node.cli("up", check=False).stderr


def test_an_existing_store_is_never_taken_for_an_empty_node(new_node):
    node = new_node().up("--services", "none", "--devices", 1)
    node.stop()
    assert start(node).process.wait() == 1 and "single node's store" in node.log_text()
    node.config.rename(node.folder / "forming")
    assert start(node).process.wait() == 1 and "holds the data of a store" in node.log_text()
    assert (node.folder / "placement.key").exists()
