"""Trusted proxies, and the access log. The tests play the proxy from 127.0.0.2."""

import hmac
import json
import os
import time
import urllib.parse

import botocore.exceptions
import pytest
from tls_support import access_line, create, dashboard_login, s3_client, send, started, swift_login

PROXY = "127.0.0.2"
OUTER = {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "cloud.example", "X-Forwarded-For": "192.0.2.7"}


@pytest.fixture(scope="module")
def behind(tmp_path_factory):
    data = tmp_path_factory.mktemp("behind") / "data"
    create(data, f'[forwarding]\ntrusted_proxies = ["{PROXY}"]\n')
    with started(data, env={**os.environ, "KODIAK_LOG": "info"}) as store:
        s3_client(store).create_bucket(Bucket="behind")
        s3_client(store).put_object(Bucket="behind", Key="object", Body=b"content")
        yield store


def log_in(store, headers, source=PROXY):
    return send(store.endpoints["swift"]["auth_url"], headers={**swift_login(store), **headers}, source=source)


@pytest.mark.parametrize("headers", [OUTER, {"Forwarded": "for=192.0.2.7;proto=https;host=cloud.example"}])
def test_only_a_trusted_proxy_sets_scheme_host_and_address(behind, headers):
    trusted, other = log_in(behind, headers), log_in(behind, headers, "127.0.0.1")
    assert trusted.headers["X-Storage-Url"] == "https://cloud.example/v1/AUTH_kodiak"
    assert access_line(behind, trusted.headers["X-Trans-Id"])["peer"] == "192.0.2.7:0"
    assert other.headers["X-Storage-Url"] == behind.endpoints["s3"]["url"] + "/v1/AUTH_kodiak"
    assert access_line(behind, other.headers["X-Trans-Id"])["peer"].startswith("127.0.0.1:")


def test_two_families_that_disagree_are_rejected(behind):
    response = log_in(behind, {**OUTER, "Forwarded": "for=192.0.2.66"})
    assert response.status == 400 and "forwarding.headers" in response.text


def test_signatures_cover_the_forwarded_host(behind):
    outside = s3_client(behind, "https://cloud.example:8443")
    url = outside.generate_presigned_url("get_object", {"Bucket": "behind", "Key": "object"})
    url = url.replace("https://cloud.example:8443", behind.endpoints["s3"]["url"])
    headers = {**OUTER, "X-Forwarded-Port": "8443"}
    assert send(url, headers=headers, source=PROXY).text == "content"
    assert send(url, headers=headers).status == 403


def test_a_temporary_url_checks_the_clients_address(behind):
    login = log_in(behind, {})
    account = login.headers["X-Storage-Url"]
    send(account, "POST", {"X-Auth-Token": login.headers["X-Auth-Token"], "X-Account-Meta-Temp-Url-Key": "word"})
    url, expires = account + "/behind/object", int(time.time()) + 3600
    signed = f"ip=192.0.2.0/24\nGET\n{expires}\n{urllib.parse.urlsplit(url).path}"
    signature = hmac.new(b"word", signed.encode(), "sha256").hexdigest()
    url += f"?temp_url_sig={signature}&temp_url_expires={expires}&temp_url_ip_range=192.0.2.0/24"
    assert send(url, headers=OUTER, source=PROXY).text == "content"
    assert send(url, headers=OUTER).status == 401
    assert send(url, headers={"X-Forwarded-For": "192.0.2.7, 198.51.100.1"}, source=PROXY).status == 401
    assert signature not in (behind.data / "kodiak.log").read_text()


def test_the_access_log_has_user_and_bytes(behind):
    s3, size = s3_client(behind), 5_432_100

    def logged(response):
        line = access_line(behind, response["ResponseMetadata"]["RequestId"])
        return line["user"], line["method"], line["status"], int(line["received"]), int(line["sent"])

    target = {"Bucket": "behind", "Key": "logged"}
    assert logged(s3.put_object(**target, Body=bytes(size))) == ("kodiak:admin", "PUT", "200", size, 0)
    assert logged(s3.head_object(**target)) == ("kodiak:admin", "HEAD", "200", 0, 0)
    download = s3.get_object(**target)
    download["Body"].read()
    assert logged(download) == ("kodiak:admin", "GET", "200", 0, size)
    with pytest.raises(botocore.exceptions.ClientError) as missing:
        s3.get_object(Bucket="behind", Key="missing")
    assert logged(missing.value.response)[:3] == ("kodiak:admin", "GET", "404")

    login = log_in(behind, {})
    token = login.headers["X-Auth-Token"]
    for headers, user in [({"X-Auth-Token": token}, "kodiak:admin"), ({}, "-")]:
        response = send(login.headers["X-Storage-Url"] + "/behind/object", headers=headers)
        line = access_line(behind, response.headers["X-Trans-Id"])
        assert (line["user"], int(line["sent"])) == (user, len(response.text))
    text = (behind.data / "kodiak.log").read_text()
    assert token not in text and behind.endpoints["s3"]["secret_key"] not in text


def password_login(store, client, password=None):
    login = store.endpoints["identity"]
    user = {"name": login["user"], "domain": {"id": "default"}, "password": password or login["password"]}
    body = json.dumps({"auth": {"identity": {"methods": ["password"], "password": {"user": user}}}})
    headers = {"Content-Type": "application/json", "X-Forwarded-For": client}
    return send(login["auth_url"] + "/auth/tokens", "POST", headers, body, PROXY)


def test_a_lockout_affects_only_the_client_that_failed(behind):
    for _ in range(10):
        assert password_login(behind, "192.0.2.66", "wrong").status == 401
    assert password_login(behind, "192.0.2.66").status == 401
    assert password_login(behind, "192.0.2.7").status == 201


def test_services_link_to_the_forwarded_address(behind):
    for url in (behind.endpoints["identity"]["auth_url"], behind.endpoints["image"], behind.endpoints["volume"]):
        assert '"https://cloud.example/v' in send(url, headers=OUTER, source=PROXY).text
        assert "cloud.example" not in send(url, headers=OUTER).text


def test_services_log_user_and_bytes(behind):
    login = password_login(behind, "192.0.2.7")
    line = access_line(behind, login.headers["X-Openstack-Request-Id"])
    assert (line["peer"], int(line["sent"])) == ("192.0.2.7:0", len(login.text)) and int(line["received"]) > 100
    user, token = json.loads(login.text)["token"]["user"]["id"], {"X-Auth-Token": login.headers["X-Subject-Token"]}
    shown = send(f"{behind.endpoints['identity']['auth_url']}/users/{user}", headers=token)
    assert access_line(behind, shown.headers["X-Openstack-Request-Id"])["user"] == user


def test_the_dashboard_follows_the_forwarded_scheme(behind):
    response = dashboard_login(behind, {**OUTER, "Origin": "https://cloud.example"}, source=PROXY)
    assert "; Secure" in response.headers["Set-Cookie"]
    assert dashboard_login(behind, {**OUTER, "Origin": "http://cloud.example"}, source=PROXY).status == 403
