"""Device classes during an upgrade from the binary named by KODIAK_RELEASED, and a downgrade to it.

Only `make rolling-upgrade` runs this file.
"""

import os
from collections.abc import Callable

from framework.cluster import Cluster
from framework.node import Node
from framework.workloads import Ledger
from mixed_disks import SET, refusal


def test_classes_wait_for_the_last_old_member_and_stop_a_downgrade(new_node: Callable[[str], Node]) -> None:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    cluster = Cluster(new_released_node, devices=2).grow(3)
    first, second, last = cluster
    ledger = Ledger(first, seed=1)
    ledger.write(first)
    devices = [f"{node.name}/{device}" for node in cluster for device in ("d1=ssd", "d2=hdd")]
    separate = (*SET, "--metadata=ssd", "--policy=Policy-0=hdd", "--device", *devices)

    for node in first, second:
        node.binary = None
        node.restart()
    assert "or remove them: n3" in refusal(first, *separate)
    assert "or remove them: n3" in refusal(first, *separate, "--force")

    last.binary = None
    last.restart()
    cluster.wait_until_settled()
    first.cli(*separate)
    cluster.wait_until_settled()

    last.stop()
    last.binary = os.environ["KODIAK_RELEASED"]
    assert "format version 2" in refusal(last, "up")

    last.binary = None
    last.up()
    cluster.wait_until_settled()
    first.cli("cluster", "class", "clear")
    cluster.wait_until_settled()
    last.binary = os.environ["KODIAK_RELEASED"]
    assert ledger.unreadable(last.restart()) == {}
