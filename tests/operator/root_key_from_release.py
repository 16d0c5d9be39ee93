"""The root key pair changes during an upgrade from release 0.3.0, which KODIAK_RELEASED names."""

import os

from framework import Cluster
from test_root_key import NEW_SECRET, configured, restart, statuses, variables


def test_the_old_pair_works_throughout_the_upgrade(new_node):
    def released(name):
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    nodes = Cluster(released).grow(3)
    old = configured(nodes[0])
    for node in nodes:
        node.binary = None
        restart(node, **variables(NEW_SECRET))
        assert statuses(node, old, NEW_SECRET) == [200, 200]

    nodes[0].cli("key", "root", "--end-old", "now")
    assert [statuses(node, old, NEW_SECRET) for node in nodes] == [[403, 200]] * 3
