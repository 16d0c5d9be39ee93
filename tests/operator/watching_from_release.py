"""The commands that watch a cluster name the nodes of release 0.3.0, which KODIAK_RELEASED names."""

import os

from framework import Cluster
from overrides import refusal


def test_an_older_node_is_named(new_node):
    def released(name):
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    upgraded, old, _ = Cluster(released).grow(3)
    old.s3().create_bucket(Bucket="photos")
    upgraded.binary = None
    upgraded.restart()
    # Only its commands are new.
    old.binary = None

    for command in ["usage"], ["trace", "--for=1s"], ["trace", "--slowest"], ["top", "--count=1"]:
        lines = upgraded.cli(*command).stdout.splitlines()
        assert [line[:7] for line in lines if "before 0.4.0" in line] == ["Node n2", "Node n3"]
        assert "before 0.4.0" in refusal(old, *command)
    assert "AUTH_kodiak/photos" in upgraded.cli("usage").stdout
