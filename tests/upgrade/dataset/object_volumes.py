"""Volumes in the object store that share a deleted image. One is attached, and its last writes are not merged."""

from harness import block, database
from harness.block import Extent
from harness.client import Client
from harness.nodes import Node

from . import KIB, MIB, images

#: The name of the backend and of its volume type.
STORE = "store"
CHUNK = 256 * KIB
IMAGE = bytes([0x51]) * MIB

#: Zeros over a whole chunk of the image, and other bytes over a part of one.
SHARED_WRITES = [Extent(0, CHUNK, 0), Extent(CHUNK, 4 * KIB, 0x52)]
SHARED = [*SHARED_WRITES, Extent(CHUNK + 4 * KIB, MIB - CHUNK - 4 * KIB, 0x51), Extent(MIB, CHUNK, 0)]

#: Flushed after the last checkpoint and database backup. The second write replaces half of the first.
UNMERGED_WRITES = [Extent(700 * MIB, 16 * KIB, 0x61), Extent(700 * MIB, 8 * KIB, 0x62), Extent(0, 4 * KIB, 0x63)]
#: The attached volume without those writes, and with them.
MERGED = [Extent(0, MIB, 0x51), Extent(700 * MIB, 16 * KIB, 0)]
JOURNALED = [
    Extent(0, 4 * KIB, 0x63),
    Extent(4 * KIB, MIB - 4 * KIB, 0x51),
    Extent(700 * MIB, 8 * KIB, 0x62),
    Extent(700 * MIB + 8 * KIB, 8 * KIB, 0x61),
]

#: A cluster stores small changes as deltas if one fold has more than 256 chunks.
SCATTERED = [Extent(number * CHUNK, 512, 0x71) for number in range(270)]


def populate(client: Client, node: Node, has_journals: bool) -> dict[str, str]:
    cinder = client.cinder()
    volume_type = {"name": STORE, "extra_specs": {"volume_backend_name": STORE}}
    client.cinder("admin").create("/types", volume_type=volume_type)

    glance = client.glance()
    image = glance("POST", "/images", json={"name": "shared", **images.FORMAT}).json()["id"]
    images.upload(glance, image, IMAGE)

    fields = {"size": 1, "volume_type": STORE}
    ids = {name: block.create(cinder, "volume", imageRef=image, **fields) for name in ("shared", "journaled")}
    block.write(cinder, ids["shared"], SHARED_WRITES)
    ids["snapshot"] = block.create(cinder, "snapshot", volume_id=ids["shared"])
    glance("DELETE", f"/images/{image}")
    assert database.count(node, "manifests WHERE parent IS NOT NULL AND until IS NULL") >= len(ids)

    if has_journals:
        ids["scattered"] = block.create(cinder, "volume", **fields)
        block.write(cinder, ids["scattered"], SCATTERED)
        assert database.count(node, "manifest_chunks WHERE position < 0") > 256, "the volume has no deltas"
    return ids


def write_unmerged(client: Client, volume: str) -> str:
    """Returns the ID of the attachment, which stays. The caller must kill the node before it merges the writes."""
    attachment = block.attach(client.cinder(), volume)
    # The first flush starts the journal and is itself merged.
    block.transfer(attachment, "write", [Extent(MIB, 4 * KIB, 0x60)])
    block.transfer(attachment, "write", UNMERGED_WRITES)
    return str(attachment["id"])


def leave_one_copy(node: Node) -> None:
    """Checks that a killed node has not merged the writes. Deletes its log, as a power loss can. The journal stays."""
    last_write = UNMERGED_WRITES[-1]
    logs = list(node.folder.rglob("*.unflushed"))
    assert any(bytes([last_write.byte]) * last_write.length in log.read_bytes() for log in logs)

    position = UNMERGED_WRITES[0].offset // CHUNK
    assert database.count(node, f"manifest_chunks WHERE position IN ({position}, {-1 - position})") == 0

    assert database.count(node, "journal_rings JOIN manifests ON editor LIKE '%' || journal_rings.id || '%'") > 0
    for log in logs:
        log.unlink()
