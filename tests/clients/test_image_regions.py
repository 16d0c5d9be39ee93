"""An image goes from one cloud to another that has the same users, by `glance-download`."""

import hashlib
import lzma
import os
import time
import uuid

import pytest
from conftest import configured, connect


@pytest.fixture
def cloud(store):
    """openstacksdk as the administrator."""
    with connect(store.endpoints["identity"]) as cloud:
        yield cloud


@pytest.fixture
def region(store, openstack, cloud, tmp_path):
    """A second cloud, which asks the first one for its users and is in its catalog as another region; the region's name."""
    service, region = f"s-{uuid.uuid4().hex[:8]}", f"region-{uuid.uuid4().hex[:8]}"
    openstack("user", "create", "--password", "secret", service)
    openstack("role", "add", "--user", service, "--system", "all", "service", prints=False)
    url = store.endpoints["identity"]["auth_url"]
    settings = f'\n[proxy.keystone]\nurl = "{url}"\nuser = "{service}"\npassword = "secret"\n'
    images = next(cloud.identity.services(type="image"))
    cloud.identity.create_region(id=region)
    with configured(tmp_path / "data", settings) as other:
        endpoint = cloud.identity.create_endpoint(service_id=images.id, interface="public", region_id=region,
                                                  url=other.endpoints["image"])
        yield region
        cloud.identity.delete_endpoint(endpoint)
    cloud.identity.delete_region(region)
    openstack("user", "delete", service, prints=False)


def ended(cloud, image):
    """What has become of the last import of an image."""
    end = time.monotonic() + 60
    while (task := next(iter(cloud.image.image_tasks(image)))).status not in ("success", "failure"):
        assert time.monotonic() < end, task
    return task


def test_an_image_comes_from_another_region(openstack, cloud, region, tmp_path):
    file = tmp_path / "image"
    file.write_bytes(os.urandom(5 << 20))
    there = openstack("image", "create", "--file", file, "--disk-format", "raw", "--property", "hw_disk_bus=virtio",
                      "--property", "billing=x", "source", OS_REGION_NAME=region)
    # The first cloud has no such image.
    assert cloud.image.find_image(there["id"]) is None
    assert "glance-download" in cloud.image.get_import_info().import_methods["value"]

    image = cloud.image.create_image("copy", disk_format="raw", container_format="bare")

    def download(region):
        return cloud.image.import_image(image, method="glance-download", remote_region=region,
                                        remote_image_id=there["id"], remote_service_interface="public")

    assert download("nowhere").status_code == 202
    task = ended(cloud, image)
    assert task.status == "failure" and "nowhere" in task.message
    assert download(region).status_code == 202
    task = ended(cloud, image)
    assert task.status == "success", task
    copy = cloud.image.get_image(image.id)
    assert cloud.image.download_image(copy, stream=False).content == file.read_bytes()
    assert copy.checksum == hashlib.md5(file.read_bytes()).hexdigest()
    assert copy.hw_disk_bus == "virtio" and "billing" not in copy.properties
    cloud.image.delete_image(copy)


def test_a_compressed_image_of_another_region_is_unpacked(cloud, region):
    cloud.session.invalidate()  # The catalog of the first token lacks the region.
    images = cloud.session.get_endpoint(service_type="image", region_name=region) + "/v2/images"
    source = cloud.session.post(images, json={"disk_format": "raw", "container_format": "ovf"}).json()["id"]
    headers = {"Content-Type": "application/octet-stream", "X-Kodiak-Unpack": "false"}
    cloud.session.put(f"{images}/{source}/file", data=lzma.compress(b"disk"), headers=headers)

    image = cloud.image.create_image("unpacked", disk_format="raw", container_format="bare")
    cloud.image.import_image(image, method="glance-download", remote_region=region, remote_image_id=source,
                             remote_service_interface="public")

    assert ended(cloud, image).status == "success"
    assert cloud.image.get(f"/images/{image.id}/file").content == b"disk"
    assert cloud.image.get_image(image.id).container_format == "bare"
