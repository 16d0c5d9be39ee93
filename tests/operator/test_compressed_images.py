"""A compressed disk is unpacked or refused, however it arrives."""

import bz2
import functools
import gzip
import hashlib
import http.server
import lzma
import random
import re
import threading
import zlib

import pytest
from framework import Sandbox, run, wait_until, wait_until_available
from framework.ova import FORMATS, convert, pack

DISK = (bytes(510) + b"\x55\xaa" + random.Random(1).randbytes(4096)).ljust(128 << 10, b"\0")
XZ = lzma.compress(DISK)
LIMIT = 20 << 20


def zstd(data, window_log=17):
    """One frame with one uncompressed block of up to 128 KiB."""
    return b"\x28\xb5\x2f\xfd\0" + bytes([window_log - 10 << 3]) + (len(data) << 3 | 1).to_bytes(3, "little") + data


def xz_with_a_window_of_1_gib():
    header = XZ[12:16] + b"\x24" + XZ[17:20]
    return XZ[:12] + header + zlib.crc32(header).to_bytes(4, "little") + XZ[24:]


COMPRESSORS = {"xz": lzma.compress, "gzip": gzip.compress, "bzip2": bz2.compress, "zstd": zstd}


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        node = sandbox.new_node().up("--devices", 1, "--services", "image,volume")
        node.configure("image", max_size=LIMIT).configure("image.import", private_addresses=True)
        node.config.write_text(re.sub(r"(?m)^ports = \[[^]]*]", "ports = []", node.config.read_text()))
        yield node.restart()


@pytest.fixture(scope="module")
def glance(node):
    return node.glance(node.admin_token())


@pytest.fixture
def url(tmp_path):
    (tmp_path / "disk").write_bytes(XZ)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}/disk"
        server.shutdown()


def create(glance, disk_format="raw", container_format="bare"):
    formats = {"disk_format": disk_format, "container_format": container_format}
    return "/images/" + glance("POST", "/images", json=formats).json()["id"]


def put(glance, path, data, headers=None):
    return glance.send("PUT", path, data=data, headers={"Content-Type": "application/octet-stream"} | (headers or {}))


def run_import(glance, image, **method):
    glance("POST", f"{image}/import", json={"method": method})
    wait_until("the import ends", lambda: glance("GET", image).json()["status"] != "importing")


def assert_holds(glance, image, data, disk_format="raw"):
    shown = glance("GET", image).json()
    assert (shown["status"], shown["disk_format"], shown["container_format"]) == ("active", disk_format, "bare")
    assert (shown["virtual_size"], shown["checksum"]) == (len(DISK), hashlib.md5(data).hexdigest())
    assert glance("GET", f"{image}/file").content == data


@pytest.mark.parametrize("name", COMPRESSORS)
def test_every_part_is_unpacked_and_a_truncated_file_is_refused(glance, name):
    file = COMPRESSORS[name](DISK[:1000]) + COMPRESSORS[name](DISK[1000:])
    image = create(glance)
    refused = put(glance, f"{image}/file", file[:-3])
    assert refused.status_code == 415 and f"Cannot unpack the {name} file" in refused.text

    assert put(glance, f"{image}/file", iter([file[:1], file[1:3], file[3:]])).ok
    assert_holds(glance, image, DISK)


@pytest.mark.parametrize("container_format", ["bare", "ovf"])
def test_the_content_decides_the_format(glance, container_format):
    qcow2 = convert(DISK, "qcow2")
    image = create(glance, "raw", container_format)
    assert put(glance, f"{image}/file", gzip.compress(qcow2) + b"a signature").ok
    assert_holds(glance, image, qcow2, "qcow2")


def test_a_staged_file_is_unpacked(glance):
    image = create(glance, "qcow2")
    assert put(glance, f"{image}/stage", XZ).ok
    run_import(glance, image, name="glance-direct")
    assert_holds(glance, image, DISK)


def test_a_download_is_checked_against_the_checksum_of_the_compressed_file(glance, url):
    image = create(glance, "qcow2")
    run_import(glance, image, name="web-download", uri=url, checksum=hashlib.sha256(DISK).hexdigest())
    assert glance("GET", image).json()["status"] == "queued"
    run_import(glance, image, name="web-download", uri=url, checksum=hashlib.sha256(XZ).hexdigest())
    assert_holds(glance, image, DISK)


