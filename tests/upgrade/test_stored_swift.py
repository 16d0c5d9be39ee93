"""Data that a release stored through Swift."""

import hmac
from urllib.parse import urlsplit

import pytest
from dataset import KIB, assert_same_bytes, content, s3, swift
from harness.client import Api


def test_container_and_object_metadata(client):
    headers = client.swift("HEAD", "/Features").headers
    assert {name: headers[name] for name in swift.CONTAINER_METADATA} == swift.CONTAINER_METADATA
    headers = client.swift("HEAD", "/Features/note").headers
    assert {name: headers[name] for name in swift.OBJECT_METADATA} == swift.OBJECT_METADATA
    assert "X-Object-Meta-Draft" not in headers


def test_large_objects(client, manifest):
    assert_same_bytes(client.swift("GET", "/Features/dlo").content, b"".join(swift.SEGMENTS.values()))
    response = client.swift("GET", "/Features/slo")
    assert_same_bytes(response.content, swift.SEGMENTS["segments/b"][100:200] + swift.SEGMENTS["segments/a"])
    assert response.headers["ETag"] == manifest["swift"]["slo_etag"]


def test_symlinks(client):
    for name in ("dynamic-link", "static-link"):
        assert client.swift("GET", f"/Features/{name}").content == b"note"
        headers = client.swift("HEAD", f"/Features/{name}?symlink=get").headers
        assert headers["X-Symlink-Target"] == "Features/note"
        assert ("X-Symlink-Target-Etag" in headers) == (name == "static-link")
    assert client.swift("GET", "/Features/cross-link").content == b"a/00"


def test_temporary_url_key(client, manifest):
    url, expires = f"{client.swift.url}/Features/note", manifest["stopped_at"] + 86_400
    signature = hmac.digest(swift.TEMP_URL_KEY.encode(), f"GET\n{expires}\n{urlsplit(url).path}".encode(), "sha256")
    assert Api(url)("GET", params={"temp_url_sig": signature.hex(), "temp_url_expires": expires}).content == b"note"


def test_token_issued_before_the_upgrade(client, manifest):
    assert client.swift.with_token(manifest["swift"]["token"])("GET", "/Features/note").content == b"note"


def test_container_acl(client):
    grantee = client.swift.with_token(client.token("writer"))
    assert grantee("GET", "/Features/note").content == b"note"
    assert grantee.status("PUT", "/Features/forbidden") == 403
    assert client.swift.with_token(client.token("auditor")).status("GET", "/Features/note") == 403


def test_split_listing(client):
    assert client.swift("GET", "/split").text.splitlines() == swift.SPLIT_NAMES
    assert client.swift("GET", "/split?reverse=true").text.splitlines() == swift.SPLIT_NAMES[::-1]
    assert client.swift("GET", "/split?delimiter=/").text.splitlines() == ["a/", "b/", "c/"]
    assert list(s3.listing(client.s3, "split")) == swift.SPLIT_NAMES


@pytest.mark.once
@pytest.mark.long
def test_every_object_of_the_split_listing(client):
    assert [client.swift("GET", f"/split/{name}").text for name in swift.SPLIT_NAMES] == swift.SPLIT_NAMES


def test_both_ends_of_the_split_listing_accept_writes(client):
    _, first, *_, last = swift.SPLIT_NAMES
    for name in (first, last):
        client.swift("PUT", f"/split/{name}", data="overwritten")
        assert client.swift("GET", f"/split/{name}").text == "overwritten"
        client.swift("DELETE", f"/split/{name}")
        assert name not in client.swift("GET", "/split").text.splitlines()
        client.swift("PUT", f"/split/{name}", data=name)
    assert client.swift("GET", "/split").text.splitlines() == swift.SPLIT_NAMES


@pytest.mark.erasure_policy
def test_erasure_coded_objects(client):
    assert client.swift("HEAD", "/coded").headers["X-Storage-Policy"] == swift.ERASURE_POLICY
    for name, body in swift.ERASURE_OBJECTS.items():
        assert_same_bytes(client.swift("GET", f"/coded/{name}").content, body)


@pytest.mark.erasure_policy
@pytest.mark.once
def test_new_erasure_coded_object(client):
    body = content("new", 500 * KIB)
    client.swift("PUT", "/coded/new", data=body)
    assert_same_bytes(client.swift("GET", "/coded/new").content, body)
