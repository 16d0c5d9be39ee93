"""Images, volumes and the dashboard on every member of a cluster."""

import json
import random
import re
import shutil
import subprocess
import tomllib
from contextlib import contextmanager

import pytest
import requests
from nodes import FREE_PORT, Api, log_in, wait_until, wait_until_available

needs_qemu = pytest.mark.skipif(not shutil.which("qemu-io"), reason="needs qemu-utils")
OCTETS = {"Content-Type": "application/octet-stream"}


def create(cinder, kind, **fields):
    return wait_until_available(cinder, kind, cinder.create(f"/{kind}s", **{kind: fields})["id"])["id"]


def host_of(cinder, volume):
    return cinder("GET", f"/volumes/{volume}").json()["volume"]["os-vol-host-attr:host"]


@contextmanager
def attached(cinder, volume):
    attachment = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "client"}})
    yield attachment["connection_info"]
    cinder("DELETE", f"/attachments/{attachment['id']}")


def qemu_io(cinder, volume, command):
    """`read -P` fails unless every byte has the given value."""
    with attached(cinder, volume) as connection:
        url = "nbd+unix:///{export}?socket={socket}".format_map(connection)
        subprocess.run(["qemu-io", "-f", "raw", "-c", command, url], check=True, capture_output=True, timeout=60)
    return connection["socket"]


def new_image(glance):
    return glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]


def catalog(node, token):
    services = Api(node.endpoints()["identity_url"], {"X-Auth-Token": token})("GET", "/auth/catalog").json()["catalog"]
    return {service["type"]: {endpoint["url"] for endpoint in service["endpoints"]} for service in services}


def check_catalog_names(node, token):
    urls, own = catalog(node, token), node.endpoints()
    assert urls["identity"] == {own["identity_url"]}
    assert urls["image"] == {own["image"]}
    assert urls["block-storage"] == {own["volume"] + "/v3"}
    assert urls["s3"] == {own["s3"]["url"]}


def dashboard_page(node, password, path):
    url = node.endpoints()["dashboard"]
    with requests.Session() as browser:
        browser.trust_env = False
        form = {"user": "admin", "password": password, "next": path}
        page = browser.post(f"{url}/login", data=form, headers={"Origin": url}, timeout=60)
    assert page.ok and page.url == url + path, page.text[:500]
    return page.text


def grow(first, new_node, *command):
    others = [new_node(name).join(first, "--devices", 1).up() for name in ("n2", "n3")]
    if command:
        first.cli(*command)
    first.cli("cluster", "watch", "--timeout", "100")
    assert [member["other_users"] for member in first.status()["members"]] == [False] * 3
    return others


def restore(cinder, backup):
    volume = cinder("POST", f"/backups/{backup}/restore", json={"restore": {}}).json()["restore"]["volume_id"]
    return wait_until_available(cinder, "volume", volume)["id"]


@pytest.mark.long
@needs_qemu
def test_every_member_serves_every_image_and_volume_and_the_first_may_fail(new_node, new_database):
    first = new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=new_database()).up()
    second, third = grow(first, new_node)
    token, password = first.admin_token(), first.endpoints()["identity"]["password"]
    cinders = [node.cinder(token) for node in (first, second, third)]

    content = random.Random(1).randbytes(3 << 20)
    uploaded, imported = new_image(first.glance(token)), new_image(first.glance(token))
    first.glance(token)("PUT", f"/images/{uploaded}/file", data=content, headers=OCTETS)
    first.glance(token)("PUT", f"/images/{imported}/stage", data=content, headers=OCTETS)
    volumes, backups = [], []
    for number in range(4):
        creator, other = cinders[number % 3], cinders[(number + 1) % 3]
        volumes.append(create(creator, "volume", size=1, name=f"disk-{number}"))
        assert host_of(other, volumes[-1]) == f"n{number % 3 + 1}@store#store"
        qemu_io(creator, volumes[-1], f"write -P {number + 1} 0 1M")
        create(other, "snapshot", volume_id=volumes[-1])
        backups.append(create(other, "backup", volume_id=volumes[-1]))

    first.kill()
    token = log_in(second.endpoints()["identity_url"], "admin", password, "admin")
    glance, cinder = second.glance(token), second.cinder(token)
    waiting = cinder.create("/snapshots", snapshot={"volume_id": volumes[0]})["id"]
    glance("POST", f"/images/{imported}/import", json={"method": {"name": "glance-direct"}})
    wait_until("the image is imported", lambda: glance("GET", f"/images/{imported}").json()["status"] == "active")
    for node in (second, third):
        check_catalog_names(node, token)
        assert "disk-3" in dashboard_page(node, password, "/volumes")
        for image in (uploaded, imported):
            assert node.glance(token)("GET", f"/images/{image}/file").content == content
    create(cinder, "volume", size=1, imageRef=uploaded)
    for number, backup in enumerate(backups):
        qemu_io(cinder, restore(cinder, backup), f"read -P {number + 1} 0 1M")

    # The failed node's volumes and their waiting jobs move when its heartbeat has expired.
    wait_until_available(cinder, "snapshot", waiting)
    for number, volume in enumerate(volumes):
        socket = qemu_io(third.cinder(token), volume, f"read -P {number + 1} 0 1M")
        assert socket.startswith(str(third.folder.resolve()))

    first.up()
    qemu_io(first.cinder(token), volumes[0], "read -P 1 0 1M")


