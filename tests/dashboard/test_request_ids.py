"""Every request id that a page shows is in the node's log."""

import re
import time
import uuid

import requests


def logged(cloud, scope):
    """The log line of the error in a part of the page."""
    shown = scope.locator(".request-id code").text_content()
    [line] = [line for line in cloud.kodiak("logs").splitlines() if shown in line]
    return line


def test_the_errors_of_each_api_are_logged(cloud, ui, user):
    missing = {f"/{kind}/{uuid.uuid4()}": 404 for kind in ("servers", "volumes", "images", "networks", "buckets")}
    for path, status in (missing | {"/users": 403, "/health": 403}).items():
        ui.goto(path)
        line = logged(cloud, ui.main)
        assert f"status={status}" in line and path in line and user.name.split()[1] in line
    user.post("identity", f"/users/{user.id}/application_credentials", application_credential={"name": "taken"})
    ui.section("App credentials")
    ui.press("Create credential")
    ui.refused({"Name": "taken"}, "Request ID")
    assert "status=409" in logged(cloud, ui.dialog)


def test_probes_and_quoted_input_are_not_logged(cloud, ui, user):
    user.call("PUT", "object-store", "/quiet")
    ui.goto("/buckets/quiet?tab=settings")
    assert "/buckets/quiet" not in cloud.kodiak("logs")
    ui.main.get_by_role("region", name="Bucket policy").get_by_role("button", name="Edit").click()
    ui.refused({"Policy (JSON)": '{"pasted-secret": 1}'}, "pasted-secret")
    assert "pasted-secret" not in logged(cloud, ui.dialog)


def test_a_servers_history_is_logged(cloud, ui, user):
    order = {"imageRef": user.image("disk"), "flavorRef": user.find("compute", "flavors", "m1.tiny")["id"]}
    server = user.post("compute", "/servers", server={"name": "web", "networks": "none", **order})["server"]["id"]
    user.wait("compute", "servers", "web", status="ACTIVE")
    user.post("compute", f"/servers/{server}/action", **{"os-stop": None})
    ui.goto(f"/servers/{server}?tab=history")
    shown = re.findall("req-[0-9a-f-]{36}", ui.main.text_content())
    lines = [line for line in cloud.kodiak("logs").splitlines() if server in line and user.id in line]
    assert len(shown) == 2 and all(it in "".join(lines) for it in shown)


def test_failed_logins_cannot_flood_the_log(start_cloud, open_browser):
    cloud = start_cloud()
    ui = open_browser(cloud).log_in(cloud.admin)
    form, begun = {"user": "nobody", "password": "wrong-secret"}, time.monotonic()
    pages = [requests.post(cloud.url + "/login", form, headers={"Origin": cloud.url}).text for _ in range(130)]
    limit = 120 * (1 + (time.monotonic() - begun) // 60)
    shown, log = re.findall("req-[0-9a-f-]{36}", "".join(pages)), cloud.kodiak("logs")
    assert 120 <= len(shown) == log.count("showed an API error") <= limit
    assert all(it in log for it in shown) and "wrong-secret" not in log
    ui.goto("/volumes/missing")
    assert "status=404" in logged(cloud, ui.main)
