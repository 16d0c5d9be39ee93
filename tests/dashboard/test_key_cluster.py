"""Logins by S3 key across nodes, restarts and outages."""

import glob
import io
import random
import zipfile

import pytest
import requests
from by_key import Client, Key, limited_key, new_bucket, root_key, start
from framework import Cluster, Sandbox, wait_until


def restart(node):
    node.restart()
    wait_until(f"{node.name} is ready", lambda: node.health("/readyz").ok)


@pytest.fixture(scope="module")
def cluster():
    with Sandbox() as sandbox:
        cluster = Cluster(sandbox.new_node).grow(3)
        for node in cluster:
            assert "dashboard" not in node.endpoints()
            node.cli("enable", "dashboard")
            restart(node)
            assert not list(node.folder.glob("*.db"))
        yield cluster


def test_a_login_works_on_every_node_through_a_rolling_restart(cluster):
    bucket = new_bucket(cluster[0])
    key = limited_key(cluster[0], bucket)
    client = Client(*cluster).log_in(key)
    logged_out = Client(*cluster).log_in(key)
    logged_out.ok("POST", "/logout")

    for node in cluster:
        node.stop()
        client.nodes.remove(node)
        client.ok("PUT", f"/buckets/{bucket}/data?key=a", data=node.name)
        restart(node)
        client.nodes.append(node)
        assert [client.ok("GET", f"/buckets/{bucket}/data?key=a").text for _ in cluster] == [node.name] * 3
        assert [logged_out.status("GET", "/") for _ in cluster] == [401] * 3

    cluster[0].cli("key", "revoke", key.access)
    assert [client.status("GET", "/") for _ in cluster] == [401] * 3


def test_each_request_of_a_zip_download_can_reach_another_node(cluster):
    bucket = new_bucket(cluster[0], "docs/a", "docs/b")
    client = Client(*cluster).log_in(root_key(cluster[0]))
    path = f"/buckets/{bucket}/zip"

    def wait_for_end(ticket):
        return wait_until(
            "the download ends",
            lambda: client.ok("GET", f"{path}-progress?ticket={ticket}").json(),
            accept=lambda progress: progress["has_ended"],
            interval=0.3,
        )

    ticket = client.ok("POST", path, json=["fdocs/"]).json()
    archive = zipfile.ZipFile(io.BytesIO(client.ok("GET", f"{path}?ticket={ticket}").content))
    assert [archive.read(name) for name in archive.namelist()] == [b"docs/a", b"docs/b"]
    assert wait_for_end(ticket)["sent_bytes"] == 12

    # It is larger than the sockets' buffers, so the download stalls until it is cancelled.
    cluster[0].s3().put_object(Bucket=bucket, Key="large", Body=random.Random(1).randbytes(24 << 20))
    ticket = client.ok("POST", path, json=["olarge"]).json()
    download = client.ok("GET", f"{path}?ticket={ticket}", stream=True)
    client.ok("DELETE", f"{path}?ticket={ticket}")
    wait_for_end(ticket)
    with pytest.raises(requests.RequestException):
        list(download.iter_content(1 << 20))


def test_https_works_and_another_stores_cookie_does_not(cluster, new_node):
    key = root_key(cluster[0])
    node = start(new_node()).restart("--tls", KODIAK_ACCESS_KEY="same-key", KODIAK_SECRET_KEY=key.secret)
    client = Client(node).log_in(root_key(node))
    client.ok("POST", "/forms/buckets/create", data={"name": "secure"})
    client.ok("GET", "/health")

    name = client.headers["Cookie"].split("=")[0]
    assert name.startswith("__Host-")
    foreign = Client(*cluster).log_in(key).headers["Cookie"].split("=")[1]
    assert client.status("GET", "/", headers={"Cookie": f"{name}={foreign}"}) == 401


def test_a_logged_out_cookie_opens_nothing_without_a_quorum(cluster):
    first, *others = cluster
    assert all(node.name in Client(first).log_in(root_key(first)).ok("GET", "/health").text for node in cluster)
    logged_out = Client(first).log_in(root_key(first))
    logged_out.ok("POST", "/logout")
    for node in others:
        node.kill()

    client = Client(first).log_in(root_key(first))
    assert client.status("GET", "/buckets") == 503
    health = logged_out("GET", "/health")
    assert health.status_code == 503 and "kodiak status" in health.text
    logout = Client(first).log_in(root_key(first))("POST", "/logout")
    assert "Max-Age=0" in logout.headers["Set-Cookie"] and "could not record" in logout.text
    for node in others:
        node.up()
    wait_until("the login works again", lambda: client("GET", "/buckets").ok)


def test_an_administrator_can_log_in_to_a_full_store_and_delete(new_node):
    node = start(new_node())
    bucket = new_bucket(node, "old")
    node.configure("storage", reserve=1 << 50).restart()

    client = Client(node).log_in(root_key(node))
    assert client.status("PUT", f"/buckets/{bucket}/data?key=new", data=b"new") == 507
    client.ok("POST", f"/forms/objects/delete?id={bucket}&key=old", data={"none": ""})
    client.ok("GET", "/health")
    client.ok("POST", "/logout")
    assert client.status("GET", "/") == 401


def test_a_login_with_an_old_root_secret_ends_with_the_overlap(new_node):
    node = start(new_node()).configure("admin_key", overlap="1h")
    clients = []
    for key in (Key("root-key", "k3Vq8zLr1xWp7TnB"), Key("root-key", "u9Hd2mYc6sEa4JfG")):
        node.restart(KODIAK_ACCESS_KEY=key.access, KODIAK_SECRET_KEY=key.secret)
        clients.append(Client(node).log_in(key))
    assert [client.status("GET", "/health") for client in clients] == [200, 200]

    node.cli("key", "root", "--end-old", "now")
    assert [client.status("GET", "/health") for client in clients] == [401, 200]


def test_use_renews_a_login_and_polling_does_not(new_node):
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    faketime = {"LD_PRELOAD": libraries[0], "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    node = start(new_node())
    client = Client(node).log_in(root_key(node))

    node.restart(**faketime, FAKETIME="+40m")
    assert "Set-Cookie" not in client.ok("GET", "/", headers={"X-Kodiak-Poll": "1"}).headers
    renewed = client.ok("GET", "/").headers["Set-Cookie"].split(";")[0]

    node.restart(**faketime, FAKETIME="+80m")
    assert client.status("GET", "/") == 401
    client.ok("POST", "/renew", headers={"Cookie": renewed})