@pytest.mark.long
@needs_qemu
def test_a_former_standalone_node_passes_its_cloud_on(new_node, new_database):
    first = new_node().up("--devices", 1, "--replicas", 1)
    token, password = first.admin_token(), first.endpoints()["identity"]["password"]
    old = create(first.cinder(token), "volume", size=1)
    qemu_io(first.cinder(token), old, "write -P 7 0 1M")
    first.stop()
    (first.folder / "keys").write_text("5a" * 32 + "\n")
    settings = first.config.read_text().replace('region = "us-east-1"', 'region = "north"')
    first.config.write_text(settings + '[proxy.encryption]\nalways = true\nroot_key = "keys"\n')
    first.cli("database", "migrate", KODIAK_DATABASE=new_database())
    first.cli("cluster", "convert", "--cluster-listen", FREE_PORT)
    first.up()
    first.s3().create_bucket(Bucket="papers", CreateBucketConfiguration={"LocationConstraint": "north"})
    first.s3().put_object(Bucket="papers", Key="one", Body=b"encrypted")
    second, third = grow(first, new_node, "cluster", "set-replicas", "3")

    token = log_in(second.endpoints()["identity_url"], "admin", password, "admin")
    cinder = second.cinder(token)
    assert host_of(cinder, old) == "local@file#file"
    create(cinder, "snapshot", volume_id=old)
    backup = create(cinder, "backup", volume_id=old)
    assert catalog(third, token)["network"] == {first.endpoints()["network"]}
    assert not {"network", "compute"} & third.endpoints().keys()
    # A server on the first node needs its volumes there.
    new = create(cinder, "volume", size=1)
    assert qemu_io(first.cinder(token), new, "read -P 0 0 1M").startswith(str(first.folder.resolve()))

    first.kill()
    assert third.s3().get_object(Bucket="papers", Key="one")["Body"].read() == b"encrypted"
    [account] = catalog(third, token)["object-store"]
    assert Api(account, {"X-Auth-Token": token})("GET", "/papers/one").content == b"encrypted"
    qemu_io(cinder, restore(cinder, backup), "read -P 7 0 1M")


def remove_sections(node, *names):
    sections = re.split(r"(?m)^(?=\[)", node.config.read_text())
    node.config.write_text("".join(text for text in sections if not re.match(rf"\[({'|'.join(names)})[].]", text)))


@pytest.mark.long
def test_enable_adds_the_services_to_members_that_have_only_identity(new_node, new_database):
    first = new_node().init("--devices", 1, "--part-power", 4, KODIAK_DATABASE=new_database())
    remove_sections(first, "image", "volume", "dashboard")
    second = new_node("n2").join(first.up(), "--devices", 1)
    assert "volume" not in tomllib.loads(second.config.read_text())
    second.cli("enable", "image", "volume", "dashboard")
    cinder = second.up().cinder(first.admin_token())
    assert host_of(cinder, create(cinder, "volume", size=1)) == "n2@store#store"
    assert not any(member["other_users"] for member in first.status()["members"])


