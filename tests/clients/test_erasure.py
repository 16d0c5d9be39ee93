"""A store with an erasure-coded storage policy: 4+2 on six devices."""

import functools
import random
import subprocess

import boto3
import pytest
import swiftclient
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import KODIAK, down, kodiak, until, up

BLOCK = 4 << 20
FRAGMENT = BLOCK // 4


@pytest.fixture(scope="module")
def erasure(tmp_path_factory):
    """The data folder, a Swift connection and an S3 client of such a store."""
    data = tmp_path_factory.mktemp("erasure") / "data"
    start = lambda: up(data, "--devices", "6", "--replicas", "3")
    start()
    down(data)
    ring = data / "rings/object-1.ring"
    kodiak("ring", "create", ring, "--part-power", "8", "--replicas", "6")
    for number in range(1, 7):
        kodiak("ring", "add", ring, "--node", "local", "--device", f"d{number}")
    kodiak("ring", "rebalance", ring)
    config = data / "kodiak.toml"
    text = config.read_text()
    text = text.replace('"rings/object-0.ring"', '"rings/object-0.ring", "rings/object-1.ring"')
    protection = 'protection = ["replicated", { erasure = "4+2" }]'
    text = text.replace("object_rings = ", f"{protection}\nobject_rings = ", 1)
    assert protection in text
    config.write_text(text.replace('["Policy-0"]', '["plain", "coded"]'))
    endpoints = start()
    swift, s3 = endpoints["swift"], endpoints["s3"]
    connection = swiftclient.Connection(authurl=swift["auth_url"], user=swift["user"], key=swift["key"], retries=0)
    connection.put_container("coded", headers={"X-Storage-Policy": "coded"})
    client = boto3.client(
        "s3", endpoint_url=s3["url"], region_name=s3["region"],
        aws_access_key_id=s3["access_key"], aws_secret_access_key=s3["secret_key"],
        config=Config(s3={"addressing_style": "path"}, retries={"max_attempts": 0}),
    )
    yield data, connection, client
    down(data)


@pytest.mark.parametrize("size", [0, 1, 300_000, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 12_345])
def test_objects_and_their_ranges_are_whole(erasure, size):
    _, swift, _ = erasure
    content = random.Random(size).randbytes(size)
    swift.put_object("coded", f"o{size}", content)
    assert swift.get_object("coded", f"o{size}")[1] == content
    draw = random.Random(size + 1)
    edges = [edge for edge in (FRAGMENT, 2 * FRAGMENT, BLOCK, BLOCK + FRAGMENT) if edge < size]
    for middle in edges + [draw.randrange(size) for _ in range(5 if size else 0)]:
        begin, end = max(0, middle - draw.randrange(1, 100_000)), min(size - 1, middle + draw.randrange(100_000))
        got = swift.get_object("coded", f"o{size}", headers={"Range": f"bytes={begin}-{end}"})[1]
        assert got == content[begin:end + 1], (begin, end)


def test_multipart_uploads_and_copies_between_policies(erasure):
    _, swift, s3 = erasure
    parts = [random.Random(number).randbytes(5 << 20) for number in range(2)] + [b"end"]
    upload = s3.create_multipart_upload(Bucket="coded", Key="parts")["UploadId"]
    done = []
    for number, part in enumerate(parts, 1):
        etag = s3.upload_part(Bucket="coded", Key="parts", UploadId=upload, PartNumber=number, Body=part)["ETag"]
        done.append({"PartNumber": number, "ETag": etag})
    s3.complete_multipart_upload(
        Bucket="coded", Key="parts", UploadId=upload, MultipartUpload={"Parts": done}
    )
    swift.put_container("plain", headers={"X-Storage-Policy": "plain"})
    s3.copy_object(Bucket="plain", Key="copy", CopySource="coded/parts")
    s3.copy_object(Bucket="coded", Key="back", CopySource="plain/copy")
    for bucket, key in (("coded", "parts"), ("plain", "copy"), ("coded", "back")):
        assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == b"".join(parts)


