"""A node with another placement key than its store's serves nothing and changes nothing."""

import pytest
from framework import kodiak
from framework.workloads import Ledger
from framework.wrong_files import assert_refuses_key, flipped


def test_a_member_with_a_flipped_bit_in_its_key_does_not_start(new_cluster):
    first, second = cluster = new_cluster(2)
    ledger = Ledger(first, seed=1)
    ledger.write(first)
    second.stop()

    with flipped(second.folder / "placement.key"):
        assert_refuses_key(second, "the cluster map has the fingerprint of another key")
        checked = kodiak("config", "check", second.config, check=False)
        assert checked.returncode == 1 and "is not the placement key" in checked.stderr

    second.up()
    cluster.wait_until_settled()
    assert ledger.unreadable(second) == {}


def test_an_empty_cluster_knows_its_key_after_its_first_start(new_node):
    node = new_node().init("--replicas", 1, "--part-power", 4).up()
    node.stop()

    with flipped(node.folder / "placement.key"):
        assert_refuses_key(node, "the cluster map has the fingerprint of another key")


@pytest.mark.long
def test_a_member_without_devices_is_checked_while_all_others_are_down(new_node):
    first = new_node().init("--replicas", 1, "--part-power", 4).up()
    proxy = new_node("proxy").join(first, "--roles", "proxy").up()
    proxy.stop()
    first.stop()

    with flipped(proxy.folder / "placement.key"):
        assert_refuses_key(proxy, "the cluster map has the fingerprint of another key")


@pytest.mark.long
def test_a_running_node_keeps_its_key_when_its_rings_change(new_node):
    node = new_node().up("--services", "none", "--devices", 3)
    ledger = Ledger(node, seed=2)
    ledger.write(node)

    with flipped(node.folder / "placement.key"):
        node.cli("cluster", "policy", "add", "second", "--replicas", 1, check=False)
        assert ledger.unreadable(node) == {}
