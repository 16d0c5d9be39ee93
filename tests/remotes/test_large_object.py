"""An object that is too large for one PUT. Each store starts empty, and at most three copies exist at a time."""

import os
import random
import zlib

from framework import wait_until
from servers import to
from sites import B

MEBIBYTES = int(os.environ.get("KODIAK_LARGE_MIB", 5 * 1024 + 1))
PART_MEBIBYTES = 64
TIMEOUT = 1800


def upload(store, key):
    """Returns the CRC of the content."""
    place = B | {"Key": key}
    place["UploadId"] = store.s3.create_multipart_upload(**place)["UploadId"]
    block = random.Random(1).randbytes((1 << 20) - 8)
    parts, crc = [], 0
    for number, start in enumerate(range(0, MEBIBYTES, PART_MEBIBYTES), 1):
        body = b"".join(at.to_bytes(8) + block for at in range(start, min(start + PART_MEBIBYTES, MEBIBYTES)))
        crc = zlib.crc32(body, crc)
        part = store.s3.upload_part(**place, PartNumber=number, Body=body)
        parts.append({"PartNumber": number, "ETag": part["ETag"]})
    store.s3.complete_multipart_upload(**place, MultipartUpload={"Parts": parts})
    return crc


def crc_of(store, bucket, key):
    crc = 0
    for piece in store.s3.get_object(Bucket=bucket, Key=key)["Body"].iter_chunks(1 << 20):
        crc = zlib.crc32(piece, crc)
    return crc


def test_a_large_object_is_imported_and_replicated(remote, site, bucket):
    remote.create(bucket, versioned=remote.has_versioning)
    crc = upload(remote, "large")
    site.run(f"import start far/{bucket} --detach")
    wait_until("the copy has ended", lambda: site.report(bucket)["state"] != "copying", TIMEOUT, interval=1)
    site.run(f"import finish {bucket}")
    assert crc_of(site, bucket, "large") == crc
    if not remote.has_versioning:
        return

    replica = f"{bucket}-replica"
    remote.create(replica, versioned=True)
    site.replicate(to(replica))

    def is_pending():
        return site.s3.head_object(**B, Key="large")["ReplicationStatus"] == "PENDING"

    wait_until("the upload has ended", lambda: not is_pending(), TIMEOUT, interval=1)
    assert "1 by ETag" in site.run(f"replication verify {bucket}")
    assert crc_of(remote, replica, "large") == crc
    assert len(remote.versions(replica)["large"]) == 1
