"""The commands that watch a cluster name the nodes of release 0.3.0, which KODIAK_RELEASED names."""

import os

from framework import Cluster, wait_until
from overrides import refusal
from watching import usage


def test_an_older_node_is_named(new_node):
    def released(name):
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    upgraded, old, _ = Cluster(released).grow(3)
    s3 = old.s3()
    s3.create_bucket(Bucket="photos")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    for size in 300, 20:
        s3.put_object(Bucket="photos", Key="cat", Body=bytes(size))
    upgraded.binary = None
    upgraded.restart()
    # Only its commands are new.
    old.binary = None

    for command in ["usage"], ["trace", "--for=1s"], ["trace", "--slowest"], ["top", "--count=1"]:
        lines = upgraded.cli(*command).stdout.splitlines()
        assert [line[:7] for line in lines if "before 0.4.0" in line] == ["Node n2", "Node n3"]
        assert "before 0.4.0" in refusal(old, *command)
    assert "AUTH_kodiak/photos" in upgraded.cli("usage").stdout

    def figures():
        (bucket,) = usage(upgraded, "--bucket", "photos")["buckets"]
        return bucket["bytes"], bucket["old_version_bytes"]

    # The majority that responds may consist of the older nodes.
    assert wait_until("the totals arrive", figures, accept=lambda found: found[0] == 320)[1] in (300, None)
    old.restart()
    assert figures() == (320, 300)
