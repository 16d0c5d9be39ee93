"""Certificates, connections and configuration changes for the HTTPS and reverse proxy tests."""

import contextlib
import datetime
import http.client
import ipaddress
import os
import signal
import socket
import ssl
import urllib.parse

import boto3
import botocore.config
from conftest import PATIENCE, Store, down, until, up
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PEM = serialization.Encoding.PEM


class Pair:
    """A key and a certificate for `host`, or an authority if `host` is None."""

    def __init__(self, name, issuer=None, host=None, key=None, days=(-1, 50)):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        issuer = issuer or self
        begins, ends = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=day) for day in days)
        public = self.key.public_key()
        builder = x509.CertificateBuilder(issuer.name, self.name, public, x509.random_serial_number(), begins, ends)
        builder = builder.add_extension(x509.BasicConstraints(host is None, None), critical=True)
        if host:
            named = x509.IPAddress(ipaddress.ip_address(host)) if host[0].isdigit() else x509.DNSName(host)
            builder = builder.add_extension(x509.SubjectAlternativeName([named]), critical=False)
        self.certificate = builder.sign(issuer.key, hashes.SHA256())
        self.pem = self.certificate.public_bytes(PEM)

    def key_pem(self, form=serialization.PrivateFormat.PKCS8, password=None):
        encryption = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
        return self.key.private_bytes(PEM, form, encryption)


@contextlib.contextmanager
def started(data, *arguments, **options):
    store = Store(data, up(data, *arguments, **options))
    try:
        yield store
    finally:
        down(data)


def create(data, settings, *arguments):
    """Creates a stopped store with these further sections."""
    with started(data, "--devices", 1, *arguments):
        pass
    with (data / "kodiak.toml").open("a") as file:
        file.write("\n" + settings)


def address(url):
    parts = urllib.parse.urlsplit(url)
    return parts.hostname, parts.port


def served_certificate(url, context=None, name="localhost"):
    """The certificate that a new connection gets. It is verified only if a context is given."""
    if context is None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection(address(url), PATIENCE) as raw, context.wrap_socket(raw, server_hostname=name) as tls:
        return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True))


def hang_up(store, expected):
    """Sends SIGHUP, and waits for one more log line with the expected text."""
    log = store.data / "kodiak.log"
    before = log.read_text().count(expected)
    os.kill(store.endpoints["pid"], signal.SIGHUP)
    until(lambda: log.read_text().count(expected) > before, f"not logged: {expected}")


def s3_client(store, url=None, verify=None, **config):
    s3 = store.endpoints["s3"]
    return boto3.client(
        "s3",
        endpoint_url=url or s3["url"],
        aws_access_key_id=s3["access_key"],
        aws_secret_access_key=s3["secret_key"],
        region_name=s3["region"],
        verify=verify or store.endpoints.get("ca_file"),
        config=botocore.config.Config(signature_version="s3v4", **config),
    )


def send(url, method="GET", headers=None, body=None, source="127.0.0.1", ca_file=None):
    """Sends one request from a loopback address. The response has its body in `text`."""
    parts, options = urllib.parse.urlsplit(url), {"source_address": (source, 0), "timeout": PATIENCE}
    if parts.scheme == "https":
        context = ssl.create_default_context(cafile=ca_file)
        connection = http.client.HTTPSConnection(parts.netloc, context=context, **options)
    else:
        connection = http.client.HTTPConnection(parts.netloc, **options)
    with contextlib.closing(connection):
        connection.request(method, parts.path + (f"?{parts.query}" if parts.query else ""), body, headers or {})
        response = connection.getresponse()
        response.text = response.read().decode()
        return response


def swift_login(store):
    return {"X-Auth-User": store.endpoints["swift"]["user"], "X-Auth-Key": store.endpoints["swift"]["key"]}


def dashboard_login(store, headers, **options):
    login = store.endpoints["identity"]
    form = urllib.parse.urlencode({"user": login["user"], "password": login["password"], "domain": "Default"})
    headers = {"Content-Type": "application/x-www-form-urlencoded", **headers}
    return send(store.endpoints["dashboard"] + "/login", "POST", headers, form, **options)


def access_line(store, request_id):
    """The fields of a request's only line in the access log."""

    def lines():
        text = (store.data / "kodiak.log").read_text()
        return [line for line in text.splitlines() if f"kodiak::access: id={request_id} " in line and "took=" in line]

    until(lines, f"request {request_id} was not logged")
    [line] = lines()
    return {name: value.strip('"') for name, _, value in (word.partition("=") for word in line.split())}
