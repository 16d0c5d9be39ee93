"""`/readyz/node` when a firewall blocks the connections between nodes in only one direction."""

import pytest
from framework import Cluster, wait_until

PORT = 8081


@pytest.fixture
def nodes(machines, new_node_in_namespace):
    cluster = Cluster(new_node_in_namespace)
    for machine in machines.values():
        node = cluster.add("--metrics", f"{machine.address}:0")
        node.configure("cluster", listen=f"{machine.address}:{PORT}").up()
    cluster.wait_until_settled()
    return cluster


def blocking(machine, direction):
    return machine.rules("oneway", f"chain c {{ type filter hook {direction} priority 0;\ntcp dport {PORT} drop\n}}\n")


def wait_for_readiness(node, text):
    wait_until(f"{node.name} says {text}", lambda: node.health("/readyz/node").text, accept=lambda it: text in it)


def test_a_node_that_cannot_connect_is_unready_although_its_peers_reach_it(nodes, machines):
    first, *others = nodes
    wait_for_readiness(first, "ok")

    with blocking(machines["n1"], "output"):
        wait_for_readiness(first, "cut off")
        assert all(node.health("/readyz/node").ok for node in others)

    wait_for_readiness(first, "ok")


def test_a_starting_node_waits_a_bounded_time_for_its_peers_to_reach_it(nodes, machines):
    first = nodes[0]
    first.kill()
    with blocking(machines["n1"], "input"):
        first.up()
        wait_until("a peer has tried", lambda: "cannot reach this node" in first.log_text())
        assert "waiting for the other nodes" in first.health("/readyz/node").text
    wait_for_readiness(first, "ok")

    first.kill()
    with blocking(machines["n1"], "input"):
        wait_for_readiness(first.configure("cluster", catch_up_timeout="3s").up(), "ok")
        assert "catch_up_timeout has passed" in first.log_text()
