"""An HTTP relay that leaves some downloads unanswered, which holds an import at a known point."""

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from .system import TIMEOUT


@contextmanager
def stalling_relay(listen: str, target: str, stalled_prefix: str) -> Iterator[None]:
    """Forwards GET and HEAD requests. A GET of an object whose path has the prefix waits until the relay stops."""
    stopping = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path.startswith(stalled_prefix) and "tagging" not in self.path:
                stopping.wait()
            else:
                self.forward()

        def do_HEAD(self) -> None:
            self.forward()

        def forward(self) -> None:
            with closing(http.client.HTTPConnection(target, timeout=TIMEOUT)) as connection:
                connection.request(self.command, self.path, headers=dict(self.headers))
                response = connection.getresponse()
                body = response.read()

            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    host, port = listen.split(":")
    with ThreadingHTTPServer((host, int(port)), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield
        finally:
            stopping.set()
            server.shutdown()
