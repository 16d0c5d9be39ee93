"""Creates Cinder resources, and reads and writes volumes over NBD with qemu-io."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from .client import Api
from .system import run, wait_until


class Extent(NamedTuple):
    """A range of a disk in which every byte has the same value."""

    offset: int
    length: int
    byte: int

    def zeroed(self) -> "Extent":
        return self._replace(byte=0)


def create(cinder: Api, kind: str, **fields: Any) -> str:
    """Creates a volume, snapshot or backup and returns its ID once it is available."""
    resource_id: str = cinder.create(f"/{kind}s", **{kind: fields})["id"]
    _wait_until_available(cinder, kind, resource_id)
    return resource_id


def write(cinder: Api, volume_id: str, extents: Iterable[Extent]) -> None:
    _qemu_io(cinder, volume_id, "write", extents)


def assert_contains(cinder: Api, volume_id: str, extents: Iterable[Extent]) -> None:
    """qemu-io exits with an error if any byte differs."""
    _qemu_io(cinder, volume_id, "read", extents)


def attach(cinder: Api, volume_id: str) -> Any:
    return cinder.create("/attachments", attachment={"volume_uuid": volume_id, "connector": {"host": "test"}})


def detach(cinder: Api, volume_id: str, attachment_id: str) -> None:
    cinder("DELETE", f"/attachments/{attachment_id}")
    _wait_until_available(cinder, "volume", volume_id)


def transfer(attachment: Any, verb: str, extents: Iterable[Extent]) -> None:
    """`write` flushes each extent, and `read` fails if any byte differs."""
    url = "nbd+unix:///{export}?socket={socket}".format_map(attachment["connection_info"])
    commands = [f"--cmd={verb} -q -P {byte} {offset} {length}" for offset, length, byte in extents]
    run("qemu-io", "--format=raw", *commands, url)


def _qemu_io(cinder: Api, volume_id: str, verb: str, extents: Iterable[Extent]) -> None:
    attachment = attach(cinder, volume_id)
    try:
        transfer(attachment, verb, extents)
    finally:
        detach(cinder, volume_id, attachment["id"])


def _wait_until_available(cinder: Api, kind: str, resource_id: str) -> None:
    def available() -> bool:
        status: str = cinder("GET", f"/{kind}s/{resource_id}").json()[kind]["status"]
        if status.startswith("error"):
            raise RuntimeError(f"{kind} {resource_id} has status {status}")
        return status == "available"

    wait_until(f"{kind} {resource_id} is available", available)
