"""An active image with a hole in it, and an image that awaits its data."""

from harness.block import Extent
from harness.client import Api, Client

from . import KIB, MIB

EXTENTS = [Extent(0, MIB, 0x11), Extent(MIB, MIB, 0), Extent(2 * MIB, 192 * KIB, 0x12)]
DATA = b"".join(bytes([extent.byte]) * extent.length for extent in EXTENTS)
FORMAT = {"container_format": "bare", "disk_format": "raw"}
FIELDS = {"name": "base", "min_ram": 64, "tags": ["upgrade"], "hw_disk_bus": "virtio", **FORMAT}


def populate(client: Client) -> dict[str, str]:
    glance = client.glance()
    active = glance("POST", "/images", json=FIELDS).json()["id"]
    upload(glance, active, DATA)
    return {"active": active, "queued": glance("POST", "/images", json={"name": "later", **FORMAT}).json()["id"]}


def upload(glance: Api, image_id: str, data: bytes) -> None:
    glance("PUT", f"/images/{image_id}/file", headers={"Content-Type": "application/octet-stream"}, data=data)
