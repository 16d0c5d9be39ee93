"""An `object` volume with a chunk that is corrupt on every replica."""

import subprocess

import pytest
from checkpoints import corrupt, with_types
from stores import configure
from test_cluster_services import attached, create, needs_qemu, qemu_io
from test_replicated_volumes import run

pytestmark = [needs_qemu, pytest.mark.long]


def test_a_corrupt_chunk_fails_only_the_reads_of_its_own_bytes(new_node):
    node = new_node().up("--devices", 1, "--services", "image,volume")
    node.stop()
    configure(node, "volume.backend.store", driver="object")
    cinder = with_types(node.up())
    volume = create(cinder, "volume", size=1, volume_type="store")
    qemu_io(cinder, volume, "write -P 2 0 256k")
    corrupt(node, b"\2" * 1024)
    # Each detach folds.
    for command in "write -P 3 0 4k", "write -P 4 1M 4k", "read -P 3 0 4k", "read -P 4 1M 4k":
        qemu_io(cinder, volume, command)
    with attached(cinder, volume) as disk, pytest.raises(subprocess.CalledProcessError):
        run(disk, "read 4k 4k")
    # The same data has the same digest as the corrupt chunk.
    qemu_io(cinder, volume, "write -P 2 0 256k")
    qemu_io(cinder, volume, "read -P 2 0 256k")
    # The same, if no read has noticed the damage.
    corrupt(node, b"\2" * 1024)
    qemu_io(cinder, volume, "write -P 2 0 256k")
    qemu_io(cinder, volume, "read -P 2 0 256k")
