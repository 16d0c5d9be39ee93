"""Turns on versioning and SSE-S3 for the benchmark's bucket, and checks that both take effect."""

import contextlib
import mmap
import random
from pathlib import Path

from driver import Driver, LoadFailed
from loads import SMALL_AND_LARGE
from signed import BUCKET, S3Endpoint

VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
ENCRYPTION = b"""<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>
<SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"""


def is_on_disk(folder: Path, body: bytes) -> bool:
    for path in filter(Path.is_file, folder.rglob("*")):
        # A store may delete files at any time, and empty files cannot be mapped.
        with (contextlib.suppress(FileNotFoundError, ValueError), path.open("rb") as file,
              mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents):
            if contents.find(body[:64]) >= 0:
                return True
    return False


def check(s3: S3Endpoint, folder: Path, configured: bool) -> None:
    for size in SMALL_AND_LARGE:
        path = f"/{BUCKET}/check-{configured}-{size}"
        body = random.Random(path).randbytes(size)
        s3.request("PUT", path, body)
        response = s3.request("GET", path)
        if response.body != body:
            raise LoadFailed(f"GET {path} returned other bytes than were written")
        found = {
            "has a version ID": response.headers.get("x-amz-version-id", "null") != "null",
            "reports SSE-S3": response.headers["x-amz-server-side-encryption"] == "AES256",
            "has no plaintext on disk": not is_on_disk(folder, body),
        }
        for claim, holds in found.items():
            if holds != configured:
                raise LoadFailed(f"'{path} {claim}' is {holds}, expected {configured}")


def configure(driver: Driver) -> None:
    s3 = S3Endpoint.read(driver.folder)
    # The control: the search must find the plaintext of an unencrypted object.
    check(s3, driver.folder, configured=False)
    s3.request("PUT", f"/{BUCKET}?versioning=", VERSIONING)
    s3.request("PUT", f"/{BUCKET}?encryption=", ENCRYPTION)
    check(s3, driver.folder, configured=True)
