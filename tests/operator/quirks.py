"""A mock of other S3 stores: a gateway in front of a Kodiak, whose requests and responses a test can change."""

import threading
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote, urlencode

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: dict
    body: bytes


@dataclass
class Response:
    status: int
    headers: dict
    body: bytes


def error(status, code, message=""):
    return Response(status, {}, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())


def lowercase(headers):
    return {name.lower(): value for name, value in headers.items()}


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        parameters = dict(parse_qsl(query, keep_blank_values=True))
        response = self.server.quirk(Request(self.command, path, parameters, lowercase(self.headers), body))

        if self.command != "HEAD" and "content-length" in response.headers:
            response.headers["content-length"] = len(response.body)
        self.send_response_only(response.status)
        for name, value in response.headers.items():
            if name not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve


class Gateway(ThreadingHTTPServer):
    """`quirk` turns a request into a response, usually with the help of `forward`."""

    request_queue_size = 128

    def __init__(self, store):
        super().__init__(("127.0.0.1", 0), Handler)
        self.store = store
        self.keys = store.keys
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.quirk = self.forward
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def forward(self, request, as_kodiak=False):
        """Leaves out Kodiak's own parameters, as another store would. `as_kodiak` keeps them and the signature."""
        query = {name: value for name, value in request.query.items() if as_kodiak or not name.startswith("kodiak-")}
        target = f"{request.path}?{urlencode(query, quote_via=quote)}".rstrip("?")
        headers = {name: value for name, value in request.headers.items() if name != "host"}
        signed = AWSRequest(request.method, self.store.url + target, headers, request.body)
        S3SigV4Auth(Credentials(*self.keys), "s3", "us-east-1").add_auth(signed)
        sent = request.headers if as_kodiak else dict(signed.headers)

        connection = HTTPConnection(self.store.address)
        try:
            connection.request(request.method, target, request.body or None, sent)
            response = connection.getresponse()
            return Response(response.status, lowercase(response.headers), response.read())
        finally:
            connection.close()
