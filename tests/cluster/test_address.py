"""The shared address of `cluster.address`, on three machines. The test process is a client on their LAN."""

import base64
import contextlib
import json
import os
import re
import shutil
import signal
import socket

import pytest
import requests
from botocore.exceptions import BotoCoreError, ClientError
from framework import TIMEOUT, Api, Cluster, run, wait_until
from framework.command import spawn
from machines import CLIENTS, NETWORK, PEERS, sh

ADDRESS = f"{NETWORK}.100"
#: The test process has this address.
CLIENT = f"{NETWORK}.1"
#: Like kodiak-address.service, except for the user.
CAPABILITIES = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw")


class Site:
    """The nodes, their machines and their helpers."""

    def __init__(self, machines, new_node):
        self.machines = machines
        self.new_node = new_node
        self.nodes = []
        self.helpers = {}

    def create(self, count=3, *, init=(), enable=(), tls=False, settings=None, address=ADDRESS):
        """Only the first node is given the address. Each helper starts before its data directory exists."""
        cluster = Cluster(self._new_node, init=init, settings=settings)
        self.nodes = cluster.nodes
        for _ in range(count):
            node = cluster.add()
            if node is cluster[0]:
                node.configure("cluster", address=address)
            elif tls:
                self._copy_authority(node)
            if enable:
                node.cli("enable", *enable)
            node.up(*(["--tls"] if tls else []))
        cluster.wait_until_settled()
        return self

    def _new_node(self, name):
        node = self.new_node(name)
        node.listen = f"{self.machines[name].address}:{CLIENTS}"
        node.cluster_listen = f"{self.machines[name].address}:{PEERS}"
        self.start_helper(node)
        return node

    def _copy_authority(self, node):
        (node.folder / "tls").mkdir(exist_ok=True)
        for name in ("ca.crt", "ca.key"):
            shutil.copy(self.nodes[0].folder / "tls" / name, node.folder / "tls")

    def start_helper(self, node):
        command = (*node.wrapper, *CAPABILITIES, os.environ["KODIAK"], "address", "serve", "--data", node.folder)
        self.helpers[node.name] = spawn(*command, log=node.log, environment={})

    def stop_helper(self, node):
        helper = self.helpers[node.name]
        helper.terminate()
        assert helper.wait(TIMEOUT) == 0

    def close(self):
        for helper in self.helpers.values():
            helper.kill()
            helper.wait()

    def has_address(self, node, address=ADDRESS):
        [link] = json.loads(self.machines[node.name].inside("ip", "-json", "address", "show", "dev", "eth0"))
        return any(entry["local"] == address for entry in link["addr_info"])

    def holders(self):
        return [node for node in self.nodes if self.has_address(node)]

    def holder(self, other_than=None):
        """Waits until exactly one machine has the address."""
        return wait_until("one node holds", self.holders, accept=lambda it: len(it) == 1 and it != [other_than])[0]

    def wait_until_ready(self, *nodes):
        for node in nodes or self.nodes:
            url = self.own_url(node, node.endpoints()["s3"]["url"])
            wait_until(f"{node.name} is ready", lambda url=url: self.get(f"{url}/minio/health/ready").ok)

    def own_url(self, node, url):
        return url.replace(ADDRESS, self.machines[node.name].address)

    @property
    def verify(self):
        return self.nodes[0].endpoints().get("ca_file", True)

    def get(self, url):
        return Api(url).send("GET", verify=self.verify)

    @contextlib.contextmanager
    def powered_off(self, node):
        """The cable goes first, so that no peer is told. Only the kernel can remove the address."""
        link = self.machines[node.name].name
        sh("ip", "link", "set", link, "nomaster")
        self.helpers[node.name].kill()
        self.helpers[node.name].wait()
        node.kill()
        yield
        sh("ip", "link", "set", link, "master", "cluster")
        self.start_helper(node)
        node.up()
        self.wait_until_ready(node)


