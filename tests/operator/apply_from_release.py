"""A file is applied during an upgrade from the binary named by KODIAK_RELEASED.

Only `make rolling-upgrade` runs this file.
"""

import os
from collections.abc import Callable

from declared import apply, findings, iam, start, user, works
from framework import wait_until
from framework.cluster import Cluster
from framework.node import Node


def released_cluster(new_node: Callable[[str], Node]) -> Cluster:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    return Cluster(new_released_node).grow(3)


def test_the_file_waits_for_the_last_old_member(new_node: Callable[[str], Node]) -> None:
    """For 0.3.0, which cannot apply files."""
    cluster = released_cluster(new_node)
    for node in cluster:
        assert iam(node).list_users()["Users"] == []
        node.binary = None
        start(node, {"users": {"app": user("app")}})

    wait_until("every node has applied the file", lambda: findings(cluster[0]) == [], interval=1)
    assert all(works(node, "app") for node in cluster)


def test_old_and_new_members_share_the_file(new_node: Callable[[str], Node]) -> None:
    """For 0.4.0 and later."""
    cluster = released_cluster(new_node)
    new, old = cluster[0], cluster[1]
    apply(old, {"revision": 1, "users": {"first": user("first")}})

    new.binary = None
    start(new, {"revision": 2, "users": {"second": user("second")}})
    assert all(works(node, "second") and not works(node, "first") for node in cluster)

    apply(old, {"revision": 3, "users": {"third": user("third")}})
    assert all(works(node, "third") and not works(node, "second") for node in cluster)
