"""Failed starts and stateless nodes do not cost the quorum, and a lost quorum can be restored."""

import socket

import pytest
from test_watch import assert_readable, fill, watch


def voters(node):
    return [member["name"] for member in node.status()["members"] if member["voter"]]


@pytest.fixture
def first(new_node):
    return new_node("n1").init("--devices", 1, "--replicas", 2, "--part-power", 4).up()


@pytest.mark.parametrize("option", ["--listen", pytest.param("--metrics", marks=pytest.mark.long)])
def test_a_failed_first_start_gets_no_vote(first, new_node, option):
    second = new_node("n2").join(first, "--devices", 1)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        failed = second.cli("up", option, f"127.0.0.1:{taken.getsockname()[1]}", check=False)
    assert "cannot listen" in failed.stderr
    assert voters(first) == ["n1"]
    first.cli("node", "remove", "n2")


@pytest.mark.long
def test_stopped_stateless_nodes_leave_the_quorum_intact(first, new_node):
    objects = fill(first)
    for name in "n2", "n3":
        proxy = new_node(name).join(first, "--roles", "proxy").up()
        assert_readable(proxy, objects)
        proxy.stop()
    assert [member["state"] for member in first.status()["members"]] == ["active"] * 3
    assert voters(first) == ["n1"]
    watch(first)
    first.cli("node", "remove", "n2")
    assert_readable(proxy.up(), objects)


@pytest.mark.long
def test_a_cluster_of_two_recovers_from_the_loss_of_one(first, new_node):
    second = new_node("n2").join(first, "--devices", 1).up()
    watch(first)
    objects = fill(first)
    assert "n2 is running" in first.cli("node", "abandon", "n2", "--force", check=False).stderr
    second.kill()
    assert "kodiak node abandon" in first.cli("node", "remove", "n2", "--force", check=False).stderr
    assert "--force" in first.cli("node", "abandon", "n2", check=False).stderr
    assert voters(first) == ["n1", "n2"]

    first.cli("node", "abandon", "n2", "--force")
    watch(first)
    assert_readable(first, objects)
    assert "was removed from the cluster" in second.cli("up", check=False).stderr
    third = new_node("n3").join(first, "--devices", 1).up()
    watch(first)
    assert voters(first) == ["n1", "n3"]
    assert_readable(third, objects)


@pytest.mark.long
def test_abandon_needs_every_lost_node_named_and_no_quorum(new_node):
    first = new_node("n1").init("--devices", 1, "--part-power", 4).up()
    second, third = (new_node(name).join(first, "--devices", 1).up() for name in ["n2", "n3"])
    watch(first)
    third.kill()
    assert "still has a quorum" in first.cli("node", "abandon", "n3", "--force", check=False).stderr
    second.kill()
    assert "n2 is unreachable" in first.cli("node", "abandon", "n3", "--force", check=False).stderr
    first.cli("node", "abandon", "n2", "n3", "--force")
    watch(first)
    assert_readable(first, fill(first))
