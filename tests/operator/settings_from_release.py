"""Shared settings in a cluster with members of the release that KODIAK_RELEASED names.

Only `make rolling-upgrade` runs this file.
"""

import os

from framework import Cluster
from overrides import refusal
from test_shared_settings import REGION, change, region


def test_settings_are_shared_only_after_the_last_upgrade(new_node):
    def new_released_node(name):
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    n1, n2, n3 = Cluster(new_released_node).grow(3)
    for node in n1, n2:
        node.binary = None
        node.restart()
    assert "node n3 runs a release without shared settings" in refusal(n1, "config", "set", REGION, "north")

    n3.binary = None
    n3.stop()
    change(n1, "set", REGION, "north")
    assert region(n3.up()) == "north"
