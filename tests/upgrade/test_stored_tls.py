"""Clients that trusted a release's certificate authority still trust the node."""

import socket
import ssl
from urllib.parse import urlsplit

import pytest
from harness.system import TIMEOUT

#: OpenSSL's flag that skips the check of the validity period, which the test makes by the nodes' clock instead.
X509_V_FLAG_NO_CHECK_TIME = 0x200000


@pytest.mark.stores("authority")
def test_listeners_have_a_certificate_of_the_stored_authority(client, deployment, manifest):
    context = ssl.create_default_context(cadata=manifest["authority"])
    context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
    for url in map(urlsplit, (client.s3.meta.endpoint_url, client.identity.url, client.glance().url)):
        assert url.scheme == "https"
        connection = socket.create_connection((url.hostname, url.port), TIMEOUT)
        with context.wrap_socket(connection, server_hostname=url.hostname) as secured:
            start, end = (ssl.cert_time_to_seconds(secured.getpeercert()[it]) for it in ("notBefore", "notAfter"))
        assert start < deployment.first.clock.now().timestamp() < end
