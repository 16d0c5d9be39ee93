"""The OpenStack services and the dashboard over HTTPS."""

import json

import openstack
import openstack.config
import pytest
from tls_support import dashboard_login, s3_client, send


@pytest.fixture(scope="module")
def cloud(tls_store):
    """A connection that knows only the generated clouds.yaml."""
    config = openstack.config.OpenStackConfig([tls_store.endpoints["identity"]["clouds"]], load_envvars=False)
    connection = openstack.connection.Connection(config=config.get_one("kodiak"))
    # requests lets REQUESTS_CA_BUNDLE override a session's authority.
    connection.session.session.trust_env = False
    return connection


@pytest.mark.parametrize("name", ["image", "volume", "network", "compute", "console", "dashboard", "metrics"])
def test_every_listener_requires_https(tls_store, name):
    url = tls_store.endpoints[name]
    assert url.startswith("https://")
    response = send(url, ca_file=tls_store.endpoints["ca_file"])
    assert response.status < 500 and "http://127." not in response.text
    assert "requires HTTPS" in send(url.replace("https:", "http:")).text


def test_the_catalog_links_and_openrc_use_https(tls_store, cloud):
    urls = [endpoint["url"] for service in cloud.service_catalog for endpoint in service["endpoints"]]
    assert len(urls) > 10 and all(url.startswith("https://") for url in urls)
    assert cloud.identity.get("/users").json()["links"]["self"].startswith("https://")
    script = f"unset OS_CACERT; . {tls_store.data}/openrc; openstack user list -f json"
    assert json.loads(tls_store.run("sh", "-c", script))[0]["Name"] == "admin"


def test_services_call_each_other(cloud):
    image = cloud.create_image("disk", data=b"x" * 1024, disk_format="raw", container_format="bare")
    # Both services fetch the image's record from the image service.
    volume = cloud.block_storage.create_volume(size=1, image_id=image.id)
    assert cloud.block_storage.wait_for_status(volume, "available", interval=0.1, wait=180).is_bootable
    assert cloud.compute.get(f"/images/{image.id}", microversion="2.1").json()["image"]["name"] == "disk"


def test_the_dashboard_reaches_every_service(tls_store):
    url, ca_file = tls_store.endpoints["dashboard"], tls_store.endpoints["ca_file"]
    s3_client(tls_store).create_bucket(Bucket="on-the-dashboard")
    cookie = dashboard_login(tls_store, {"Origin": url}, ca_file=ca_file).headers["Set-Cookie"]
    assert cookie.startswith("__Host-") and cookie.count("; Secure") == 1
    pages = {"buckets": "on-the-dashboard", "users": "admin", "networks": "private", "flavors": "m1.tiny"}
    pages["health"] = "d1"
    for page, expected in pages.items():
        response = send(f"{url}/{page}", headers={"Cookie": cookie.split(";")[0]}, ca_file=ca_file)
        assert response.status == 200 and expected in response.text, page
    assert dashboard_login(tls_store, {"Origin": url.replace("https:", "http:")}, ca_file=ca_file).status == 403
