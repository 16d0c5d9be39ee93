"""The check of the placement key beside members of the binary named by KODIAK_RELEASED.

Only `make rolling-upgrade` runs this file.
"""

import os

import pytest
from framework import Cluster, ReservedPort, wait_until
from framework.workloads import Ledger
from framework.wrong_files import assert_refuses_key, flipped

BY_DATA = "the stored objects were written with another key"
BY_MAP = "the cluster map has the fingerprint of another key"


@pytest.fixture
def new_released_node(new_node):
    def create(name):
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    return create


def test_the_first_upgraded_member_records_the_key_and_old_members_keep_it(new_released_node):
    first, second, third = cluster = Cluster(new_released_node).grow(3)
    ledger = Ledger(first, seed=1)
    ledger.write(first)

    third.stop()
    third.binary = None
    with flipped(third.folder / "placement.key"):
        assert_refuses_key(third, BY_DATA)
    third.up()

    # An old member decides on a later map.
    first.join_token()
    cluster.wait_until_settled()
    second.stop()
    second.binary = None
    with flipped(second.folder / "placement.key"):
        assert_refuses_key(second, BY_MAP)
    second.up()

    third.binary = os.environ["KODIAK_RELEASED"]
    third.restart()
    cluster.wait_until_settled()
    assert [ledger.unreadable(node) for node in cluster] == [{}] * 3


def test_a_member_without_devices_asks_those_of_old_members(new_released_node):
    with ReservedPort() as port:
        first = new_released_node("n1").init().configure("cluster", listen=port.address)
        Ledger(first.up(), seed=2).write(first)
        proxy = new_released_node("proxy").join(first, "--roles", "proxy").up()
        proxy.stop()
        proxy.binary = None

        with flipped(proxy.folder / "placement.key"):
            assert_refuses_key(proxy, BY_DATA)

            # Without any record in reach it starts, and stops once it finds one.
            first.stop()
            proxy.up()
            first.up()
            wait_until("the proxy stops", lambda: not proxy.is_running)
            assert BY_DATA in proxy.log_text()
