"""What a cloud stores, and how to read all of it back."""

import base64
import hashlib
import random
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import requests
from clients import Clients

#: Inside the record, and in blocks.
SIZES = {"small": 1000, "large": 300_000}
ENCRYPTED = {"X-Amz-Server-Side-Encryption": "AES256"}
LOCKED = {"X-Amz-Object-Lock-Mode": "COMPLIANCE", "X-Amz-Object-Lock-Retain-Until-Date": "2100-01-01T00:00:00Z"}
#: The storage policy that each cloud gets between the two rounds of writes.
SECOND_POLICY = "second"
#: How a client learns that a request has failed. `Api` and `wait_until` raise AssertionError.
REQUEST_ERRORS = (AssertionError, requests.RequestException, subprocess.TimeoutExpired)


class WrongResponse(Exception):
    """A response that a client would believe: other bytes, or a false "not found"."""


@dataclass
class Reading:
    """What went wrong, by the name of the item."""

    wrong: dict[str, str] = field(default_factory=dict)
    unavailable: dict[str, str] = field(default_factory=dict)

    @property
    def failures(self) -> dict[str, str]:
        return self.wrong | self.unavailable


class Contents:
    """Everything that a cloud has acknowledged. Each item is a function that reads it and compares."""

    def __init__(self, seed: int) -> None:
        self.items: dict[str, Callable[[Clients], None]] = {}
        self._random = random.Random(seed)
        self._volume = ""

    def read(self, clients: Clients, names: Iterable[str]) -> Reading:
        reading = Reading()

        def read_one(name: str) -> None:
            try:
                self.items[name](clients)
            except WrongResponse as error:
                reading.wrong[name] = str(error)
            except REQUEST_ERRORS as error:
                reading.unavailable[name] = str(error)

        # In parallel, because each read may wait for its timeout.
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(read_one, names))
        return reading

    def write_first(self, clients: Clients) -> None:
        """Writes what an older copy of a file knows about."""
        clients.swift("PUT", "/plain")
        clients.s3("PUT", "/locked", headers={"X-Amz-Bucket-Object-Lock-Enabled": "true"}).raise_for_status()
        clients.swift("PUT", "/later")

        self._write_objects(clients, "old")
        for kind, size in SIZES.items():
            self.put(clients, f"/plain/replaced-{kind}", size)
            self.put(clients, f"/plain/deleted-{kind}", size)

        self._write_image(clients, "old")
        self._volume = clients.create("volume", size=1)
        self._write_volume(clients, "old")

    def write_second(self, clients: Clients) -> None:
        """Adds, replaces and deletes, so that an older copy is wrong in each of these ways."""
        clients.swift("PUT", "/second", headers={"X-Storage-Policy": SECOND_POLICY})
        self._write_objects(clients, "new")
        for kind, size in SIZES.items():
            self.put(clients, f"/second/{kind}", size)
            self.put(clients, f"/plain/replaced-{kind}", size)
            clients.swift("DELETE", f"/plain/deleted-{kind}")
            self._expect(f"/plain/deleted-{kind}", None)

        keys = sorted(name.removeprefix("S3 /plain/") for name in self.items if name.startswith("S3 /plain/"))
        self.items["the listing"] = partial(read_listing, [key for key in keys if not key.startswith("deleted")])

        self._write_image(clients, "new")
        self._write_volume(clients, "new")

    def put(self, clients: Clients, path: str, size: int, headers: dict[str, str] | None = None) -> None:
        data = self._random.randbytes(size)
        digest = {"Content-MD5": base64.b64encode(hashlib.md5(data).digest()).decode()}
        response = clients.s3("PUT", path, data, headers=digest | (headers or {}))
        response.raise_for_status()

        self._expect(path, data)
        if version := response.headers.get("X-Amz-Version-Id"):
            self.items[f"S3 {path} version {version}"] = partial(read_s3, f"{path}?versionId={version}", data)

    def _expect(self, path: str, data: bytes | None) -> None:
        self.items[f"S3 {path}"] = partial(read_s3, path, data)
        self.items[f"Swift {path}"] = partial(read_swift, path, data)

    def _write_objects(self, clients: Clients, age: str) -> None:
        for kind, size in SIZES.items():
            self.put(clients, f"/plain/{age}-{kind}", size)
            self.put(clients, f"/plain/{age}-encrypted-{kind}", size, ENCRYPTED)
            self.put(clients, f"/locked/{kind}", size, LOCKED)

    def _write_image(self, clients: Clients, age: str) -> None:
        data = self._random.randbytes(SIZES["large"])
        image = clients.glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
        clients.glance("PUT", f"/images/{image}/file", data=data, headers={"Content-Type": "application/octet-stream"})
        self.items[f"the {age} image"] = partial(read_image, image, data)

    def _write_volume(self, clients: Clients, age: str) -> None:
        pattern = f"-P {self._random.randrange(1, 256)} 0 300k"
        clients.qemu_io(self._volume, f"write {pattern}", "flush").check_returncode()
        self.items["the volume"] = partial(read_volume, self._volume, pattern)

        backup = clients.create("backup", volume_id=self._volume)
        self.items[f"the {age} backup"] = partial(read_backup, backup, pattern)


def compare(response: requests.Response, expected: bytes | None) -> None:
    """`None` stands for a deleted object. A download that is cut off must have been right until then."""
    if response.status_code == 404:
        if expected is not None:
            raise WrongResponse("false 404")
        return
    assert response.ok, f"{response.status_code} {response.text[:200]}"
    if expected is None:
        raise WrongResponse("a deleted object is back")

    received = b""
    for piece in response.iter_content(1 << 16):
        received += piece
        if not expected.startswith(received):
            break
    if received != expected:
        raise WrongResponse(f"{response.status_code} with wrong bytes")


def read_s3(path: str, data: bytes | None, clients: Clients) -> None:
    compare(clients.s3("GET", path, stream=True), data)


def read_swift(path: str, data: bytes | None, clients: Clients) -> None:
    compare(clients.swift.send("GET", path, stream=True, timeout=clients.timeout), data)


def read_listing(keys: list[str], clients: Clients) -> None:
    read_swift("/plain", "".join(f"{key}\n" for key in keys).encode(), clients)


def read_image(image: str, data: bytes, clients: Clients) -> None:
    compare(clients.glance.send("GET", f"/images/{image}/file", stream=True, timeout=clients.timeout), data)


def expect_to_exist(clients: Clients, path: str) -> None:
    if clients.cinder.send("GET", path, timeout=clients.timeout).status_code == 404:
        raise WrongResponse("false 404")


def read_volume(volume: str, pattern: str, clients: Clients) -> None:
    expect_to_exist(clients, f"/volumes/{volume}")
    done = clients.qemu_io(volume, f"read {pattern}")
    if "Pattern verification failed" in done.stdout:
        raise WrongResponse("wrong bytes")
    assert done.returncode == 0, done.stdout + done.stderr


def read_backup(backup: str, pattern: str, clients: Clients) -> None:
    expect_to_exist(clients, f"/backups/{backup}")
    volume = clients.cinder("POST", f"/backups/{backup}/restore", json={"restore": {}}).json()["restore"]["volume_id"]
    try:
        read_volume(clients.wait_until_available("volume", volume), pattern, clients)
    finally:
        clients.cinder.send("DELETE", f"/volumes/{volume}")
