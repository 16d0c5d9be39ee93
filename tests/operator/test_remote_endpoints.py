"""A remote with a self-signed certificate, whose bucket is in another region."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from self_signed import enable_tls, self_signed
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


@contextmanager
def serving(certificate):
    with HTTPServer(("127.0.0.1", 0), Redirect) as server:
        url = enable_tls(server, certificate)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield url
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
    untrusted = error(self_signed(root / "impostor.crt"), trusted=good)
    assert "not trusted" in untrusted and "ca_file" in untrusted and "OtherError" not in untrusted
    assert "Expired" in error(self_signed(root / "old.crt", days_left=-1))
    assert "not valid for name" in error(self_signed(root / "other.crt", address="127.0.0.2"))
