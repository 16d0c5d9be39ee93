"""Volumes with a shared image, deltas and unmerged writes that a release stored."""

from pathlib import Path

import pytest
from dataset.object_volumes import CHUNK, JOURNALED, SCATTERED, SHARED
from harness import block
from harness.system import wait_until

pytestmark = [pytest.mark.stores("object_volumes"), pytest.mark.first_node]


@pytest.fixture
def cinder(client, qemu):
    return client.cinder()


@pytest.fixture
def ids(manifest):
    return manifest["object_volumes"]


def assert_snapshot_contains(cinder, snapshot, extents):
    volume = block.create(cinder, "volume", size=1, snapshot_id=snapshot)
    block.assert_contains(cinder, volume, extents)

    # Other tests need the project's quota of volumes.
    cinder("DELETE", f"/volumes/{volume}")
    wait_until("the volume is gone", lambda: cinder.status("GET", f"/volumes/{volume}") == 404)


def test_a_volume_reads_the_deleted_image_that_it_shares(cinder, ids):
    block.assert_contains(cinder, ids["shared"], SHARED)


@pytest.mark.once
def test_volume_from_a_snapshot_that_shares_the_image(cinder, ids):
    assert_snapshot_contains(cinder, ids["snapshot"], SHARED)


def test_the_stored_attachment_has_the_unmerged_writes(cinder, ids):
    attachment = cinder("GET", f"/attachments/{ids['attachment']}").json()["attachment"]
    wait_until("the volume is exported", Path(attachment["connection_info"]["socket"]).exists)

    block.transfer(attachment, "read", JOURNALED)


@pytest.mark.once
def test_the_unmerged_writes_reach_a_new_snapshot(cinder, ids):
    cinder("POST", f"/attachments/{ids['attachment']}/action", json={"os-complete": None})

    snapshot = block.create(cinder, "snapshot", volume_id=ids["journaled"])
    assert_snapshot_contains(cinder, snapshot, JOURNALED)


@pytest.mark.cluster
def test_a_volume_with_deltas(cinder, ids):
    gaps = [block.Extent(offset + length, CHUNK - length, 0) for offset, length, _ in SCATTERED]
    block.assert_contains(cinder, ids["scattered"], [*SCATTERED, *gaps])
