"""A TCP relay on loopback that imitates network and database failures."""

import socket
import threading
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Self
from urllib.parse import parse_qs, urlsplit


@dataclass(eq=False)
class _Link:
    client: socket.socket
    server: socket.socket | None = None
    abandoned: bool = False
    closed: bool = False

    def close(self) -> None:
        self.closed = True
        for end in filter(None, (self.client, self.server)):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


class Relay:
    """Forwards 127.0.0.1:`self.port` to `host`:`port`.

    A `host` that starts with a slash is the folder of PostgreSQL's Unix socket.
    """

    def __init__(self, host: str, port: int) -> None:
        self._target = (host, port)
        self._changed = threading.Condition()
        self._links: set[_Link] = set()
        self._silent = False
        self._trigger: bytes | None = None
        self._listener: socket.socket | None = None
        # Keeps the port reserved while nothing listens on it.
        self._reservation = _bind(0)
        self.port: int = self._reservation.getsockname()[1]
        self.triggered = threading.Event()
        self.url = ""
        self.resume()

    @classmethod
    def to_database(cls, url: str) -> Self:
        """A relay to the PostgreSQL server of `url`. Its `url` names the same database through the relay."""
        parts = urlsplit(url)
        relay = cls(parse_qs(parts.query).get("host", [parts.hostname or ""])[0], parts.port or 5432)
        relay.url = f"postgres://{parts.username}@127.0.0.1:{relay.port}{parts.path}"
        return relay

    def silence(self) -> None:
        """Forwards nothing and closes nothing, as a network partition does."""
        with self._changed:
            self._silent = True

    def silence_after(self, marker: bytes) -> None:
        """Goes silent right after a client has sent `marker` to the server, and sets `triggered`."""
        with self._changed:
            self.triggered.clear()
            self._trigger = marker

    def abandon(self) -> None:
        """Silences the current connections for good, as a firewall that lost its state does."""
        with self._changed:
            for link in self._links:
                link.abandoned = True

    def refuse(self) -> None:
        """Closes all connections and refuses new ones, as a stopped server does."""
        with self._changed:
            if self._listener:
                self._listener.shutdown(socket.SHUT_RDWR)
                self._listener.close()
                self._listener = None
            for link in self._links:
                link.close()
            self._links.clear()
            self._changed.notify_all()

    def resume(self) -> None:
        """Ends `silence` and `refuse`. Data that was held back is delivered."""
        with self._changed:
            self._silent = False
            if not self._listener:
                self._listener = _bind(self.port)
                self._listener.listen(128)
                threading.Thread(target=self._accept, args=(self._listener,), daemon=True).start()
            self._changed.notify_all()

    def close(self) -> None:
        """Closes all connections and releases the port."""
        self.refuse()
        self._reservation.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                link = _Link(listener.accept()[0])
                with self._changed:
                    if self._listener is not listener:
                        link.close()
                        return
                    self._links.add(link)
                threading.Thread(target=self._serve, args=(link,), daemon=True).start()

    def _serve(self, link: _Link) -> None:
        with suppress(OSError):
            link.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._wait_until_open(link)
            link.server = _connect(*self._target)
            threading.Thread(target=self._copy, args=(link, link.server, link.client), daemon=True).start()
            self._copy(link, link.client, link.server)
        self._remove(link)

    def _copy(self, link: _Link, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                self._wait_until_open(link)
                with self._changed:
                    if source is link.client and self._trigger and self._trigger in data:
                        self._silent, self._trigger = True, None
                        self.triggered.set()
                sink.sendall(data)
        # A silent network does not deliver the end of a connection either.
        self._wait_until_open(link)
        self._remove(link)

    def _wait_until_open(self, link: _Link) -> None:
        with self._changed:
            self._changed.wait_for(lambda: link.closed or not (self._silent or link.abandoned))

    def _remove(self, link: _Link) -> None:
        with self._changed:
            link.close()
            self._links.discard(link)
            self._changed.notify_all()


def _bind(port: int) -> socket.socket:
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("127.0.0.1", port))
    return bound


def _connect(host: str, port: int) -> socket.socket:
    if host.startswith("/"):
        server = socket.socket(socket.AF_UNIX)
        try:
            server.connect(f"{host}/.s.PGSQL.{port}")
        except OSError:
            server.close()
            raise
        return server
    server = socket.create_connection((host, port))
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server
