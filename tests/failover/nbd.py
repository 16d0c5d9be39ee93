"""A minimal NBD client. Unlike QEMU's it never reconnects, and it reports the result of each flush."""

import os
import socket
import struct
from pathlib import Path

from .machine import Machine

GREETING = b"NBDMAGICIHAVEOPT"
FIXED_NEWSTYLE_WITHOUT_ZEROES = 3
OPTION_EXPORT_NAME = 1
REQUEST_MAGIC = 0x25609513
READ, WRITE, FLUSH = 0, 1, 3


class Disk:
    """A connection to a Unix socket of a machine. Like a guest's, it is not affected by that machine's network."""

    def __init__(self, machine: Machine, path: Path, export: str, timeout: float) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(timeout)
        try:
            self._connect(machine, path)
            self._negotiate(export.encode())
        except OSError:
            self.close()
            raise

    def read(self, offset: int, length: int) -> bytes:
        self._request(READ, offset, length)
        return self._receive(length)

    def write(self, offset: int, data: bytes) -> None:
        self._request(WRITE, offset, len(data), data)

    def flush(self) -> None:
        self._request(FLUSH, 0, 0)

    def set_timeout(self, seconds: float) -> None:
        self._socket.settimeout(seconds)

    def close(self) -> None:
        self._socket.close()

    def _connect(self, machine: Machine, path: Path) -> None:
        # A link's target is a path on the machine.
        while machine.path(path).is_symlink():
            path = path.parent / machine.path(path).readlink()
        # The whole path may be too long for a socket's address.
        file = os.open(machine.path(path), os.O_PATH)
        try:
            self._socket.connect(f"/proc/self/fd/{file}")
        finally:
            os.close(file)

    def _negotiate(self, export: bytes) -> None:
        if not self._receive(len(GREETING) + 2).startswith(GREETING):
            raise OSError("not an NBD server")
        option = struct.pack(">I8sII", FIXED_NEWSTYLE_WITHOUT_ZEROES, b"IHAVEOPT", OPTION_EXPORT_NAME, len(export))
        self._socket.sendall(option + export)
        self._receive(struct.calcsize(">QH"))

    def _request(self, command: int, offset: int, length: int, data: bytes = b"") -> None:
        self._socket.sendall(struct.pack(">IHHQQI", REQUEST_MAGIC, 0, command, 0, offset, length) + data)
        _, error, _ = struct.unpack(">IIQ", self._receive(16))
        if error:
            raise OSError(error, f"NBD command {command} failed")

    def _receive(self, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            if not (part := self._socket.recv(length - len(data))):
                raise ConnectionResetError("the NBD server closed the connection")
            data += part
        return bytes(data)
