"""OpenStack Keystone, and Kodiak nodes that use it through `[proxy.keystone]`."""

import json
import os
import pathlib
import subprocess
import sys

import pytest
import requests

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "bench/identity"))

import clouds
import daemons

KODIAK = os.environ["KODIAK"]
PASSWORD = "correct horse"
SYSTEM = {"system": {"all": True}}


def call(method, url, token, body=None, **options):
    return requests.request(method, url, json=body, headers={"X-Auth-Token": token, **options.pop("headers", {})},
                            timeout=120, **options)


def good(response):
    assert response.ok, f"{response.url}: {response.status_code} {response.text}"
    return response


class Keystone:
    """One database behind two endpoints: `plain_url` has the default settings, and `url` has an admin project."""

    def __init__(self, processes, folder):
        server = clouds.Keystone()
        server.install()
        login = server.start(processes, folder)
        self.plain_url, self.admin_password = login["auth_url"], login["password"]
        [port] = daemons.free_ports(1)
        self.url = f"http://127.0.0.1:{port}/v3"
        second = folder / "admin-project"
        second.mkdir()
        admin_project = "[resource]\nadmin_project_name = admin\nadmin_project_domain_name = Default\n"
        (second / "keystone.conf").write_text((folder / "keystone.conf").read_text() + admin_project)
        # Keystone parses the command line, so gunicorn takes its settings from the environment.
        processes.start("admin-project", server.bin / "gunicorn", environment={
            "OS_KEYSTONE_CONFIG_DIR": str(second), "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{port} --workers 1"})
        processes.wait("Keystone", daemons.answers(self.url), seconds=300)
        self.system = self.token("admin", SYSTEM, self.admin_password)
        self.admin = self.token("admin", {"project": {"name": "admin", "domain": {"id": "default"}}},
                                self.admin_password)
        self.roles = {role["name"]: role["id"] for role in self.call("GET", "roles").json()["roles"]}

    def token(self, name, scope, password=PASSWORD):
        user = {"name": name, "domain": {"id": "default"}, "password": password}
        auth = {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": scope}
        return good(call("POST", f"{self.url}/auth/tokens", "", {"auth": auth})).headers["X-Subject-Token"]

    def call(self, method, path, body=None, **options):
        return good(call(method, f"{self.url}/{path}", self.system, body, **options))

    def create(self, kind, **attributes):
        return self.call("POST", f"{kind}s", {kind: attributes}).json()[kind]["id"]

    def user(self, name, place, *roles):
        """Creates a user with roles on `place`, which is `system` or `projects/ID`. Returns the ID."""
        user = self.create("user", name=name, password=PASSWORD, domain_id="default")
        for role in roles:
            self.call("PUT", f"{place}/users/{user}/roles/{self.roles[role]}")
        return user


class Node:
    """A Kodiak node without `[identity]`."""

    def __init__(self, data):
        self.data, self.is_running = data, False
        self.kodiak("up", "--listen", "127.0.0.1:0", "-d").check_returncode()
        self.kodiak("down").check_returncode()
        self.sections = ("\n" + (data / "kodiak.toml").read_text()).split("\n[")
        # The first start had [identity], whose key compute has used.
        (data / "servers").mkdir(exist_ok=True)
        (data / "identity.key").rename(data / "servers/compute.key")

    def kodiak(self, *arguments):
        return subprocess.run([KODIAK, *arguments, "--data", self.data], text=True, capture_output=True, check=False)

    def configure(self, without=("compute",), **keystone):
        self.stop()
        removed = ("identity", "network", "dashboard", *without)
        text = "\n[".join(section for section in self.sections if not section.startswith(removed))
        settings = {"password": PASSWORD, "remember": 0, **keystone}
        text += "\n[proxy.keystone]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        (self.data / "kodiak.toml").write_text(text)
        (self.data / "kodiak.log").write_text("")

    def start(self, **settings):
        self.configure(**settings)
        started = self.kodiak("up", "-d")
        assert started.returncode == 0, started.stderr
        self.is_running = True
        self.endpoints = json.loads((self.data / "endpoints.json").read_text())

    def stop(self):
        if self.is_running:
            self.kodiak("down").check_returncode()
        self.is_running = False

    def log(self):
        return (self.data / "kodiak.log").read_text()


@pytest.fixture(scope="session")
def keystone(tmp_path_factory):
    assert os.environ.get("KODIAK_ISOLATED"), "use tests/keystone/run"
    folder = tmp_path_factory.mktemp("keystone")
    processes = daemons.Daemons(folder)
    try:
        yield Keystone(processes, folder)
    finally:
        processes.stop()


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("kodiak") / "data")
    yield node
    node.stop()