def test_s3_knows_a_policy_as_a_storage_class(erasure):
    _, swift, s3 = erasure
    region = s3.meta.region_name
    s3.create_bucket(Bucket="by-location", CreateBucketConfiguration={"LocationConstraint": f"{region}:coded"})
    assert swift.head_container("by-location")["x-storage-policy"] == "coded"
    s3.put_object(Bucket="by-location", Key="o", Body=b"x", StorageClass="CODED")
    s3.put_object(Bucket="by-location", Key="unasked", Body=b"x", StorageClass="STANDARD")
    assert s3.head_object(Bucket="by-location", Key="o")["StorageClass"] == "CODED"
    assert {o["StorageClass"] for o in s3.list_objects_v2(Bucket="by-location")["Contents"]} == {"CODED"}
    s3.create_bucket(Bucket="by-default")
    assert swift.head_container("by-default")["x-storage-policy"] == "plain"
    s3.put_object(Bucket="by-default", Key="o", Body=b"x", StorageClass="CODED")
    assert s3.head_object(Bucket="by-default", Key="o")["StorageClass"] == "CODED"
    with pytest.raises(ClientError, match="InvalidStorageClass"):
        s3.put_object(Bucket="by-default", Key="o", Body=b"x", StorageClass="OTHER")
    with pytest.raises(ClientError, match="InvalidLocationConstraint"):
        s3.create_bucket(Bucket="nowhere", CreateBucketConfiguration={"LocationConstraint": f"{region}:other"})


def flip(data, content):
    """Flips a byte of this content wherever a device holds it; on how many."""
    found = 0
    for volume in data.glob("d*/volumes/*"):
        at = volume.read_bytes().find(content)
        if at >= 0:
            found += 1
            with volume.open("r+b") as file:
                file.seek(at)
                file.write(bytes([content[0] ^ 1]))
    return found


def store_and_damage(erasure, name, fragments):
    """Damages the first fragments of a new object before any read, because a read starts their repair."""
    data, swift, _ = erasure
    content = random.Random(name).randbytes(BLOCK)
    swift.put_object("coded", name, content)
    # The last fragment is written after the answer.
    heads = [content[at:at + 64] for at in range(0, BLOCK, FRAGMENT)]
    until(lambda: all(any(head in volume.read_bytes() for volume in data.glob("d*/volumes/*")) for head in heads))
    for head in heads[:fragments]:
        assert flip(data, head) == 1
    return content


def test_as_many_damaged_fragments_as_there_is_parity_are_rebuilt_and_one_more_is_an_error(erasure):
    _, swift, _ = erasure

    def is_readable(name, expected, **headers):
        try:
            got = swift.get_object("coded", name, headers=headers)[1]
        except Exception:  # If the last fragment is parity, only this shows that it is still on its way.
            return False
        assert got == expected
        return True

    for fragments in 1, 2:
        whole, part = f"damaged-{fragments}", f"damaged-range-{fragments}"
        until(functools.partial(is_readable, whole, store_and_damage(erasure, whole, fragments)))
        content = store_and_damage(erasure, part, fragments)
        until(functools.partial(is_readable, part, content[10:21], Range="bytes=10-20"))

    content = store_and_damage(erasure, "damaged", 3)
    with pytest.raises(swiftclient.ClientException) as caught:
        swift.get_object("coded", "damaged")
    assert caught.value.http_status == 500
    # What needs none of them is answered still.
    got = swift.get_object("coded", "damaged", headers={"Range": f"bytes={3 * FRAGMENT}-"})[1]
    assert got == content[3 * FRAGMENT:]


def test_a_code_that_does_not_fit_its_ring_is_refused(erasure):
    data, _, _ = erasure
    config = data / "wrong.toml"
    text = (data / "kodiak.toml").read_text()
    for wrong, message in (("4+3", "needs a ring of 7 replicas, but its ring has 6"), ("4", "invalid erasure code")):
        config.write_text(text.replace('"4+2"', f'"{wrong}"'))
        checked = subprocess.run([KODIAK, "config", "check", config], capture_output=True, text=True)
        assert checked.returncode != 0 and message in checked.stderr, checked.stderr


def test_encrypted_objects_and_their_ranges_are_whole(erasure):
    _, _, s3 = erasure
    for size in (1000, 100_000, BLOCK + 12_345):
        content = random.Random(size).randbytes(size)
        s3.put_object(Bucket="coded", Key="encrypted", Body=content, ServerSideEncryption="AES256")
        for begin in (0, size // 4 - 100, size - 1):
            got = s3.get_object(Bucket="coded", Key="encrypted", Range=f"bytes={begin}-")
            assert got["Body"].read() == content[begin:]
