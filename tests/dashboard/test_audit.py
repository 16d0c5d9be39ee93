"""The audit trail's page, and the entries of the dashboard and of every OpenStack route."""

import json
import re
import uuid
from pathlib import Path
from urllib.parse import urljoin

import requests
from cloud import MARKUP, until
from playwright.sync_api import expect
from test_servers import PUBLIC_KEY


def entries(cloud, *terms):
    return [json.loads(line) for line in cloud.kodiak("audit", "--all", "--json", *terms).splitlines()]


def sentences(ui, text=None):
    return ui.main.locator(".sentence", has_text=text)


def test_search_and_export(cloud, ui, user, log_in):
    cloud.member().call("PUT", "object-store", "/foreign")
    for number in range(30):
        user.call("PUT", "object-store", f"/paged-{number}")
    user.post("network", "/networks", network={"name": f"lab {MARKUP}"})
    user.call("POST", "identity", "/users", check=False, json={"user": {"name": "intruder"}})
    ui.section("Volumes")
    ui.press("Create volume")
    ui.submit({"Name": "ledger", "Size (GiB)": 1})
    ui.section("Audit trail")
    expect(sentences(ui, "ledger")).to_have_text(f"{user.name} created volume ledger")
    expect(sentences(ui, "created network")).to_have_text(f"{user.name} created network lab {MARKUP}")
    expect(ui.row("tried to create a user")).to_contain_text("Access denied")
    ui.check("audit")

    def search(text):
        ui.main.get_by_role("searchbox").fill(text)
        ui.main.get_by_role("searchbox").press("Enter")

    search("colour=red")
    expect(ui.main.get_by_role("alert")).to_contain_text("Cannot search")
    search("foreign")
    expect(ui.main).to_contain_text("Nothing matches")
    search("service=swift")
    ui.main.get_by_role("link", name="Next").click()
    expect(ui.main.locator("tbody tr")).to_have_count(5)
    with ui.page.expect_download() as download:
        ui.main.get_by_role("link", name="Download").click()
    exported = [json.loads(line)["resource"] for line in download.value.path().read_text().splitlines()]
    assert exported == [f"paged-{29 - number}" for number in range(30)]

    reader = log_in(cloud.member("reader"))
    expect(reader.page.get_by_role("link", name="Audit trail")).to_have_count(0)
    assert [reader.page.request.get(cloud.url + path).status for path in ("/audit", "/audit/export")] == [403, 403]
    assert requests.get(cloud.url + "/audit/export", allow_redirects=False).status_code == 303


def test_entries_have_the_browsers_address(start_cloud, open_browser):
    cloud = start_cloud({"forwarding": {"trusted_proxies": ["127.0.0.1"]}})
    forwarded = {"X-Forwarded-For": "192.0.2.7"}
    requests.post(cloud.url + "/login", {"user": "hunter2", "password": "x"}, headers={"Origin": cloud.url} | forwarded)
    ui = open_browser(cloud, extra_http_headers=forwarded).log_in(cloud.admin)
    ui.section("Buckets")
    ui.press("Create bucket")
    ui.submit({"Name": "photos"})
    trail = entries(cloud, "address=192.0.2.7")
    logins = {(it["service"], it["user_name"], it["result"]) for it in trail if it["action"] == "Login"}
    assert logins == {(service, *it) for service in ("dashboard", "identity")
                      for it in [("", "denied"), ("admin", "success")]}
    assert {it["details"]["via"] for it in trail if it["resource"] == "photos"} == {"dashboard"}
    assert "hunter2" not in str(trail)


