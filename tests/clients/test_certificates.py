"""The operator's own certificate, reloading, and renewal by the local authority."""

import contextlib
import http.client
import shutil
import socket
import ssl
import subprocess

import pytest
import requests
import urllib3
from conftest import KODIAK, PATIENCE, kodiak
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from tls_support import Pair, address, create, hang_up, s3_client, served_certificate, started

TRADITIONAL = serialization.PrivateFormat.TraditionalOpenSSL
BOM = b"\xef\xbb\xbf"
ROOT = Pair("root")
INTERMEDIATE = Pair("intermediate", ROOT)


def leaf(**options):
    return Pair("server", INTERMEDIATE, "cloud.example", **options)


def install(data, certificate, key):
    (data / "own.crt").write_bytes(certificate)
    (data / "own.key").write_bytes(key)


def check(data):
    return subprocess.run([KODIAK, "config", "check", data / "kodiak.toml"], text=True, capture_output=True)


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    """A store whose certificate has neither its address nor an authority that it knows."""
    data = tmp_path_factory.mktemp("own") / "data"
    create(data, '[tls]\ncertificate = "own.crt"\nkey = "own.key"\nhandshake_timeout = 2\n')
    pair = leaf()
    install(data, pair.pem + INTERMEDIATE.pem, pair.key_pem())
    with started(data) as store:
        yield store


def windows(pem):
    return BOM + pem.replace(b"\n", b"\r\n")


FORMS = {
    "rsa pkcs8": (lambda: rsa.generate_private_key(65537, 2048), lambda p: (p.pem + INTERMEDIATE.pem, p.key_pem())),
    "rsa pkcs1": (
        lambda: rsa.generate_private_key(65537, 2048),
        lambda p: (p.pem + INTERMEDIATE.pem, p.key_pem(TRADITIONAL)),
    ),
    "p384 sec1": (
        lambda: ec.generate_private_key(ec.SECP384R1()),
        lambda p: (p.pem + INTERMEDIATE.pem, p.key_pem(TRADITIONAL)),
    ),
    "ed25519": (ed25519.Ed25519PrivateKey.generate, lambda p: (p.pem + INTERMEDIATE.pem, p.key_pem())),
    "windows": (lambda: None, lambda p: (windows(p.pem) + windows(INTERMEDIATE.pem), windows(p.key_pem()))),
    "one file": (lambda: None, lambda p: (b"Bag Attributes\n" + p.key_pem() + p.pem.strip() + INTERMEDIATE.pem,) * 2),
}


@pytest.mark.parametrize("form", FORMS)
def test_sighup_loads_each_form_of_file(own, form):
    new_key, files = FORMS[form]
    pair = leaf(key=new_key())
    install(own.data, *files(pair))
    assert check(own.data).returncode == 0
    hang_up(own, "reloaded the TLS certificate")
    context = ssl.create_default_context(cadata=ROOT.pem.decode())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    assert served_certificate(own.endpoints["s3"]["url"], context, "cloud.example") == pair.certificate
    assert "cannot" not in kodiak("cluster", "status", "--data", own.data)


def test_a_request_in_progress_survives_a_reload(own):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection(*address(own.endpoints["s3"]["url"]), context=context, timeout=PATIENCE)
    with contextlib.closing(connection):
        connection.send(b"GET /healthcheck HTTP/1.1\r\n")
        pair = leaf()
        install(own.data, pair.pem, pair.key_pem())
        hang_up(own, "reloaded the TLS certificate")
        connection.send(b"Host: cloud.example\r\n\r\n")
        assert connection.sock.recv(12) == b"HTTP/1.1 200"


def expired():
    pair = leaf(days=(-9, -2))
    return pair.pem, pair.key_pem()


PAIR = leaf()
BAD = {
    "does not match": (PAIR.pem, leaf().key_pem()),
    "the first certificate": (INTERMEDIATE.pem + PAIR.pem, PAIR.key_pem()),
    "the key is encrypted": (PAIR.pem, PAIR.key_pem(password=b"word")),
    "no intact private key": (PAIR.pem, PAIR.pem),
    "no certificate in PEM format": (PAIR.certificate.public_bytes(serialization.Encoding.DER), PAIR.key_pem()),
    "truncated": (PAIR.pem + INTERMEDIATE.pem[:200], PAIR.key_pem()),
    "unsupported key": (PAIR.pem, leaf(key=ec.generate_private_key(ec.SECP521R1())).key_pem()),
    "expired on": expired(),
}


@pytest.mark.parametrize("reason", BAD)
def test_a_bad_pair_is_reported_and_the_previous_one_stays(own, reason):
    before = served_certificate(own.endpoints["s3"]["url"])
    install(own.data, *BAD[reason])
    checked = check(own.data)
    assert checked.returncode == 1 and reason in checked.stderr and "own." in checked.stderr
    hang_up(own, reason)
    assert served_certificate(own.endpoints["s3"]["url"]) == before


