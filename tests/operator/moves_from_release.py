"""Moves and record rings during an upgrade from the binary named by KODIAK_RELEASED.

Only `make rolling-upgrade` runs this file.
"""

import os
from collections.abc import Callable

import pytest
from botocore.exceptions import ClientError
from framework import wait_until
from framework.cluster import Cluster
from framework.node import Node
from framework.workloads import Ledger
from mixed_disks import refusal


def released_cluster(new_node: Callable[[str], Node], devices: int = 1) -> Cluster:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    return Cluster(new_released_node, devices=devices).grow(3)


def test_objects_move_only_after_the_last_old_member_is_upgraded(new_node: Callable[[str], Node]) -> None:
    cluster = released_cluster(new_node)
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


def test_record_rings_wait_for_the_last_old_member_and_stop_a_downgrade(new_node: Callable[[str], Node]) -> None:
    cluster = released_cluster(new_node, devices=2)
    first, second, last = cluster
    ledger = Ledger(first, seed=1)
    ledger.write(first)
    raise_records = ("cluster", "set-replicas", 5, "--records", "--policy=Policy-0")

    for node in first, second:
        node.binary = None
        node.restart()
    assert "or remove them: n3" in refusal(first, *raise_records)
    assert "or remove them: n3" in refusal(first, *raise_records, "--force")
    assert ledger.unreadable(last.restart()) == {}

    last.binary = None
    last.restart()
    cluster.wait_until_settled()
    first.cli(*raise_records)
    wait_until("the records have grown", lambda: "records in 5" in last.cli("cluster", "policy", "list").stdout)
    cluster.wait_until_settled()

    last.stop()
    last.binary = os.environ["KODIAK_RELEASED"]
    assert "format version 2" in refusal(last, "up")

    last.binary = None
    assert ledger.unreadable(last.up()) == {}
