"""The current build serves a bucket that a release has partly moved, and finishes the move."""

import pytest
from dataset import move
from harness.client import Client
from harness.system import wait_until

pytestmark = pytest.mark.stores("move")


def assert_finishes(client, versions):
    wait_until("the move has finished", lambda: move.report(client)["finished"])

    assert move.unmoved_keys(client.s3) == set()
    move.assert_contents(client.s3, versions)


def test_moved_and_unmoved_versions_are_served(client, manifest):
    move.assert_contents(client.s3, manifest["move"]["versions"])


@pytest.mark.once
def test_the_move_finishes_at_a_higher_rate(client, manifest):
    client.post_signed("/?kodiak-move=start", {"bucket": move.BUCKET, "to": manifest["move"]["to"], "rate": 1 << 30})

    assert_finishes(client, manifest["move"]["versions"])


@pytest.mark.once
@pytest.mark.long
def test_the_move_continues_by_itself_from_its_stored_position(stopped, manifest):
    stopped.start()
    client = Client(stopped.first, manifest["credentials"])

    assert_finishes(client, manifest["move"]["versions"])
    assert move.report(client)["moved_objects"] == move.count(move.MOVED | move.WAITING)
    stopped.close()
