"""OpenStack's own dashboard, Horizon, works against Kodiak."""

import os
import socket
import subprocess
from pathlib import Path

import pytest
from cloud import until
from playwright.sync_api import expect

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


def test_horizon_logs_in_and_launches_a_server(cloud, chromium, horizon):
    user = cloud.member(name="horizon", project="horizon")
    image = user.image("debian")
    network = user.post("network", "/networks", network={"name": "backend"})["network"]["id"]
    user.post("network", "/subnets", subnet={"network_id": network, "cidr": "10.8.0.0/24", "ip_version": 4})
    with chromium.new_context(viewport={"width": 1400, "height": 1000}) as context:
        # The first request compiles Horizon's style sheets.
        context.set_default_timeout(180_000)
        page = context.new_page()
        page.goto(horizon + "/auth/login/?next=/project/instances/")
        page.fill("#id_username", user.name)
        page.fill("#id_password", user.password)
        page.click("#loginBtn")
        page.get_by_text("Launch Instance").first.click()
        wizard = page.locator(".modal")
        wizard.locator("#name").fill("from-horizon")
        for step, choice in (("Source", "debian"), ("Flavor", "m1.tiny"), ("Networks", "backend")):
            wizard.locator(".nav-item a", has_text=step).first.click()
            row = wizard.locator("tr:visible", has_text=choice).first
            row.wait_for()
            # Horizon selects the only choice of some steps by itself.
            for button in row.locator("button:has(.fa-arrow-up)").all():
                button.click()
        wizard.get_by_role("button", name="Launch Instance").click()
        server = user.wait("compute", "servers", "from-horizon", status="ACTIVE")
        page.goto(horizon + "/project/instances/")
        expect(page.locator("#instances tbody tr", has_text="from-horizon")).to_contain_text("10.8.0.")
    [root] = server["os-extended-volumes:volumes_attached"]
    assert user.get("block-storage", f"/volumes/{root['id']}")["volume"]["volume_image_metadata"]["image_id"] == image
