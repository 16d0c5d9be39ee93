"""HTTPS with the local authority of `kodiak up --tls`."""

import random
import socket
import ssl
import subprocess

import pytest
import requests
from conftest import KODIAK, PATIENCE, kodiak
from tls_support import address, hang_up, s3_client, send, served_certificate, swift_login


def test_s3_transfers_and_locations(tls_store):
    s3, url = s3_client(tls_store), tls_store.endpoints["s3"]["url"]
    assert url.startswith("https://")
    s3.create_bucket(Bucket="secure")
    body = random.Random(1).randbytes(9 << 20)
    target = {"Bucket": "secure", "Key": "large"}
    upload = s3.create_multipart_upload(**target)["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**target, UploadId=upload, PartNumber=1, Body=body)["ETag"]}]
    done = s3.complete_multipart_upload(**target, UploadId=upload, MultipartUpload={"Parts": parts})
    assert done["Location"] == f"{url}/secure/large"
    assert s3.get_object(**target)["Body"].read() == body
    form = s3.generate_presigned_post("secure", "posted")
    posted = requests.post(form["url"], form["fields"], files={"file": b"x"}, verify=tls_store.endpoints["ca_file"])
    assert posted.headers["Location"] == f"{url}/secure/posted"


def test_swift_returns_an_https_storage_url(tls_store):
    endpoints = tls_store.endpoints
    login = send(endpoints["swift"]["auth_url"], headers=swift_login(tls_store), ca_file=endpoints["ca_file"])
    assert login.headers["X-Storage-Url"] == endpoints["s3"]["url"] + "/v1/AUTH_kodiak"
    site, token = login.headers["X-Storage-Url"] + "/site", {"X-Auth-Token": login.headers["X-Auth-Token"]}
    public = {"X-Container-Read": ".r:*,.rlistings", "X-Container-Meta-Web-Listings": "true"}
    send(site, "PUT", token | public, ca_file=endpoints["ca_file"])
    assert send(site, ca_file=endpoints["ca_file"]).headers["Location"] == site + "/"


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("name", ["localhost", "127.0.0.1", "::1"])
def test_the_certificate_passes_strict_verification(tls_store, version, name):
    context = ssl.create_default_context(cafile=tls_store.endpoints["ca_file"])
    # The defaults of Python 3.13.
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.minimum_version = context.maximum_version = version
    assert served_certificate(tls_store.endpoints["s3"]["url"], context, name)
    with pytest.raises(ssl.SSLCertVerificationError):
        served_certificate(tls_store.endpoints["s3"]["url"], context, "other.example")


def test_plain_http_is_told_to_use_https(tls_store):
    response = send(tls_store.endpoints["s3"]["url"].replace("https:", "http:") + "/a/b", "PUT", body=bytes(1 << 20))
    assert (response.status, "https://" in response.text) == (400, True)


def test_stalled_handshakes_do_not_block_other_clients(tls_store):
    url = tls_store.endpoints["s3"]["url"]
    with socket.create_connection(address(url), PATIENCE) as stalled:
        stalled.sendall(b"\x16\x03")
        assert send(url + "/healthcheck", ca_file=tls_store.endpoints["ca_file"]).status == 200
        stalled.setblocking(False)
        with pytest.raises(BlockingIOError):
            stalled.recv(1)


def test_commands_trust_the_authority(tls_store):
    assert tls_store.endpoints["metrics"].startswith("https://")
    status = kodiak("cluster", "status", "--data", tls_store.data)
    assert "https://" in status and "cannot" not in status
    metrics = send(tls_store.endpoints["metrics"], ca_file=tls_store.endpoints["ca_file"])
    assert "kodiak_tls_certificate_expiry_timestamp" in metrics.text
    assert f"AWS_CA_BUNDLE={tls_store.endpoints['ca_file']}" in kodiak("up", "--tls", "--data", tls_store.data)
    assert (tls_store.data / "tls/ca.key").stat().st_mode & 0o077 == 0


def test_a_store_without_tls_survives_sighup_and_says_how_to_enable_it(store):
    hang_up(store, "reloaded the settings")
    assert send(store.endpoints["s3"]["url"] + "/healthcheck").status == 200
    done = subprocess.run([KODIAK, "up", "--tls", "--data", store.data], text=True, capture_output=True)
    assert done.returncode == 1 and "kodiak down" in done.stderr
