"""A remote with a self-signed certificate, whose bucket is in another region."""

import ssl
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from sites import Site

pytestmark = pytest.mark.long


class Redirect(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(301)
        self.send_header("x-amz-bucket-region", "eu-west-1")
        body = b"<Error><Code>PermanentRedirect</Code><Message>Use the specified endpoint.</Message></Error>"
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def self_signed(path, address="127.0.0.1", days_left=1):
    """Writes a key and a certificate that is marked as a CA, as MinIO's `certgen` does."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=remote")
    end = datetime.now(UTC) + timedelta(days=days_left)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1)
        .not_valid_before(end - timedelta(days=10))
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))]), critical=False)
        .sign(key, SHA256())
    )
    path.write_bytes(certificate.public_bytes(Encoding.PEM))
    path.with_suffix(".key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return path


@contextmanager
def serving(certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    with HTTPServer(("127.0.0.1", 0), Redirect) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_only_the_listed_certificate_is_trusted_and_the_error_names_the_region(new_node, root):
    site = Site.standalone(new_node())

    def error(served, trusted=None):
        with serving(served) as url:
            site.connect(site, endpoint=url, ca_file=str(trusted or served))
            return site.fails("import start far/data --dry-run")

    good = self_signed(root / "good.crt")
    redirected = error(good)
    assert "in the region eu-west-1" in redirected and "Use the specified endpoint." in redirected
    assert "ca_file" in error(self_signed(root / "impostor.crt"), trusted=good)
    assert "Expired" in error(self_signed(root / "old.crt", days_left=-1))
    assert "not valid for name" in error(self_signed(root / "other.crt", address="127.0.0.2"))
