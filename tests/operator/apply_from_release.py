"""A file is applied during an upgrade from the binary named by KODIAK_RELEASED.

Only `make rolling-upgrade` runs this file.
"""

import os
from collections.abc import Callable

from declared import findings, iam, start, user, works
from framework import wait_until
from framework.cluster import Cluster
from framework.node import Node


def test_the_file_waits_for_the_last_old_member(new_node: Callable[[str], Node]) -> None:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    cluster = Cluster(new_released_node).grow(3)
    for node in cluster:
        assert iam(node).list_users()["Users"] == []
        node.binary = None
        start(node, {"users": {"app": user("app")}})

    wait_until("every node has applied the file", lambda: findings(cluster[0]) == [], interval=1)
    assert all(works(node, "app") for node in cluster)