@pytest.mark.long
def test_a_node_with_another_nodes_volume_host_serves_only_the_api(new_node, new_database):
    first = new_node().init("--devices", 1, "--part-power", 4, KODIAK_DATABASE=new_database()).up()
    second = new_node("n2").join(first, "--devices", 1)
    second.config.write_text(second.config.read_text().replace('host = "n2"', 'host = "n1"'))
    cinder = second.up().cinder(first.admin_token())
    assert "volume.host is in use by another process" in second.log.read_text()
    for _ in range(4):
        with attached(cinder, create(cinder, "volume", size=1)) as connection:
            assert connection["socket"].startswith(str(first.folder.resolve()))

    second.stop()
    first.kill()
    assert "volume.host is in use" not in first.up().log.read_text()


@pytest.mark.long
def test_joining_a_member_on_sqlite_says_what_is_missing(new_node):
    first = new_node().up("--devices", 1, "--replicas", 1)
    first.stop()
    first.cli("cluster", "convert", "--cluster-listen", FREE_PORT)
    second, addresses = new_node("n2"), ("--listen", FREE_PORT, "--cluster-listen", FREE_PORT)
    joined = second.cli("cluster", "join", "--node", "n2", *addresses, KODIAK_TOKEN=first.up().join_token())
    assert "SQLite" in joined.stdout and "kodiak database migrate" in joined.stdout
    assert "has no database" in second.cli("enable", "image", check=False).stderr


def test_a_failed_init_can_be_repeated_and_says_what_is_not_served(new_node, root):
    node, used = new_node(), root / "b"
    used.mkdir()
    (used / "file").write_text("kept")
    init = ("cluster", "init", "--cluster-listen", FREE_PORT, "--device", root / "a", "--device", used)
    assert "not empty" in node.cli(*init, check=False).stderr
    (used / "file").unlink()
    assert "serves only Swift and S3" in node.cli(*init).stdout
    first, second = (json.loads((root / name / "identity").read_text())["cluster"] for name in "ab")
    assert first == second
    assert "not empty" in new_node("n2").cli(*init, check=False).stderr


@needs_qemu
def test_a_volume_attaches_in_a_folder_too_deep_for_a_socket_address(new_node, root):
    (root / ("deep" * 30)).mkdir()
    node = new_node("deep" * 30 + "/n1").up("--devices", 1, "--replicas", 1)
    cinder = node.cinder(node.admin_token())
    volume = create(cinder, "volume", size=1)
    qemu_io(cinder, volume, "write -P 9 0 64k")
    assert len(qemu_io(cinder, volume, "read -P 9 0 64k")) < 108
    node.stop()


def test_endpoint_set_by_an_administrator_is_in_a_members_catalog(new_node, new_database):
    node = new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=new_database()).up()
    token = node.admin_token()
    keystone = node.keystone(token)
    [service] = keystone("GET", "/services?type=image").json()["services"]
    [public] = keystone("GET", f"/endpoints?service_id={service['id']}&interface=public").json()["endpoints"]
    keystone("PATCH", f"/endpoints/{public['id']}", json={"endpoint": {"url": "https://images.example.net"}})
    assert "https://images.example.net" in catalog(node, token)["image"]


@pytest.mark.long
def test_a_proxy_judges_the_browser_behind_another_nodes_dashboard(new_node, new_database):
    first = new_node().init("--devices", 1, "--part-power", 4, KODIAK_DATABASE=new_database()).up()
    api = new_node("n2").join(first, "--roles", "api", "--proxy-url", first.endpoints()["s3"]["url"]).up()
    url = api.endpoints()["dashboard"]
    s3 = Api(first.endpoints()["s3"]["url"], {"Authorization": f"Bearer {first.admin_token()}"})
    s3("PUT", "/files")
    s3("PUT", "/files/a")
    rule = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::files/*"}
    condition = {"Condition": {"IpAddress": {"aws:SourceIp": "127.0.0.2"}}}
    s3("PUT", "/files?policy", json={"Statement": rule | condition})
    form = {"user": "admin", "password": first.endpoints()["identity"]["password"], "next": "/buckets/files/data?key=a"}
    for address, status in [("127.0.0.3", 200), ("127.0.0.2", 403)]:
        with requests.Session() as browser:
            browser.trust_env = False
            browser.get_adapter(url).init_poolmanager(1, 1, source_address=(address, 0))
            page = browser.post(f"{url}/login", data=form, headers={"Origin": url}, timeout=60)
        assert (page.url, page.status_code) == (url + form["next"], status)
