"""Single S3 requests with Signature Version 4, for setup and checks."""

import base64
import hashlib
import hmac
import json
import ssl
import time
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import dataclass
from email.message import Message
from pathlib import Path

# The default bucket of kodiak-bench.
BUCKET = "kodiak-bench"


class RequestFailed(OSError):
    """The store responded with an error status."""


@dataclass(frozen=True)
class Response:
    headers: Message
    body: bytes


@dataclass(frozen=True)
class S3Endpoint:
    url: str
    access_key: str
    secret_key: str
    region: str
    ca_file: str | None = None

    @classmethod
    def read(cls, folder: Path) -> "S3Endpoint":
        endpoints = json.loads((folder / "endpoints.json").read_text())
        s3 = endpoints["s3"]
        return cls(s3["url"], s3["access_key"], s3["secret_key"], s3["region"], endpoints.get("ca_file"))

    @property
    def host(self) -> str:
        return urllib.parse.urlsplit(self.url).netloc

    def signed_headers(self, method: str, target: str, body: bytes, service: str = "s3") -> dict[str, str]:
        """The target must be in canonical form: escaped, with sorted parameters that each have a `=`."""
        path, _, query = target.partition("?")
        stamp, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
        headers = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode(), "content-type": "text/plain",
                   "host": self.host, "x-amz-content-sha256": digest, "x-amz-date": stamp}
        names, scope = ";".join(headers), f"{stamp[:8]}/{self.region}/{service}/aws4_request"
        canonical = "\n".join([method, path, query, *map(":".join, headers.items()), "", names, digest])
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
        signature = f"AWS4{self.secret_key}".encode()
        for part in *scope.split("/"), text:
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (f"AWS4-HMAC-SHA256 Credential={self.access_key}/{scope}, "
                                    f"SignedHeaders={names}, Signature={signature.hex()}")
        return headers

    def request(self, method: str, target: str, body: bytes = b"", service: str = "s3") -> Response:
        """Sends one request on a new connection. See `signed_headers` for the target's form."""
        headers = self.signed_headers(method, target, body, service)
        request = urllib.request.Request(self.url + target, body or None, headers, method=method)
        # Loading the certificate authorities takes longer than a request.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.url.startswith("https:"):
            context = ssl.create_default_context(cafile=self.ca_file)
        tls = urllib.request.HTTPSHandler(context=context)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({}), tls).open(request, timeout=30) as reply:
                return Response(reply.headers, reply.read())
        except urllib.error.HTTPError as error:
            raise RequestFailed(f"{method} {target} returned {error.code}: {error.read(300)!r}") from None
