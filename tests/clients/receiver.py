"""An HTTP server that stands for the application behind a webhook."""

import dataclasses
import http.server
import json
import threading
from typing import Any


@dataclasses.dataclass
class Request:
    sender: str
    path: str
    headers: dict[str, str]
    message: dict[str, Any]
    status: int


class Receiver(http.server.ThreadingHTTPServer):
    """Records each POST. It responds with 204, or with the status that `statuses` has for the path."""

    request_queue_size = 128

    def __init__(self, host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), Handler)
        self.url = f"http://{host}:{self.server_port}"
        self.requests: list[Request] = []
        self.statuses: dict[str, int] = {}
        #: Requests to /hanging get no response until this is set.
        self.released = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.released.set()
        self.shutdown()
        self.server_close()

    def records(self, bucket: str) -> list[dict[str, Any]]:
        """The accepted events of a bucket."""
        accepted = [request.message for request in list(self.requests) if request.status < 300]
        records = [record for message in accepted for record in message.get("Records", [])]
        return [record for record in records if record["s3"]["bucket"]["name"] == bucket]

    def keys(self, bucket: str) -> set[str]:
        return {record["s3"]["object"]["key"] for record in self.records(bucket)}


class Handler(http.server.BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.statuses.get(self.path, 204)
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append(Request(self.client_address[0], self.path, headers, message, status))
        if self.path == "/hanging":
            self.server.released.wait()
        self.send_response(status)
        self.send_header("Location", "/redirected")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass
