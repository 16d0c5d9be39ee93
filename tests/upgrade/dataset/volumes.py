"""A bootable volume with a snapshot and two backups, and an encrypted volume."""

from harness import block
from harness.block import Extent
from harness.client import Client

from . import KIB, MIB, images

FIELDS = {"name": "root", "size": 1, "metadata": {"purpose": "upgrade"}}
#: The extent written to the bootable volume just before each stage.
WRITES = {
    "snapshot": Extent(16 * MIB, 32 * KIB, 0x21),
    "full_backup": Extent(16 * MIB + 32 * KIB, 32 * KIB, 0x22),
    "incremental_backup": Extent(512 * MIB, 32 * KIB, 0x23),
    "volume": Extent(1024 * MIB - 32 * KIB, 32 * KIB, 0x24),
}
#: Small because ciphertext does not compress.
ENCRYPTED_EXTENT = Extent(MIB, 4 * KIB, 0x31)


def extents_at(stage: str) -> list[Extent]:
    """The contents of the bootable volume at a stage. Later writes must read as zeros."""
    count = list(WRITES).index(stage) + 1
    writes = list(WRITES.values())
    return [*images.EXTENTS, *writes[:count], *(extent.zeroed() for extent in writes[count:])]


def populate(client: Client, image_id: str) -> dict[str, str]:
    cinder = client.cinder()
    volume = block.create(cinder, "volume", imageRef=image_id, **FIELDS)
    ids = {"volume": volume, "encrypted": _encrypted_volume(client)}
    block.write(cinder, volume, [WRITES["snapshot"]])
    ids["snapshot"] = block.create(cinder, "snapshot", volume_id=volume)
    block.write(cinder, volume, [WRITES["full_backup"]])
    ids["full_backup"] = block.create(cinder, "backup", volume_id=volume)
    block.write(cinder, volume, [WRITES["incremental_backup"]])
    ids["incremental_backup"] = block.create(cinder, "backup", volume_id=volume, incremental=True)
    block.write(cinder, volume, [WRITES["volume"]])
    return ids


def _encrypted_volume(client: Client) -> str:
    admin = client.cinder("admin")
    type_id = admin.create("/types", volume_type={"name": "luks"})["id"]
    encryption = {"provider": "luks", "cipher": "aes-xts-plain64", "key_size": 256, "control_location": "back-end"}
    admin.create(f"/types/{type_id}/encryption", encryption=encryption)
    volume = block.create(client.cinder(), "volume", size=1, volume_type="luks")
    block.write(client.cinder(), volume, [ENCRYPTED_EXTENT])
    return volume