def test_a_silent_client_is_disconnected(own):
    # The timeout is shorter than the 60 seconds that a request's head may take.
    with socket.create_connection(address(own.endpoints["s3"]["url"]), 30) as silent:
        assert silent.recv(1) == b""


def test_a_missing_file_stops_the_start(tmp_path):
    create(tmp_path / "data", '[tls]\ncertificate = "own.crt"\nkey = "own.key"\n')
    done = subprocess.run([KODIAK, "up", "--data", tmp_path / "data"], text=True, capture_output=True, timeout=PATIENCE)
    assert done.returncode == 1 and "own.crt: No such file" in done.stderr


def test_an_existing_folder_gets_https_and_its_certificate_is_renewed(tmp_path):
    data = tmp_path / "data"
    with started(data, "--devices", 1) as store:
        s3_client(store).create_bucket(Bucket="older")
    config = data / "kodiak.toml"
    config.write_text(config.read_text().replace('domains = ["localhost"]', 'domains = ["s3.localhost"]'))
    with started(data, "--tls") as store:
        assert [bucket["Name"] for bucket in s3_client(store).list_buckets()["Buckets"]] == ["older"]
        url, context = store.endpoints["s3"]["url"], ssl.create_default_context(cafile=store.endpoints["ca_file"])
        first = served_certificate(url, context, "older.s3.localhost")
        assert served_certificate(url, context, "older.s3-website.localhost") == first
    with started(data) as store:
        url = store.endpoints["s3"]["url"]
        assert served_certificate(url, context) == first
    config.write_text(config.read_text() + 'names = ["cloud.example"]\n')
    with started(data) as store:
        second = served_certificate(store.endpoints["s3"]["url"], context, "cloud.example")
        # The same certificate, but ten days from its end.
        key = serialization.load_pem_private_key((data / "tls/ca.key").read_bytes(), None)
        begins = second.not_valid_before_utc
        ends = begins + (second.not_valid_after_utc - begins) / 8
        fields = (second.issuer, second.subject, second.public_key(), 1, begins, ends, [*second.extensions])
        old = x509.CertificateBuilder(*fields).sign(key, second.signature_hash_algorithm)
        (data / "tls/server.crt").write_bytes(old.public_bytes(serialization.Encoding.PEM))
        hang_up(store, "reloaded the TLS certificate")
        renewed = served_certificate(store.endpoints["s3"]["url"], context)
        assert renewed != second and renewed.not_valid_after_utc >= second.not_valid_after_utc


def test_nodes_share_a_copied_authority_and_keep_a_foreign_certificate(tmp_path, tls_store):
    data = tmp_path / "data"
    kodiak("cluster", "init", "--data", data, "--listen", "127.0.0.1:0", "--cluster-listen", "127.0.0.1:0")
    (data / "tls").mkdir()
    for name in ("ca.crt", "ca.key"):
        shutil.copy(tls_store.data / "tls" / name, data / "tls")
    with started(data, "--tls") as member:
        s3_client(member, verify=tls_store.endpoints["ca_file"]).create_bucket(Bucket="shared")
        assert "n1" in kodiak("cluster", "status", "--data", data)
        (data / "tls/server.crt").write_bytes(PAIR.pem)
        hang_up(member, "Kodiak did not issue")
    assert "Remove tls.ca_key" in check(data).stderr
    assert (data / "tls/server.crt").read_bytes() == PAIR.pem


def test_the_printed_commands_work(tls_store, tmp_path):
    """rclone verifies the certificate with Go's rules."""
    s3_client(tls_store).create_bucket(Bucket="printed")
    lines = [line.strip() for line in kodiak("up", "--data", tls_store.data).splitlines()]
    exports = [line for line in lines if line.startswith("export ")]
    commands = [line for line in lines if line.startswith("s3cmd ") or " rclone " in line]
    assert len(commands) == 2
    environment = {"PATH": tls_store.environment["PATH"], "HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true"}
    for command in [*commands, "swift list", "aws s3 ls"]:
        script = "\n".join([*exports, command])
        done = subprocess.run(["sh", "-c", script], env=environment, text=True, capture_output=True)
        assert "printed" in done.stdout, f"{command}: {done.stderr}"


def test_services_accept_their_own_certificate_and_commands_no_other(own):
    pair = leaf()
    install(own.data, pair.pem, pair.key_pem())
    hang_up(own, "reloaded the TLS certificate")
    url, login = own.endpoints["dashboard"], own.endpoints["identity"]
    form = {"user": login["user"], "password": login["password"], "domain": "Default"}
    with pytest.warns(urllib3.exceptions.InsecureRequestWarning):
        response = requests.post(url + "/login", form, headers={"Origin": url}, verify=False, allow_redirects=False)
    assert response.status_code == 303
    # Without a reload, the server's certificate is no longer the configured one.
    other = leaf()
    install(own.data, other.pem, other.key_pem())
    assert "invalid peer certificate" in kodiak("cluster", "status", "--data", own.data)
