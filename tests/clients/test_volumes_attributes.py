"""What passes between the real image and volume services."""

import uuid

import pytest
from conftest import configured, connect, until

PROTECTIONS = """
[[image.protected]]
names = "^licence"
create = ["!"]
read = ["@"]
update = ["!"]
delete = ["!"]

[[image.protected]]
names = ".*"
create = ["@"]
read = ["@"]
update = ["@"]
delete = ["@"]
"""
KEPT = {"hw_firmware_type": "uefi", "os_distro": "debian", "a/b~c": "escaped"}
STALE = {
    "backup_type": "daily",
    "image_type": "backup",
    "instance_uuid": "0b0f6f4e-6a3e-4a0e-9c55-0f1d5c1b7a10",
    "img_signature": "c2ln",
    "img_signature_hash_method": "SHA-256",
    "signature_verified": "True",
    "owner_specified.openstack.sha256": "0" * 64,
    "block_device_mapping": "[]",
    "bdm_v2": "True",
    "os_glance_import_task": "t",
    "os_hash_value": "0",
    "cinder_encryption_key_id": "k",
    "visibility": "public",
    "owner": "another",
    "protected": "true",
    "tags": "t",
    "id": "i",
    "status": "killed",
}


@pytest.fixture(scope="module")
def cloud(tmp_path_factory, qemu_utils):
    with (
        configured(tmp_path_factory.mktemp("attributes") / "data", PROTECTIONS) as store,
        connect(store.endpoints["identity"]) as connection,
    ):
        yield connection


def new_image(cloud, name, **properties):
    request = {"name": name, "disk_format": "raw", "container_format": "bare", **properties}
    image = cloud.image.post("/images", json=request).json()["id"]
    headers = {"Content-Type": "application/octet-stream"}
    assert cloud.image.put(f"/images/{image}/file", data=b"x" * 4096, headers=headers).ok
    return image


def create_volume(cloud, image):
    return cloud.block_storage.post("/volumes", json={"volume": {"size": 1, "imageRef": image}})


def available(cloud, volume):
    until(lambda: cloud.block_storage.get_volume(volume).status in ("available", "error"))
    shown = cloud.block_storage.get_volume(volume)
    assert shown.status == "available"
    return shown


@pytest.mark.parametrize("protected", [{}, {"licence": "paid"}], ids=["unprotected", "protected"])
def test_image_of_a_volume_has_only_the_properties_that_are_true_of_it(cloud, protected):
    original = new_image(cloud, uuid.uuid4().hex, min_ram=512, **KEPT)
    volume = available(cloud, create_volume(cloud, original).json()["volume"]["id"]).id
    action = f"/volumes/{volume}/action"
    added = {"build": "7", **STALE, **protected}
    assert cloud.block_storage.post(action, json={"os-set_image_metadata": {"metadata": added}}).ok
    upload = {"os-volume_upload_image": {"image_name": "copy", "disk_format": "qcow2"}}
    uploaded = cloud.block_storage.post(action, json=upload).json()["os-volume_upload_image"]["image_id"]
    available(cloud, volume)

    image = cloud.image.get(f"/images/{uploaded}").json()
    expected = {**KEPT, "build": "7", "min_ram": 512, "min_disk": 1, "name": "copy", "disk_format": "qcow2"}
    assert {key: image.get(key) for key in expected} == expected
    assert [key for key, value in {**STALE, **protected}.items() if image.get(key) == value] == []
    assert "image_id" not in image
    again = available(cloud, create_volume(cloud, uploaded).json()["volume"]["id"])
    assert again.volume_image_metadata.items() >= {**KEPT, "image_id": uploaded}.items()


def test_an_image_is_found_by_a_unique_name(cloud):
    for name in ("debian 12/a&b", str(uuid.uuid4())):
        assert create_volume(cloud, name).status_code == 400
        image = new_image(cloud, name)
        volume = available(cloud, create_volume(cloud, name).json()["volume"]["id"])
        assert volume.volume_image_metadata["image_id"] == image
        new_image(cloud, name)
        assert create_volume(cloud, name).status_code == 409
    new_image(cloud, "single")
    assert create_volume(cloud, "in:single").status_code == 400


def test_an_image_of_an_encrypted_volume_keeps_its_key(cloud):
    volumes = cloud.block_storage
    kind = volumes.create_type(name="secret")
    assert volumes.post(f"/types/{kind.id}/encryption", json={"encryption": {"provider": "luks"}}).ok
    volume = available(cloud, volumes.create_volume(size=1, volume_type="secret").id)
    action = f"/volumes/{volume.id}/action"
    stale = {"cinder_encryption_key_id": "stale", "hw_firmware_type": "uefi"}
    assert volumes.post(action, json={"os-set_image_metadata": {"metadata": stale}}).ok
    uploaded = volumes.post(action, json={"os-volume_upload_image": {"image_name": "secret"}})
    image = uploaded.json()["os-volume_upload_image"]["image_id"]
    available(cloud, volume.id)

    assert create_volume(cloud, image).status_code == 400, "the default type is not encrypted"
    again = available(cloud, volumes.create_volume(size=1, volume_type="secret", image_id=image).id)
    assert volume.encryption_key_id is not None
    assert again.encryption_key_id == volume.encryption_key_id
    assert again.volume_image_metadata["hw_firmware_type"] == "uefi"
    assert "cinder_encryption_key_id" not in again.volume_image_metadata


def test_an_image_name_with_a_colon_can_be_the_source_of_a_volume(cloud):
    image = new_image(cloud, "ubuntu:22.04")
    volume = available(cloud, create_volume(cloud, "ubuntu:22.04").json()["volume"]["id"])
    assert volume.volume_image_metadata["image_id"] == image


def test_an_upload_with_too_many_properties_names_the_limit(cloud):
    volume = available(cloud, cloud.block_storage.create_volume(size=1).id).id
    action, properties = f"/volumes/{volume}/action", {f"key{number}": "x" for number in range(129)}
    assert cloud.block_storage.post(action, json={"os-set_image_metadata": {"metadata": properties}}).ok
    refused = cloud.block_storage.post(action, json={"os-volume_upload_image": {"image_name": "many"}})
    assert (refused.status_code, "properties, 128" in refused.text) == (413, True), refused.text
    available(cloud, volume)