def test_a_compressed_location_is_refused(glance, url):
    refused = glance.send("POST", f"{create(glance)}/locations", json={"url": url})
    assert refused.status_code == 415 and "xz format" in refused.text


REFUSED = {
    "size limit": lambda: gzip.compress(bytes(1 << 20)) * 100,
    "memory limit": xz_with_a_window_of_1_gib,
    "too much memory": lambda: zstd(DISK, window_log=30),
    "backing file": lambda: lzma.compress(b"QFI\xfb\0\0\0\x03" + b"\1" * 600),
    "kodiak server import": lambda: pack({"disk": DISK}),
    "tar format": lambda: gzip.compress(pack({"disk": DISK})),
    "xz format": lambda: gzip.compress(XZ),
    "zip format": lambda: b"PK\3\4" + DISK,
    "vma extract": lambda: zstd(b"VMA\0\0\0\0\1"),
    "is empty": lambda: gzip.compress(b""),
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_file_that_cannot_boot_is_refused(glance, message):
    image = create(glance)
    refused = put(glance, f"{image}/file", REFUSED[message]())
    assert refused.status_code in (413, 415) and message in refused.text
    assert glance("GET", image).json()["status"] == "queued"


def test_a_compressed_text_does_not_pass_for_a_qcow2(glance):
    assert "no recognisable disk" in put(glance, f"{create(glance, 'qcow2')}/file", gzip.compress(b"Not found")).text


def test_a_signed_file_is_not_unpacked(glance):
    about = {"disk_format": "raw", "container_format": "bare", "img_signature": "c2lnbmVk"}
    image = glance("POST", "/images", json=about).json()["id"]
    assert "Unpack it first" in put(glance, f"/images/{image}/file", XZ).text


@pytest.mark.parametrize("formats", [("ari", "ari"), ("raw", "compressed")])
def test_a_ramdisk_or_a_declared_container_stays_compressed(glance, formats):
    image = create(glance, *formats)
    assert put(glance, f"{image}/file", XZ).ok
    assert glance("GET", f"{image}/file").content == XZ


def test_a_declared_ova_is_stored_but_makes_no_volume(node, glance):
    image = create(glance, "vmdk", "ova")
    assert put(glance, f"{image}/file", pack({"disk": DISK})).ok
    volume = {"size": 1, "imageRef": image.removeprefix("/images/")}
    refused = node.cinder(node.admin_token()).send("POST", "/volumes", json={"volume": volume})
    assert refused.status_code == 400 and "kodiak server import" in refused.text


@pytest.mark.long
def test_a_volume_that_starts_like_an_xz_file_is_uploaded_unchanged(new_node):
    node = new_node().up("--devices", 1, "--services", "image,volume")
    glance = node.glance(node.admin_token())
    cinder = node.cinder(node.admin_token())
    image = create(glance)
    assert put(glance, f"{image}/file", XZ, {"X-Kodiak-Unpack": "false"}).ok
    volume = cinder.create("/volumes", volume={"size": 1, "imageRef": image.removeprefix("/images/")})["id"]
    wait_until_available(cinder, "volume", volume)

    copy = cinder.create(f"/volumes/{volume}/action", **{"os-volume_upload_image": {"image_name": "copy"}})["image_id"]

    wait_until_available(cinder, "volume", volume)
    assert glance("GET", f"/images/{copy}/file", headers={"Range": f"bytes=0-{len(XZ) - 1}"}).content == XZ


@pytest.mark.parametrize(
    "disk_format, options", [FORMATS[0], *(pytest.param(*it, marks=pytest.mark.long) for it in FORMATS[1:])]
)
def test_each_format_is_served_as_a_raw_disk(glance, disk_format, options):
    image = create(glance, disk_format)
    assert glance.send("GET", f"{image}/raw").status_code == 400
    assert put(glance, f"{image}/file", convert(DISK, options)).ok
    assert glance("GET", f"{image}/raw").content == DISK


@pytest.mark.long
@pytest.mark.parametrize("disk_format, options", [*FORMATS, ("qcow2", "qcow2")])
def test_half_a_disk_file_is_refused(glance, disk_format, options):
    file = convert(random.Random(1).randbytes(6 << 20), options)
    assert put(glance, f"{create(glance, disk_format)}/file", file[: len(file) // 2]).status_code == 415


# Its last cluster is partial in every format, and compresses to about half.
ODD_DISK = random.Random(1).randbytes((1 << 19) + 4096).hex().encode()
COMPRESSED_QCOW2 = [("qcow2", "qcow2 -c"), ("qcow2", "qcow2 -c -o compression_type=zstd")]


@pytest.mark.parametrize("disk_format, options", [*FORMATS, *COMPRESSED_QCOW2])
def test_a_file_that_ends_inside_its_last_cluster_is_refused(glance, disk_format, options):
    file = convert(ODD_DISK, options)
    is_compressed = "-c" in options.split() or "streamOptimized" in options
    end = len(file.rstrip(b"\0")) if is_compressed else file.rindex(ODD_DISK[-512:]) + 512
    image = create(glance, disk_format)

    refused = put(glance, f"{image}/file", file[: end - 1024])

    # A fixed VHD has its only header at the end.
    assert refused.status_code == 415 and ("footer" if "fixed" in options else "truncated") in refused.text
    assert put(glance, f"{image}/file", file if "fixed" in options else file[:end]).ok
    assert glance("GET", f"{image}/raw").content == ODD_DISK


def test_a_qcow2_may_omit_the_zeros_that_end_its_last_cluster(glance, tmp_path):
    (tmp_path / "disk").write_bytes(convert(DISK, "qcow2").rstrip(b"\0"))
    run("qemu-img", "check", tmp_path / "disk")
    image = create(glance, "qcow2")
    assert put(glance, f"{image}/file", (tmp_path / "disk").read_bytes()).ok
    assert glance("GET", f"{image}/raw").content == DISK


def test_a_qcow2_must_have_each_allocated_subcluster(glance, tmp_path):
    run("qemu-img", "create", "-f", "qcow2", "-o", "extended_l2=on", tmp_path / "disk", "1M")
    run("qemu-io", "-c", "write -P 1 0 8k", tmp_path / "disk")
    file = (tmp_path / "disk").read_bytes()
    image = create(glance, "qcow2")
    assert "truncated" in put(glance, f"{image}/file", file[:-4096]).text
    assert put(glance, f"{image}/file", file).ok


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_qcow2_that_ends_before_or_inside_a_table_is_refused(glance, encrypted):
    file = bytearray(convert(bytes(1 << 20) + DISK, "qcow2"))
    crypt_method = 35
    file[crypt_method] = encrypted
    l1_table = int.from_bytes(file[40:48])
    l2_table = int.from_bytes(file[l1_table + 1 : l1_table + 8])
    image = create(glance, "qcow2")

    for end in 512, l1_table, l1_table + 4, l2_table, l2_table + 8:
        refused = put(glance, f"{image}/file", bytes(file[:end]))
        assert refused.status_code == 415 and "truncated" in refused.text, end
    assert put(glance, f"{image}/file", bytes(file)).ok


@pytest.mark.parametrize("disk_format", ["qcow2", "vdi", "vhd", "vhdx", "vmdk"])
def test_an_empty_disk_that_ends_with_its_table_is_complete(glance, tmp_path, disk_format):
    run("qemu-img", "create", "-f", "vpc" if disk_format == "vhd" else disk_format, tmp_path / "disk", "5G")
    assert put(glance, f"{create(glance, disk_format)}/file", (tmp_path / "disk").read_bytes()).ok


def test_a_refused_vmdk_gets_advice(glance):
    for declared, file, advice in [
        ("raw", convert(DISK), "Upload it with --disk-format vmdk"),
        ("vmdk", DISK, "-flat.vmdk file is a raw disk: upload it with --disk-format raw"),
        ("vmdk", b'# Disk DescriptorFile\nRW 256 VMFS "disk-flat.vmdk"\n', "qemu-img convert"),
    ]:
        refused = put(glance, f"{create(glance, declared)}/file", file)
        assert refused.status_code == 415 and advice in refused.text


def test_a_vmdk_may_have_a_name_in_a_windows_code_page(glance):
    before, after = convert(DISK).split(b'"disk"')
    assert put(glance, f"{create(glance, 'vmdk')}/file", before + '"Büro"'.encode("cp1252") + after).ok


def test_a_vhdx_that_was_not_closed_is_refused(glance):
    file = bytearray(convert(DISK, "vhdx"))
    log_id = 48
    for header in (64 << 10, 128 << 10):
        file[header + log_id] = 1
    assert "not closed cleanly" in put(glance, f"{create(glance, 'vhdx')}/file", bytes(file)).text
