"""Moves during an upgrade from the binary named by KODIAK_RELEASED. Only `make rolling-upgrade` runs this file."""

import os
from collections.abc import Callable

import pytest
from botocore.exceptions import ClientError
from framework.cluster import Cluster
from framework.node import Node
from framework.workloads import Ledger
from mixed_disks import refusal


def test_objects_move_only_after_the_last_old_member_is_upgraded(new_node: Callable[[str], Node]) -> None:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    cluster = Cluster(new_released_node).grow(3)
    first, second, last = cluster
    first.cli("cluster", "policy", "add", "cold", "--erasure=2+1")
    ledger = Ledger(first, seed=1)
    ledger.write(first)
    move = ("bucket", "move", "ledger", "--to=cold")
    rule = {"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 1, "StorageClass": "COLD"}]}

    for node in first, second:
        node.binary = None
        node.restart()
    assert "or remove them: n3" in refusal(first, *move)
    with pytest.raises(ClientError, match="or remove them: n3"):
        first.s3().put_object(Bucket="ledger", Key="new", Body=b"", StorageClass="COLD")
    with pytest.raises(ClientError, match="or remove them: n3"):
        first.s3().put_bucket_lifecycle_configuration(Bucket="ledger", LifecycleConfiguration={"Rules": [rule]})

    last.binary = None
    last.restart()
    cluster.wait_until_settled()
    assert "is in cold. Moved 5 objects" in first.cli(*move).stdout
    assert ledger.unreadable(last) == {}
