"""No command gives up a disk or node that an unrepaired write from an outage still needs."""

import pytest
from nodes import wait_until
from stores import assert_stored, cluster, configure, fill, refusal, summary, swift

EVIDENCE = "needs 2 fragments, and the other devices have 1"


def unmount(node, device):
    (node.folder / device).rename(node.folder / f"{device}.away")


def mount(node, device):
    (node.folder / f"{device}.away").rename(node.folder / device)


def write_without_d1(node):
    """Leaves the node stopped, with d1 back but not repaired."""
    node.stop()
    unmount(node, "d1")
    objects = fill(node.up(), count=8)
    node.stop()
    mount(node, "d1")
    return objects


def test_a_disk_with_a_needed_fragment_is_kept_until_the_repair(new_node):
    node = new_node().up("--erasure", "2+1", "--services", "none")
    objects = write_without_d1(node)
    assert EVIDENCE in refusal(node, "device", "reset", "d2")
    unmount(node, "d2")
    for is_running in False, True:
        if is_running:
            node.up()
        for command in "replace", "remove":
            error = refusal(node, "device", command, "d2")
            assert EVIDENCE in error and "/filled/" in error and "--force" in error

    mount(node, "d2")
    node.cli("cluster", "watch")
    node.stop()
    unmount(node, "d2")
    node.cli("device", "replace", "d2")
    node.up().cli("cluster", "watch")
    assert_stored(node, objects)


def test_fragments_of_deleted_objects_keep_no_disk(new_node):
    node = new_node().up("--erasure", "2+1", "--services", "none")
    objects = fill(node, count=4)
    node.stop()
    unmount(node, "d1")
    api = swift(node.up())
    objects |= fill(node, count=8)
    for path in objects:
        api("DELETE", path)
    node.kill()
    mount(node, "d1")
    node.cli("device", "reset", "d2")


def test_a_replica_is_kept_while_another_is_down_or_empty(new_node):
    node = new_node().up("--replicas", 3, "--services", "none")
    objects = write_without_d1(node)
    unmount(node, "d2")
    assert "too few other replicas" in refusal(node, "device", "reset", "d3")
    node.cli("device", "replace", "d2")
    assert "too few other replicas" in refusal(node, "device", "reset", "d3")
    unmount(node, "d3")
    assert "too few other replicas" in refusal(node, "device", "replace", "d3")
    mount(node, "d3")
    node.up().cli("cluster", "watch")
    assert_stored(node, objects)


@pytest.mark.long
def test_a_cluster_keeps_a_needed_disk_and_node(new_node):
    first, second, third = nodes = cluster(new_node)
    first.cli("cluster", "policy", "add", "coded", "--erasure", "2+1")
    first.cli("cluster", "watch")
    third.stop()
    objects = fill(first, policy="coded", count=16)

    def restart(rate):
        for node in nodes:
            node.kill()
            configure(node, "storage.repair", rate=rate)
        for node in nodes:
            node.up()

    restart(rate=1)
    assert EVIDENCE in refusal(second, "device", "remove", "d1")
    unmount(second, "d1")
    wait_until("the disk is out", lambda: summary(first)["devices"]["up"] == 2)
    for command in "remove", "replace":
        assert EVIDENCE in refusal(second, "device", command, "d1")
    second.kill()
    assert EVIDENCE in refusal(second, "device", "replace", "d1")
    mount(second, "d1")
    assert EVIDENCE in refusal(second, "device", "reset", "d1")
    assert EVIDENCE in refusal(first, "node", "replace", "n2", "n3")

    restart(rate=1 << 30)
    first.cli("cluster", "watch")
    second.kill()
    fourth = new_node("n4").join(first, "--devices", 1)
    assert "kodiak node replace n2 n4" in refusal(first, "node", "replace", "n4", "n2")
    first.cli("node", "replace", "n2", "n4")
    fourth.up().cli("cluster", "watch")
    third.kill()
    assert_stored(fourth, objects)


@pytest.mark.long
def test_a_node_that_fails_before_its_replacement_starts_keeps_its_only_copies(new_node):
    first = new_node().init("--part-power", 6, "--replicas", 1).up()
    second, _ = (new_node(name).join(first).up() for name in ("n2", "n3"))
    first.cli("cluster", "watch")
    objects = fill(first)
    fourth = new_node("n4").join(first)
    first.cli("node", "replace", "n2", "n4")
    second.kill()
    fourth.up()
    wait_until("n4 waits for n2", lambda: "n2 is unreachable" in fourth.log_text())
    second.up()
    wait_until("n2 is draining", lambda: first.status()["members"][1]["state"] == "draining")
    first.cli("cluster", "watch")
    first.cli("node", "remove", "n2")
    assert_stored(first, objects)


@pytest.mark.long
@pytest.mark.parametrize("force", [False, True])
def test_a_replaced_node_that_returns_and_fails_again_is_checked_again(new_node, force):
    first, second, third = cluster(new_node)
    first.cli("cluster", "policy", "add", "coded", "--erasure", "2+1")
    first.cli("cluster", "watch")
    fourth = new_node("n4").join(first, "--devices", 1)
    second.kill()
    first.cli("node", "replace", "n2", "n4", *["--force"] * force)
    second.up()
    third.stop()
    objects = fill(first, policy="coded", count=16)
    second.kill()
    third.up()
    fourth.up()
    if force:
        wait_until("n2 is removed", lambda: len(first.status()["members"]) == 3)
        return
    assert len(first.status()["members"]) == 4
    assert EVIDENCE in fourth.log_text()
    second.up()
    wait_until("n2 is draining", lambda: first.status()["members"][1]["state"] == "draining")
    first.cli("cluster", "watch")
    first.cli("node", "remove", "n2")
    assert_stored(fourth, objects)
