"""Volumes, snapshots and backups that a release stored."""

import pytest
from dataset import KIB, MIB
from dataset.volumes import ENCRYPTED_EXTENT, FIELDS, extents_at
from harness import block

pytestmark = pytest.mark.first_node


@pytest.fixture
def cinder(client, qemu):
    return client.cinder()


@pytest.fixture
def ids(manifest):
    return manifest["volumes"]


def test_bootable_volume(cinder, ids):
    volume = cinder("GET", f"/volumes/{ids['volume']}").json()["volume"]
    expected = {**FIELDS, "status": "available", "bootable": "true"}
    assert {name: volume[name] for name in expected} == expected
    block.assert_contains(cinder, ids["volume"], extents_at("volume"))


def test_encrypted_volume(cinder, ids):
    assert cinder("GET", f"/volumes/{ids['encrypted']}").json()["volume"]["encrypted"] is True
    block.assert_contains(cinder, ids["encrypted"], [ENCRYPTED_EXTENT])


@pytest.mark.once
def test_volume_from_snapshot(cinder, ids):
    volume = block.create(cinder, "volume", size=1, snapshot_id=ids["snapshot"])
    block.assert_contains(cinder, volume, extents_at("snapshot"))


@pytest.mark.once
@pytest.mark.parametrize("backup", ["full_backup", "incremental_backup"])
def test_volume_from_backup(cinder, ids, backup):
    volume = block.create(cinder, "volume", size=1, backup_id=ids[backup])
    block.assert_contains(cinder, volume, extents_at(backup))


@pytest.mark.once
def test_new_write_extends_the_stored_backup_chain(cinder, ids):
    extent = block.Extent(17 * MIB, 8 * KIB, 0x41)
    block.write(cinder, ids["volume"], [extent])
    backup = block.create(cinder, "backup", volume_id=ids["volume"], incremental=True)
    restored = block.create(cinder, "volume", size=1, backup_id=backup)
    block.assert_contains(cinder, restored, [*extents_at("volume"), extent])
