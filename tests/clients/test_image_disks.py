"""Disks that QEMU has made, as images: what is detected, refused, converted, and read while it is in the store."""

import hashlib
import os
import subprocess
import uuid

import openstack as sdk
import pytest
from conftest import PATIENCE, Store, connect, down, up

pytestmark = pytest.mark.usefixtures("qemu_utils")

MIB = 1 << 20


def qemu_img(*command):
    done = subprocess.run(["qemu-img", *map(str, command)], text=True, capture_output=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """One that serves images as block devices too, and makes raw ones of what is imported."""
    data = tmp_path_factory.mktemp("disks") / "data"
    up(data)
    down(data)
    config = data / "kodiak.toml"
    text = config.read_text().replace("[image]\n", '[image]\nnbd = "127.0.0.1:0"\n')
    config.write_text(text.replace("convert_to_raw = false", "convert_to_raw = true"))
    yield Store(data, up(data))
    down(data)


@pytest.fixture(scope="module")
def cloud(store):
    with connect(store.endpoints["identity"]) as cloud:
        yield cloud


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    """A raw disk with something at its beginning, in its middle and at its end."""
    disk = tmp_path_factory.mktemp("disk") / "disk.raw"
    with disk.open("wb") as file:
        for place, length in [(0, 3 * MIB), (17 * MIB + 4096, 100_000), (40 * MIB - 512, 512)]:
            file.seek(place)
            file.write(os.urandom(length // 2) + b"text " * (length // 10) + bytes(length - length // 2 - length // 10 * 5))
    return disk


def upload(cloud, file, disk_format):
    image = cloud.image.create_image(f"{file.name} {uuid.uuid4()}", disk_format=disk_format, container_format="bare")
    headers = {"Content-Type": "application/octet-stream"}
    return image.id, cloud.image.put(f"/images/{image.id}/file", data=file.read_bytes(), headers=headers)


@pytest.mark.parametrize("made, called, options", [
    ("qcow2", "qcow2", []),
    ("qcow2", "qcow2", ["-c", "-o", "compat=0.10"]),
    ("vmdk", "vmdk", []),
    ("vmdk", "vmdk", ["-o", "subformat=streamOptimized"]),
    ("vdi", "vdi", []),
    ("vpc", "vhd", ["-o", "force_size=on"]),
    ("vpc", "vhd", ["-o", "force_size=on,subformat=fixed"]),
    ("vhdx", "vhdx", []),
    ("parallels", "ploop", []),
    ("raw", "raw", []),
])
def test_each_format_is_known_by_its_bytes(cloud, disk, tmp_path, made, called, options):
    file = tmp_path / "disk"
    qemu_img("convert", "-O", made, *options, disk, file)
    image, answer = upload(cloud, file, called)
    assert answer.status_code == 204, answer.text
    assert cloud.image.get_image(image).virtual_size == disk.stat().st_size
    _, answer = upload(cloud, file, "iso")
    assert answer.status_code == 415 and "disk_format iso" in answer.json()["message"]


def test_images_that_name_files_of_the_host_are_refused(cloud, disk, tmp_path):
    for name, options in {"qcow2": [], "vmdk": ["-o", "subformat=monolithicFlat"]}.items():
        file = tmp_path / name
        backing = ["-b", disk, "-F", "raw"] if name == "qcow2" else []
        qemu_img("create", "-f", name, *options, *backing, file, "40M")
        _, answer = upload(cloud, file, name)
        assert answer.status_code == 415, name


def test_qemu_reads_a_disk_that_is_in_the_store(cloud, store, disk, tmp_path):
    file = tmp_path / "disk.qcow2"
    qemu_img("convert", "-c", "-O", "qcow2", disk, file)
    image, answer = upload(cloud, file, "qcow2")
    assert answer.status_code == 204
    export = f"nbd://{store.endpoints['nbd']}/{cloud.auth_token}/{image}"
    assert "identical" in qemu_img("compare", "-f", "raw", "-F", "qcow2", disk, export)


@pytest.mark.parametrize("made, called, options", [
    ("qcow2", "qcow2", ["-c", "-o", "compression_type=zlib"]),
    ("qcow2", "qcow2", ["-c", "-o", "compression_type=zstd"]),
    ("qcow2", "qcow2", ["-o", "extended_l2=on,cluster_size=128k"]),
    ("qcow2", "qcow2", ["-c", "-o", "extended_l2=on,cluster_size=16k"]),
    ("vmdk", "vmdk", []),
    ("vmdk", "vmdk", ["-o", "subformat=streamOptimized"]),
    ("vdi", "vdi", []),
    ("vpc", "vhd", ["-o", "force_size=on"]),
    ("vhdx", "vhdx", []),
])
def test_what_is_imported_becomes_raw(cloud, disk, tmp_path, made, called, options):
    file = tmp_path / "disk"
    qemu_img("convert", "-O", made, *options, disk, file)
    assert_imported_as(cloud, file, called, disk)


def test_zeroed_subclusters_hide_the_data_that_they_held(cloud, disk, tmp_path):
    file, raw = tmp_path / "disk", tmp_path / "raw"
    qemu_img("convert", "-O", "qcow2", "-o", "extended_l2=on", disk, file)
    subprocess.run(["qemu-io", "-f", "qcow2", "-c", "write -z 6k 10k", file], check=True, capture_output=True)
    qemu_img("convert", "-O", "raw", file, raw)
    assert_imported_as(cloud, file, "qcow2", raw)


def assert_imported_as(cloud, file, disk_format, disk):
    image = cloud.image.create_image(f"imported {uuid.uuid4()}", filename=str(file), disk_format=disk_format,
                                     container_format="bare", use_import=True, wait=True)
    image = sdk.resource.wait_for_status(cloud.image, image, "active", ["error"], interval=0.1, wait=PATIENCE)
    assert (image.disk_format, image.size, image.virtual_size) == ("raw", disk.stat().st_size, image.size)
    assert image.hash_value == hashlib.new(image.hash_algo, disk.read_bytes()).hexdigest()
