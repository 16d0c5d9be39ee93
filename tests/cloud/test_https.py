"""A server with a volume and a console in a cloud that serves only HTTPS."""

import socket
import ssl
from urllib.parse import parse_qs, urlsplit


def test_a_server_boots_and_its_console_opens_over_tls(cloud, monkeypatch):
    cloud.down()
    cloud.kodiak("up", "-d", "--tls")
    cloud.up()
    ca_file = cloud.endpoints["ca_file"]
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", ca_file)
    tenant = cloud.tenant("secure")
    guest = tenant.boot("web").ready()
    assert guest.attach(tenant.volume()) == "/dev/vdb"

    url = urlsplit(tenant.api.compute.create_server_remote_console(guest.id, protocol="vnc", type="novnc").url)
    assert url.scheme == "https"
    [path] = parse_qs(url.query)["path"]
    raw = socket.create_connection((url.hostname, url.port), timeout=60)
    with ssl.create_default_context(cafile=ca_file).wrap_socket(raw, server_hostname=url.hostname) as connection:
        connection.sendall(
            f"GET /{path} HTTP/1.1\r\nHost: {url.netloc}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n".encode())
        response = connection.makefile("rb")
        assert response.readline().split()[1] == b"101"
        while response.readline().strip():
            pass
        assert response.read(response.read(2)[1]) == b"RFB 003.008\n"
