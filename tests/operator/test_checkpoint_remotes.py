"""Checkpoints at a real MinIO, behind an HTTP proxy, and at mocks of the public clouds."""

import itertools
import os
from functools import partialmethod
from urllib.parse import urlsplit

import pytest
from framework import Api, ReservedPort, wait_until
from quirks import Gateway, error
from self_signed import self_signed
from sites import B, Minio, Site

pytestmark = pytest.mark.long

NEEDS_CHECKSUM = (
    "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters"
)


@pytest.fixture
def site(new_node):
    site = Site(new_node().up("--devices", 1, "--services", "image"))
    site.node.configure("checkpoint", remote="far", bucket="data", keep=1)
    return site


@pytest.fixture
def gateway(far):
    with Gateway(far) as gateway:
        yield gateway


def create_with_default_retention(store):
    store.create(locked=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    store.s3.put_object_lock_configuration(**B, ObjectLockConfiguration=lock)


def write_and_expire(site, store):
    """Returns whether the command has warned of a versioned bucket."""
    site.run("checkpoint create")
    warnings = site.node.cli("checkpoint", "create").stderr
    wait_until("one is left", lambda: sum("/heads/" in key for key in store.names()) == 1)
    site.run("checkpoint list")
    return "version" in warnings


def has_checksum(request):
    return any(name.startswith("x-amz-checksum-") for name in request.headers)


def test_minio_with_a_self_signed_certificate_and_default_retention(site, root, monkeypatch):
    certificates = root / "minio/.minio/certs"
    certificates.mkdir(parents=True)
    certificate = str(self_signed(certificates / "public.crt"))
    (certificates / "public.key").rename(certificates / "private.key")
    monkeypatch.setenv("AWS_CA_BUNDLE", certificate)
    monkeypatch.setattr(Api, "send", partialmethod(Api.send, verify=certificate))
    minio = Minio(root / "minio")
    minio.url = f"https://{minio.address}"
    minio.s3 = minio.client(minio.keys)
    try:
        create_with_default_retention(minio.start())
        assert write_and_expire(site.connect(minio, ca_file=certificate), minio)

        site.node.configure("proxy.remote.far", ca_file=str(self_signed(root / "other.crt")))
        error = site.fails("checkpoint list")
        assert "into ca_file" in error and "OtherError" not in error
    finally:
        minio.kill()


def test_aws_gets_the_checksum_that_default_retention_requires(site, far, gateway):
    refused = []

    def locked(request):
        if request.method == "PUT" and not has_checksum(request):
            refused.append(request.path)
            return error(400, "InvalidRequest", NEEDS_CHECKSUM)
        return gateway.forward(request)

    gateway.quirk = locked
    create_with_default_retention(far)
    assert write_and_expire(site.connect(gateway), far)
    assert 0 < len(refused) < len(far.versions())


def test_the_version_id_of_an_upload_to_r2_causes_no_warning(site, far, gateway):
    def r2(request):
        response = gateway.forward(request)
        if request.method == "PUT":
            response.headers["x-amz-version-id"] = "7e6a1f0c"
        return response

    gateway.quirk = r2
    far.create()
    assert not write_and_expire(site.connect(gateway, region="auto"), far)


def test_gcs_gets_no_checksum_header_and_no_bulk_delete(site, far, gateway):
    def gcs(request):
        if has_checksum(request) or "delete" in request.query:
            return error(400, "InvalidArgument", "Invalid argument.")
        return gateway.forward(request)

    gateway.quirk = gcs
    far.create()
    assert not write_and_expire(site.connect(gateway), far)


def test_an_http_proxy_is_used_only_without_a_direct_route(site, far, gateway):
    proxied = []

    def proxy(request):
        proxied.append(request.method)
        request.path = urlsplit(request.path).path
        return gateway.forward(request)

    gateway.quirk = proxy
    environment = {name: "" for name in os.environ if name.lower().endswith("_proxy")}
    environment |= {"http_proxy": gateway.url, "HTTP_PROXY": gateway.url}
    far.create()
    site.connect(far).node.restart(**environment)
    site.run("checkpoint create")
    assert not proxied

    closed = ReservedPort()
    site.node.configure("proxy.remote.far", endpoint=f"http://{closed.address}").restart(**environment)
    site.run("checkpoint create")
    assert "PUT" in proxied


def test_checkpoints_stay_within_the_limits_of_their_remote(site, far, gateway):
    reached = set()

    def record(request):
        reached.add(request.path.split("/")[1])
        return gateway.forward(request)

    gateway.quirk = record
    far.create()
    site.connect(gateway).node.stop()
    for read_only, buckets in itertools.product([True, False], [["other"], ["dat", "data2"], ["other", "data"]]):
        site.node.configure("proxy.remote.far", read_only=read_only, buckets=buckets)
        reached.clear()
        if read_only or "data" not in buckets:
            assert "checkpoint." in site.fails("up")
            assert not reached
        else:
            write_and_expire(site.start(), far)
            assert reached == {"data"}
