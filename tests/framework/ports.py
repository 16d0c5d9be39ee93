"""Loopback ports that no other test uses."""

import socket

#: An address for which Kodiak picks a free port. `Node.endpoints` tells which one, and a restart picks another.
FREE_PORT = "127.0.0.1:0"


class ReservedPort:
    """A port that is known before its server starts, and that stays the same across restarts.

    The socket is bound but does not listen. The kernel therefore gives the port to no other program that asks for a
    free one, while a server that sets SO_REUSEADDR, as Kodiak does, can still listen on it.
    """

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind(("127.0.0.1", 0))

        self.number: int = self._socket.getsockname()[1]
        self.address = f"127.0.0.1:{self.number}"

    def __enter__(self) -> "ReservedPort":
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()
