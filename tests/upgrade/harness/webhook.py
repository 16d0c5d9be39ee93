"""The server that receives a fixture's event notifications."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

#: In the private network namespace.
ADDRESS = ("127.0.0.20", 9000)


@contextmanager
def receive_events() -> Iterator[dict[str, Any]]:
    """Yields the events that have arrived, by ID. Each has its request's `Authorization` header as a further key."""
    events: dict[str, Any] = {}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            [record] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Records"]
            events[self.headers["X-Kodiak-Event-Id"]] = {**record, "Authorization": self.headers["Authorization"]}
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(ADDRESS, Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield events
        finally:
            server.shutdown()
