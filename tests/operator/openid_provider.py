"""An OpenID provider on loopback, whose responses a test sets."""

import base64
import http.server
import json
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from self_signed import enable_tls

DISCOVERY = "/.well-known/openid-configuration"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Key:
    def __init__(self) -> None:
        self.private = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        modulus = encode(self.private.public_key().public_numbers().n.to_bytes(256))
        self.jwks = {"keys": [{"kty": "future"}, {"kty": "RSA", "kid": "k", "n": modulus, "e": "AQAB"}]}

    def token(self, alg: str = "RS256", **claims: Any) -> str:
        """A claim that is None is left out."""
        claims = {"sub": "ada", "aud": "kodiak", "exp": int(time.time()) + 600, **claims}
        parts = {"alg": alg, "kid": "k"}, {name: value for name, value in claims.items() if value is not None}
        text = ".".join(encode(json.dumps(part).encode()) for part in parts)
        signature = b"" if alg == "none" else self.private.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{text}.{encode(signature)}"


class Provider(http.server.ThreadingHTTPServer):
    """`responses` maps a path to its JSON. A request for any other path has its connection closed."""

    def __init__(self, certificate: Path | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.key = f"http://127.0.0.1:{self.server_port}", Key()
        if certificate:
            self.url = enable_tls(self, certificate)
        self.form: dict[str, str] = {}
        self.reset()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def reset(self) -> None:
        paths = {"issuer": "", "jwks_uri": "/keys", "authorization_endpoint": "/auth", "token_endpoint": "/token"}
        discovery = {name: self.url + path for name, path in paths.items()}
        self.responses: dict[str, Any] = {DISCOVERY: discovery, "/keys": self.key.jwks}


class Handler(http.server.BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        if (body := self.server.responses.get(self.path)) is not None:
            content = json.dumps(body).encode()
            self.send_response(400 if "error" in body else 200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            with suppress(ConnectionError):
                self.wfile.write(content)

    def do_POST(self) -> None:
        self.server.form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        self.do_GET()