class Browser:
    """A dashboard login, with the cookies that a browser keeps."""

    def __init__(self, url, user, password, verify=True):
        self.url = url
        self.verify = verify
        self.cookies = {}
        assert self.send("POST", "/login", data={"user": user, "password": password}).status_code == 303
        self.csrf = re.search(r'data-csrf="(\w+)"', self.send("GET", "/buckets").text)[1]

    def send(self, method, path, url=None, **options):
        url = url or self.url
        headers = {"Origin": url, "Cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())}
        if method != "GET" and self.cookies:
            headers["X-CSRF-Token"] = self.csrf
        response = Api(url, headers).send(method, path, allow_redirects=False, verify=self.verify, **options)
        # A cookie that the server deletes is kept, like a copy that a thief has.
        self.cookies |= {name: value for name, value in response.cookies.items() if value}
        return response

    def wait_for_page(self, path):
        def load():
            response = self.send("GET", path, timeout=5)
            assert response.status_code != 303, "the login has ended"
            return response

        return wait_until(f"{path} loads", load, retry_on=requests.RequestException).text


@pytest.fixture
def site(machines, new_node_in_namespace):
    site = Site(machines, new_node_in_namespace)
    yield site
    site.close()


@pytest.fixture
def store(site):
    """A cluster without a database, and an S3 client of the shared address that has written an object."""
    site.create().wait_until_ready()
    site.holder()
    site.s3 = site.nodes[0].s3()
    assert site.s3.meta.endpoint_url == f"http://{ADDRESS}:{CLIENTS}"
    site.s3.create_bucket(Bucket="notes")
    site.s3.put_object(Bucket="notes", Key="first", Body=b"kept")
    return site


def wait_for_s3(store):
    def write_and_read():
        store.s3.put_object(Bucket="notes", Key="later", Body=b"new")
        return store.s3.get_object(Bucket="notes", Key="first")["Body"].read()

    assert wait_until("S3 responds", write_and_read, retry_on=(BotoCoreError, ClientError)) == b"kept"


def times_taken(site):
    return sum(node.log_text().count("taking the address") for node in site.nodes)


def wait_for_log(node, text):
    wait_until(f"{node.name} logs {text!r}", lambda: text in node.log_text())


def test_the_address_survives_a_power_loss_and_does_not_move_back(store):
    for _ in range(2):
        old = store.holder()
        with store.powered_off(old):
            new = store.holder(other_than=old)
            wait_for_s3(store)
            taken = times_taken(store)

        wait_for_s3(store)
        assert store.holders() == [new]
        assert times_taken(store) == taken


def test_a_stopping_node_hands_the_address_over_while_it_still_serves(site):
    site.create(settings={"cluster": {"shutdown_delay": "1h"}}).wait_until_ready()
    old = site.holder()

    old.process.terminate()
    site.holder(other_than=old)
    assert site.get(f"http://{ADDRESS}:{CLIENTS}/minio/health/ready").ok
    assert old.is_running


def test_a_stopping_holder_does_not_wait_for_an_upload_that_has_lost_its_client(site):
    site.create(settings={"proxy.server": {"drain": "1h", "body_timeout": "1h"}}).wait_until_ready()
    old = site.holder()
    s3 = old.s3()
    s3.create_bucket(Bucket="notes")
    path = s3.generate_presigned_url("put_object", {"Bucket": "notes", "Key": "slow"}).split(f":{CLIENTS}")[1]

    with socket.create_connection((ADDRESS, CLIENTS), TIMEOUT) as upload:
        headers = f"Host: {ADDRESS}:{CLIENTS}\r\nContent-Length: 1000\r\nExpect: 100-continue"
        upload.sendall(f"PUT {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert upload.recv(100).startswith(b"HTTP/1.1 100")
        old.stop()

    assert not site.has_address(old)
    assert "failed to hand" not in old.log_text()
    site.holder(other_than=old)


def test_a_paused_node_or_helper_loses_the_address(store):
    for process_of in (lambda node: node.process, lambda node: store.helpers[node.name]):
        old = store.holder()
        process_of(old).send_signal(signal.SIGSTOP)
        new = store.holder(other_than=old)
        wait_for_s3(store)
        taken = times_taken(store)

        standbys = old.log_text().count("standing by")
        process_of(old).send_signal(signal.SIGCONT)
        wait_until("it stands by", lambda old=old, before=standbys: old.log_text().count("standing by") > before)
        store.wait_until_ready()
        assert store.holders() == [new]
        assert times_taken(store) == taken


def test_a_holder_that_reaches_no_majority_gives_the_address_up(store):
    old = store.holder()
    peers = [store.machines[node.name] for node in store.nodes if node is not old]
    with store.machines[old.name].cut_off(*peers):
        new = store.holder(other_than=old)
        wait_for_s3(store)
    store.wait_until_ready()

    # The others still reach this one.
    rule = f"chain c {{ type filter hook output priority 0;\ntcp dport {PEERS} drop\n}}\n"
    with store.machines[new.name].rules("oneway", rule):
        last = store.holder(other_than=new)
        wait_for_s3(store)

        next(node for node in store.nodes if node not in (new, last)).kill()
        new.kill()
        wait_until("a node that is alone has no address", store.holders, accept=lambda it: it == [])


def test_a_node_without_a_helper_is_passed_over(store, new_laptop):
    first = store.holder()
    store.stop_helper(first)
    second = store.holder(other_than=first)
    wait_for_log(first, "address helper is not running")
    wait_for_s3(store)

    laptop = new_laptop().log_in(first, "laptop")
    [profile] = laptop.json("profiles")
    own = [f"http://{machine.address}:{CLIENTS}" for machine in store.machines.values()]
    assert sorted(profile["addresses"]) == sorted([f"http://{ADDRESS}:{CLIENTS}", *own])

    for node in store.nodes:
        if node is not first:
            store.stop_helper(node)
    assert store.holders() == []
    # Commands do not need the address, on a node or on another computer.
    assert "notes" in second.cli("bucket", "list").stdout
    assert "notes" in laptop.cli("bucket", "list").stdout

    store.start_helper(first)
    assert store.holder() is first
    wait_for_s3(store)


def test_nodes_that_disagree_are_reported(store):
    store.nodes[2].configure("cluster", address=f"{NETWORK}.101").restart()
    status = store.nodes[0].cli("status", "--json", check=False).stdout
    assert "settings-differ" in status and "Nodes disagree on cluster.address" in status


def test_an_address_that_is_in_use_or_off_the_lan_is_not_taken(site):
    [node] = site.create(1, address=CLIENT).nodes
    wait_for_log(node, f"uses {CLIENT}")
    assert not site.has_address(node, CLIENT)

    site.machines[node.name].inside("ip", "route", "add", "192.0.2.0/24", "via", f"{NETWORK}.254")
    for address, reason in ((f"{NETWORK}.254", "is one of its gateways"), ("192.0.2.7", "is not a host address")):
        node.configure("cluster", address=address).restart()
        wait_for_log(node, f"{address} {reason}")
        assert not site.has_address(node, address)

    for address, reason in (("127.0.0.2", "no machine can have"), ("2001:db8::1", "IPv4"), ("cloud", "IPv4")):
        refusal = node.configure("cluster", address=address).cli("config", "check", check=False)
        assert refusal.returncode == 1 and reason in refusal.stderr


def test_the_helper_refuses_to_run_twice_or_without_its_capabilities(site):
    [node] = site.create(1).nodes
    site.holder()

    assert "already runs" in node.cli("address", "serve", check=False).stderr
    weak = ("setpriv", "--bounding-set=-net_raw", os.environ["KODIAK"], "address", "serve", "--data", node.folder)
    assert "needs CAP_NET_ADMIN and CAP_NET_RAW" in run(*node.wrapper, *weak, check=False).stderr


def assert_logout_ends_the_login_everywhere(site, browser):
    urls = [site.own_url(node, browser.url) for node in site.nodes]
    for url in urls:
        assert browser.send("GET", "/buckets", url).status_code == 200

    assert browser.send("POST", "/logout").status_code == 204
    for url in urls:
        # This page calls no API.
        wait_until("the cookie is refused", lambda url=url: browser.send("GET", "/manual", url).status_code == 303)
        assert browser.send("GET", "/buckets", url).status_code == 303


def test_https_and_a_login_by_key_survive_a_move(site):
    site.create(enable=["dashboard"], tls=True).wait_until_ready()
    old = site.holder()
    endpoints = old.endpoints()
    assert endpoints["dashboard"] == f"https://{ADDRESS}:8088"
    key = endpoints["s3"]
    browser = Browser(endpoints["dashboard"], key["access_key"], key["secret_key"], site.verify)

    with site.powered_off(old):
        site.holder(other_than=old)
        browser.wait_for_page("/buckets")
        assert browser.send("POST", "/renew").status_code == 204
        assert site.get(f"https://{ADDRESS}:{CLIENTS}/minio/health/ready").ok

    assert_logout_ends_the_login_everywhere(site, browser)


def test_the_catalog_names_the_address_and_a_keystone_login_survives_a_move(site, new_database):
    site.create(init=("--database", new_database())).wait_until_ready()
    old = site.holder()
    first = site.nodes[0]
    endpoints = first.endpoints()
    login = endpoints["identity"]
    assert login["auth_url"] == f"http://{ADDRESS}:5000/v3"
    token = first.admin_token()
    headers = {"X-Auth-Token": token}

    for node in site.nodes:
        catalog = Api(site.own_url(node, login["auth_url"]), headers)("GET", "/auth/catalog").json()["catalog"]
        urls = {entry["type"]: {it["url"].split("/")[2] for it in entry["endpoints"]} for entry in catalog}
        assert {"identity", "object-store", "s3", "image", "volumev3"} <= urls.keys()
        assert {host.split(":")[0] for hosts in urls.values() for host in hosts} == {ADDRESS}

    browser = Browser(endpoints["dashboard"], login["user"], login["password"])
    cookie = base64.urlsafe_b64decode(browser.cookies["kodiak_session_8088"] + "==")
    assert len(cookie) > len(token) and b"unscoped" not in cookie
    glance = first.glance(token)
    cinder = first.cinder(token)
    cinder.create("/volumes", volume={"size": 1, "name": "before-the-move"})

    with site.powered_off(old):
        site.holder(other_than=old)
        assert "before-the-move" in browser.wait_for_page("/volumes")
        assert browser.send("POST", "/renew").status_code == 204
        assert glance("GET", "/images").json()["images"] == []

    assert_logout_ends_the_login_everywhere(site, browser)

    # The dashboard calls the services of its own node.
    for node in site.nodes:
        site.stop_helper(node)
    direct = Browser(site.own_url(first, endpoints["dashboard"]), login["user"], login["password"])
    assert "before-the-move" in direct.wait_for_page("/volumes")


def test_a_renewed_login_outlives_the_token_that_it_began_with(site, new_database):
    [node] = site.create(1, init=("--database", new_database())).nodes
    node.configure("identity", token_life=30).restart()
    site.holder()
    endpoints = node.endpoints()
    browser = Browser(endpoints["dashboard"], "admin", endpoints["identity"]["password"])
    first_cookies = dict(browser.cookies)
    # It expires after the token in that cookie.
    keystone = node.keystone(node.admin_token())

    def has_expired():
        assert browser.send("POST", "/renew").status_code == 204
        return keystone.send("GET", "/auth/projects").status_code == 401

    wait_until("the first token has expired", has_expired, interval=1)
    node.restart()
    site.holder()
    browser.wait_for_page("/buckets")

    browser.cookies = first_cookies
    node.restart()
    site.holder()
    assert browser.send("GET", "/buckets").status_code == 303