def test_every_released_route_that_writes_is_recorded(start_cloud):
    cloud = start_cloud()
    user, sent = cloud.member("reader"), {}
    for name in ("identity", "image", "volume", "compute", "network"):
        service = {"volume": "block-storage"}.get(name, name)
        routes = (Path(__file__).parents[1] / f"interface/routes-{name}.txt").read_text()
        writes = re.findall(r"^(POST|PUT|PATCH|DELETE|GET(?=.*associate)) /v[\d.]+(\S+)", routes, re.M)
        for method, path in writes:
            response = user.call(method, service, re.sub("{.*?}", uuid.UUID(int=1).hex, path), check=False, json={})
            sent[response.headers["X-Openstack-Request-Id"]] = f"{method} {path}"
    recorded = {it["request_id"] for it in entries(cloud)}
    assert len(sent) > 300 and [route for it, route in sent.items() if it not in recorded] == ["POST /s3tokens"]


def test_every_route_that_writes_has_a_sentence(start_cloud):
    cloud = start_cloud()
    user, sent = cloud.member("reader"), 0
    for service in ("identity", "image", "block-storage", "compute", "network"):
        root = urljoin(user.urls[service], "/")
        for path, operations in requests.get(root + "openapi.json").json()["paths"].items():
            writes = [it for it in operations if it in ("post", "put", "patch", "delete") or "associate" in path]
            url = urljoin(root, re.sub("{.*?}", uuid.UUID(int=1).hex, path))
            for method in writes:
                requests.request(method, url, headers={"X-Auth-Token": user.token}, json={})
                sent += 1

    lines = cloud.kodiak("audit", "--sentences", "--all").splitlines()
    assert len(lines) >= sent > 300
    assert [line for line in lines if re.search(" (ran|tried to run) ", line)] == []


def test_each_action_is_one_row(start_cloud, open_browser):
    cloud = start_cloud({"compute.hypervisor": {"driver": "test"}})
    admin, name = cloud.admin, f"web {MARKUP} {'x' * 80}"
    admin.image("debian")
    admin.post("compute", "/os-keypairs", keypair={"name": "laptop", "public_key": PUBLIC_KEY})
    since = entries(cloud)[0]["time"]

    ui = open_browser(cloud, viewport={"width": 1366, "height": 768})
    ui.goto("/login")
    ui.enter("admin", "wrong")
    expect(ui.page.get_by_role("alert")).to_be_visible()
    ui.log_in(admin)
    ui.section("Servers")
    ui.press("Launch server")
    ui.submit({"Name": name})
    until(lambda: entries(cloud, "action=create_floatingip"), "the launch's last step")
    server = admin.wait("compute", "servers", name, status="ACTIVE")
    ui.section("Networks")
    ui.press("Create network")
    ui.submit({"Name": "backend"})
    admin.call("DELETE", "compute", f"/servers/{server['id']}")
    admin.gone("compute", "servers", name)
    until(lambda: entries(cloud, "action=delete_port"), "the deletion's last step")

    ui.goto(f"/audit?q=since={since}")
    expect(sentences(ui)).to_have_text([
        f"admin deleted server {name}",
        "admin created network backend",
        f"admin launched server {name}",
        "admin created security group kodiak-ssh",
        "admin logged in",
        "admin tried to log in",
        "admin created key pair laptop",
    ])
    expect(ui.row("tried to log in")).to_contain_text("Access denied")
    shown = ui.main.locator(".audit-action dl").count()
    assert shown == len(entries(cloud, f"since={since}")) > 15
    ui.check("audit-actions")

    launch = ui.row("launched server")
    expect(launch.get_by_text("os_compute_api:servers:create")).to_be_hidden()
    launch.locator("summary").click()
    expect(launch.get_by_text("os_compute_api:servers:create")).to_be_visible()
    expect(launch.get_by_text("admin created floating IP")).to_be_visible()
    ui.check("audit-opened")
    for width in (390, 1366):
        ui.page.set_viewport_size({"width": width, "height": 768})
        assert ui.main.locator(".scroll").evaluate("box => box.scrollWidth - box.clientWidth") == 0

    ui.page.context.add_cookies([{"name": "kodiak_language", "value": "ko", "url": cloud.url}])
    ui.goto("/audit?q=web")
    expect(sentences(ui).first).to_have_text(f"admin 님이 서버 {name}을(를) 삭제했습니다")
    ui.check("audit-korean")
