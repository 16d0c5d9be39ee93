"""The audit trail's page, and the entries of the dashboard and of every OpenStack route."""

import json
import re
import uuid
from pathlib import Path

import requests
from cloud import MARKUP
from playwright.sync_api import expect


def entries(cloud, *terms):
    return [json.loads(line) for line in cloud.kodiak("audit", "--all", "--json", *terms).splitlines()]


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
    expect(ui.row("ledger")).to_contain_text(user.name)
    expect(ui.row("identity:create_user")).to_contain_text("Access denied")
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
