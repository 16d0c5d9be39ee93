"""Images that a release stored."""

import hashlib

import pytest
from dataset import KIB, assert_same_bytes, content
from dataset.images import DATA, FIELDS, upload


def test_active_image(client, manifest):
    path = f"/images/{manifest['images']['active']}"
    image = client.glance()("GET", path).json()
    expected = {
        **FIELDS,
        "status": "active",
        "owner": manifest["identity"]["project"],
        "size": len(DATA),
        "checksum": hashlib.md5(DATA).hexdigest(),
        "os_hash_value": hashlib.new(image["os_hash_algo"], DATA).hexdigest(),
    }
    assert {name: image[name] for name in expected} == expected
    assert_same_bytes(client.glance()("GET", f"{path}/file").content, DATA)


@pytest.mark.once
def test_queued_image_accepts_its_data(client, manifest):
    glance, image_id, data = client.glance(), manifest["images"]["queued"], content("image", 300 * KIB)
    assert glance("GET", f"/images/{image_id}").json()["status"] == "queued"
    upload(glance, image_id, data)
    assert_same_bytes(glance("GET", f"/images/{image_id}/file").content, data)
