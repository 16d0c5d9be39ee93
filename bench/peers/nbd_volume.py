"""Creates an `object` volume in a running Kodiak, and writes to it over NBD."""

import contextlib
import json
import socket
import struct
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from signed import RequestFailed, Response

TIMEOUT_SECONDS = 60
FIXED_NEWSTYLE_NO_ZEROES = 3
OPT_GO = 7
REP_ACK = 1
REP_ERROR = 1 << 31
REQUEST_MAGIC = 0x25609513
CMD_WRITE = 1
CMD_FLUSH = 3


class Volume:
    def __init__(self, stream: socket.socket, export: bytes) -> None:
        self.stream = stream
        # The greeting: two magic numbers and the server's flags.
        self.receive(18)
        option = struct.pack(">I", len(export)) + export + bytes(2)
        stream.sendall(struct.pack(">I8sII", FIXED_NEWSTYLE_NO_ZEROES, b"IHAVEOPT", OPT_GO, len(option)) + option)
        reply = None
        while reply != REP_ACK:
            _, _, reply, length = struct.unpack(">QIII", self.receive(20))
            message = self.receive(length)
            if reply & REP_ERROR:
                raise RequestFailed(f"the NBD server refused the export: {message!r}")

    def write(self, offset: int, data: bytes) -> None:
        self.command(CMD_WRITE, offset, data)

    def flush(self) -> None:
        self.command(CMD_FLUSH, 0, b"")

    def command(self, kind: int, offset: int, data: bytes) -> None:
        self.stream.sendall(struct.pack(">IHHQQI", REQUEST_MAGIC, 0, kind, 0, offset, len(data)) + data)
        _, error, _ = struct.unpack(">IIQ", self.receive(16))
        if error:
            raise RequestFailed(f"NBD error {error}")

    def receive(self, length: int) -> bytes:
        data = b""
        while len(data) < length:
            if not (more := self.stream.recv(length - len(data))):
                raise ConnectionError("the NBD server closed the connection")
            data += more
        return data


def call(url: str, body: object, headers: dict[str, str]) -> Response:
    data = json.dumps(body).encode() if body else None
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"} | headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_SECONDS) as reply:
        return Response(reply.headers, reply.read())


def log_in(login: dict[str, str]) -> str:
    domain = {"id": "default"}
    user = {"name": login["user"], "domain": domain, "password": login["password"]}
    scope = {"project": {"name": login["project"], "domain": domain}}
    body = {"auth": {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": scope}}
    return str(call(f"{login['auth_url']}/auth/tokens", body, {}).headers["X-Subject-Token"])


@contextlib.contextmanager
def attached(folder: Path) -> Iterator[Volume]:
    """A new volume of the store in `folder/endpoints.json`, served by the node that also receives the S3 requests."""
    endpoints = json.loads((folder / "endpoints.json").read_text())
    headers = {"X-Auth-Token": log_in(endpoints["identity"]), "OpenStack-API-Version": "volume 3.60"}

    def cinder(path: str, **body: object) -> Any:
        [resource] = json.loads(call(f"{endpoints['volume']}/v3/{path}", body, headers).body).values()
        return resource

    cinder("types", volume_type={"name": "quiet", "extra_specs": {"volume_backend_name": "store"}})
    volume = cinder("volumes", volume={"size": 1, "volume_type": "quiet"})["id"]
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (status := cinder(f"volumes/{volume}")["status"]) != "available":
        if status == "error" or time.monotonic() > deadline:
            raise RequestFailed(f"volume {volume} has the status {status!r} instead of 'available'")
        time.sleep(0.05)

    target = cinder("attachments", attachment={"volume_uuid": volume, "connector": {"host": "n1"}})["connection_info"]
    with socket.socket(socket.AF_UNIX) as stream:
        stream.settimeout(TIMEOUT_SECONDS)
        stream.connect(target["socket"])
        yield Volume(stream, target["export"].encode())
