"""The copies that converting an image makes are limited by the quota and by free space."""

import random

import pytest
import requests
from framework import wait_until, wait_until_available
from framework.api import log_in
from framework.ova import convert
from test_server_commands import DISK, PASSWORD, Member, start

pytestmark = pytest.mark.long
MIB = 1 << 20


def test_the_raw_copy_for_local_root_disks_counts_once_towards_the_image_quota(new_node):
    node = start(new_node(), "--devices", 1)
    member = Member(node.configure("image.quotas", image_size_total=12).restart())
    file = convert(DISK.ljust(8 * MIB, b"\0"))
    first = member.upload("first", file, disk_format="vmdk")
    member.upload("second", file, disk_format="vmdk")

    def used():
        return member.glance("GET", "/info/usage").json()["usage"]["image_size_total"]["usage"]

    member.glance("GET", f"/images/{first}/raw")
    assert used() == 0
    member.launch("first a --root-disk local --count 2")
    assert used() == 8
    assert "8 MiB exceed the image_size_total quota" in member.error("launch --no-network second b --root-disk local")
    member.launch("second c --root-disk store")

    member.glance("DELETE", f"/images/{first}")
    member.launch("second d --root-disk local")
    assert used() == 8


def test_a_failed_conversion_uses_no_quota(new_node):
    node = new_node().up("--devices", 1, "--services", "image")
    keystone = node.keystone(node.admin_token())
    project = keystone.create("/projects", project={"name": "converter"})["id"]
    user = keystone.create("/users", user={"name": "converter", "password": PASSWORD})["id"]
    for role in keystone("GET", "/roles").json()["roles"]:
        if role["name"] in ("member", "service"):
            keystone("PUT", f"/projects/{project}/users/{user}/roles/{role['id']}")
    glance = node.glance(log_in(keystone.url, "converter", PASSWORD, "converter"))

    def download_as_compute_does(file):
        image = glance("POST", "/images", json={"disk_format": "vmdk", "container_format": "bare"}).json()["id"]
        glance("PUT", f"/images/{image}/file", data=file, headers={"Content-Type": "application/octet-stream"})
        glance("GET", f"/images/{image}/raw")

    def used():
        return glance("GET", "/info/usage").json()["usage"]["image_size_total"]["usage"]

    grains = [bytes([number]) * (64 << 10) for number in (1, 2, 3)]
    file = convert(b"".join(grains).ljust(8 * MIB, b"\0"))
    zlib_header = b"\x78\x9c"
    first, _, rest = file.partition(zlib_header)
    with pytest.raises((requests.ConnectionError, requests.exceptions.ChunkedEncodingError)):
        download_as_compute_does(first + zlib_header + rest.replace(zlib_header, b"\0\0", 1))
    assert used() == 0

    download_as_compute_does(file)
    assert used() == 8


def test_a_temporary_copy_leaves_a_twentieth_of_a_small_file_system_free(new_node, disk):
    exports = disk("exports", 100)
    node = start(new_node(), "--devices", 1)
    member = Member(node.configure("volume", exports=str(exports)).restart())
    image = member.upload("large", convert(random.Random(1).randbytes(4 * MIB), "qcow2"), disk_format="qcow2")

    (exports / "other").write_bytes(bytes(93 * MIB))
    refused = member.cinder.create("/volumes", volume={"size": 1, "imageRef": image})["id"]
    status = wait_until(
        "the volume settles",
        lambda: member.cinder("GET", f"/volumes/{refused}").json()["volume"]["status"],
        accept=lambda status: status in ("available", "error"),
    )
    assert status == "error" and "too little free space for a temporary copy" in node.log_text()

    (exports / "other").write_bytes(bytes(97 * MIB))
    blank = member.volume("blank")
    upload = {"os-volume_upload_image": {"image_name": "copy", "disk_format": "qcow2"}}
    copy = member.cinder.create(f"/volumes/{blank}/action", **upload)["image_id"]
    wait_until_available(member.cinder, "volume", blank)
    assert member.glance.send("GET", f"/images/{copy}").status_code == 404

    (exports / "other").unlink()
    member.volume("fits", imageRef=image)
