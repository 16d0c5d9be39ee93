"""OpenStack's own dashboard, Horizon, works against Kodiak."""

import os
import re
import socket
import subprocess
from pathlib import Path

import pytest
import requests
from cloud import until

PORT = 18000
SETTINGS = """
from openstack_dashboard.settings import *
ALLOWED_HOSTS = ["127.0.0.1"]
OPENSTACK_KEYSTONE_URL = {keystone!r}
SECRET_KEY = "used only by this test"
STATIC_ROOT = COMPRESS_ROOT = {static!r}
COMPRESS_ENABLED = COMPRESS_OFFLINE = False
CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
"""


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", PORT)) == 0


@pytest.fixture
def horizon(cloud, tmp_path):
    settings = SETTINGS.format(keystone=cloud.endpoints["identity"]["auth_url"], static=str(tmp_path / "static"))
    (tmp_path / "kodiak_settings.py").write_text(settings)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(tmp_path), "DJANGO_SETTINGS_MODULE": "kodiak_settings"}
    command = [
        Path(os.environ["KODIAK_HORIZON"], "bin/django-admin"),
        "runserver",
        "--noreload",
        "--insecure",
        str(PORT),
    ]
    with (tmp_path / "horizon.log").open("w") as log:
        server = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
    until(lambda: server.poll() is not None or is_listening(), "Horizon's listener")
    assert server.poll() is None, (tmp_path / "horizon.log").read_text()
    yield f"http://127.0.0.1:{PORT}"
    server.terminate()
    server.wait()


def test_horizon_logs_in_and_launches_a_server(cloud, horizon):
    user = cloud.member(name="horizon", project="horizon")
    network = user.post("network", "/networks", network={"name": "backend"})["network"]["id"]
    user.post("network", "/subnets", subnet={"network_id": network, "cidr": "10.8.0.0/24", "ip_version": 4})
    session = requests.Session()
    hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', session.get(horizon + "/auth/login/").text))
    form = {**hidden, "username": user.name, "password": user.password}
    assert session.post(horizon + "/auth/login/", form, allow_redirects=False).status_code == 302

    # Horizon's launch wizard posts to this endpoint of Horizon's.
    server = {"name": "from-horizon", "source_id": user.image("debian"), "key_name": None, "user_data": ""}
    server |= {"flavor_id": user.find("compute", "flavors", "m1.tiny")["id"], "security_groups": []}
    server |= {"nics": [{"net-id": network, "v4-fixed-ip": ""}]}
    headers = {"X-Requested-With": "XMLHttpRequest", "X-CSRFToken": session.cookies["csrftoken"]}
    launched = session.post(horizon + "/api/nova/servers/", json=server, headers=headers)
    assert launched.status_code == 201, launched.text
    [address] = user.wait("compute", "servers", "from-horizon", status="ACTIVE")["addresses"]["backend"]
    assert address["addr"] in session.get(horizon + "/project/instances/").text
