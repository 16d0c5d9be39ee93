"""Administration, and the admin API."""

import re
import shutil
import subprocess

import requests
from cloud import KODIAK, MARKUP, Cloud, User, until
from playwright.sync_api import expect


def status(cloud, token, route="status"):
    return requests.get(f"{cloud.url}/admin/v1/{route}", headers={"X-Auth-Token": token})


def test_a_project_gets_users_groups_and_roles(cloud, log_in):
    ui, admin = log_in(cloud.admin), cloud.admin
    project, name, group, role = (f"{kind} {MARKUP}" for kind in ("lab", "ada", "staff", "auditor"))

    def roles():
        return {it["name"] for it in ada.authenticate().json().get("token", {}).get("roles", [])}

    ui.section("Projects")
    ui.press("Create project")
    ui.submit({"Name": project, "Description": MARKUP})
    project_page = ui.page.url
    ui.section("Users")
    ui.press("Create user")
    ui.submit({"Name": name, "Password": "lovelace", "Project": project, "Role": "reader"}, check="user-create")
    ada = User(cloud, name, "lovelace", project)
    assert roles() == {"reader"}
    ui.check("user")
    ui.section("Roles")
    ui.press("Create role")
    ui.submit({"Name": role})
    ui.check("roles")
    ui.section("Groups")
    ui.check("groups-empty")
    ui.press("Create group")
    ui.submit({"Name": group})
    ui.check("groups-full")
    ui.choose("Add user", group)
    ui.submit({"User": name})

    ui.page.goto(project_page)
    ui.press("Add group")
    ui.submit({"Group": group, "Role": role})
    ui.check("project")
    ui.choose("Remove", name)
    ui.submit()
    assert roles() == {role}
    ui.press("Add user")
    ui.submit({"User": name})
    ui.follow(group)
    ui.check("group")
    ui.choose("Remove", name)
    ui.submit()
    assert roles() == {"member", "reader"}

    ui.goto(f"/users/{ada.id}")
    ui.choose("Set password")
    ui.submit({"New password": "changed"})
    assert ada.authenticate("changed").ok
    ui.choose("Edit")
    ui.submit({"Enabled": False})
    assert not ada.authenticate("changed").ok
    for kind, doomed in (("users", name), ("groups", group), ("roles", role), ("projects", project)):
        ui.goto(f"/{kind}/{admin.find('identity', kind, doomed)['id']}")
        ui.choose("Delete")
        ui.submit()
        ui.at(kind.title())
        ui.check(kind)
        assert not admin.find("identity", kind, doomed)


def test_quotas_are_set_in_each_service(cloud, log_in, user):
    ui = log_in(cloud.admin)
    ui.goto(f"/projects/{user.project_id}?tab=quotas")
    changes = {"Compute": "vCPUs", "Volumes": "Snapshots", "Network": "Routers", "Objects": "Size"}
    for section, label in changes.items():
        ui.main.get_by_role("region", name=section).get_by_role("button", name="Edit").click()
        ui.submit({label: 3})
    ui.check("quotas")
    assert user.get("compute", "/limits")["limits"]["absolute"]["maxTotalCores"] == 3
    assert user.get("block-storage", "/limits")["limits"]["absolute"]["maxTotalSnapshots"] == 3
    assert user.get("network", f"/quotas/{user.project_id}")["quota"]["router"] == 3
    assert user.call("HEAD", "object-store", "").headers["X-Account-Quota-Bytes"] == str(3 << 30)
    assert ui.commands[-1].endswith(f"quota-bytes:{3 << 30}")


def test_an_object_quota_from_either_header_is_shown_kept_and_removed(cloud, log_in, user):
    ui, account = log_in(cloud.admin), user.urls["object-store"]
    objects = ui.main.get_by_role("region", name="Objects")
    user.call("PUT", "object-store", "/files")
    for header, limit, shown in [("X-Account-Quota-Bytes", 5 << 20, "5 MiB"), ("X-Account-Meta-Quota-Bytes", 3, "3 B")]:
        requests.post(account, headers={"X-Auth-Token": cloud.admin.token, header: str(limit)}).raise_for_status()
        ui.goto(f"/projects/{user.project_id}?tab=quotas")
        expect(objects).to_contain_text(shown)
        objects.get_by_role("button", name="Edit").click()
        ui.submit()
        assert user.call("HEAD", "object-store", "").headers["X-Account-Quota-Bytes"] == str(limit)
    assert user.call("PUT", "object-store", "/files/four", data=b"four", check=False).status_code == 413
    objects.get_by_role("button", name="Edit").click()
    ui.submit({"Size": ""})
    expect(objects).to_contain_text("Unlimited")
    user.call("PUT", "object-store", "/files/four", data=b"four")


def test_lists_are_sorted_by_name_and_the_sidebar_fits(cloud, log_in):
    names = [f"sorted-{letter}" for letter in "dbeac"]
    ui = log_in(cloud.admin)
    for kind in ("project", "user", "role"):
        for name in names:
            cloud.admin.post("identity", f"/{kind}s", **{kind: {"name": name}})
        ui.goto(f"/{kind}s?q=sorted-")
        expect(ui.row("sorted-").locator("td:first-child")).to_have_text(sorted(names))
    expect(ui.page.locator(".sidebar a").last).to_be_in_viewport(ratio=1)
    ui.page.set_viewport_size({"width": 1280, "height": 500})
    ui.section("Flavors")
    expect(ui.page.locator(".brand")).to_be_in_viewport(ratio=1)


def test_flavors(cloud, log_in):
    ui = log_in(cloud.admin)
    ui.section("Flavors")
    ui.press("Create flavor")
    ui.submit({"Name": "custom", "vCPUs": 3, "Memory (MiB)": 768})
    assert cloud.admin.find("compute", "flavors", "custom")["ram"] == 768
    ui.check("flavors")
    ui.choose("Delete", "custom")
    ui.submit()
    assert not cloud.admin.find("compute", "flavors", "custom")


def kodiak_status(cloud):
    return subprocess.run([KODIAK, "status", "--data", cloud.data], text=True, stdout=subprocess.PIPE).stdout


def assert_says_what_status_says(ui):
    def words(text):
        # Other processes change the free space.
        return re.sub(r"\d+%|[\d.]+ \w+ free|`|^- |^Next:|\[docs/\S+", "", text, flags=re.MULTILINE).split()

    def shown():
        parts = [ui.main.locator(selector).all_text_contents() for selector in (".report > *", ".advice .message")]
        return "\n".join(parts[0] + parts[1])

    until(lambda: words(shown()) == words(kodiak_status(ui.cloud)), f"kodiak status to say {shown()}")


def test_the_health_page_shows_devices_rings_and_traffic(cloud, log_in):
    ui = log_in(cloud.admin)
    until(lambda: any(it["requests"] > 0 for it in status(cloud, cloud.admin.token).json()["traffic"]), "a sample")
    ui.section("Health")
    expect(ui.page.locator(".title .badge")).to_have_text(kodiak_status(cloud).split()[1].strip(":").title())
    expect(ui.main.locator(".node .disk")).to_have_text([re.compile("d1, d2, d3")])
    assert_says_what_status_says(ui)
    assert ui.main.locator("polyline").last.get_attribute("points")
    ui.check("health")
    ui.tab("Details")
    expect(ui.row("account").first).to_contain_text("1,024")
    ui.check("health-details")


def test_the_health_page_shows_a_lost_device(start_cloud, open_browser):
    cloud = start_cloud()
    cloud.down()
    shutil.rmtree(cloud.data / "d2")
    cloud.up()
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.section("Health")
    expect(ui.page.locator(".title .badge")).to_have_text("Critical")
    assert_says_what_status_says(ui)
    expect(ui.main.locator(".disk", has_text="d2").locator(".badge")).to_have_text("Failed")
    ui.check("health-failed")
    finding = ui.main.locator(".advice > li", has_text="A device has failed")
    expect(finding.locator(".procedure code")).to_have_text("kodiak device replace DEVICE PATH")
    finding.get_by_role("link", name="A device has failed").click()
    ui.at("Health findings")
    expect(ui.main.get_by_role("heading", name="device-failed")).to_be_in_viewport()
    ui.check("health-procedure")


def test_the_admin_api_reports_a_clusters_nodes(tmp_path):
    def kodiak(node, *arguments):
        command = [KODIAK, *arguments, "--data", tmp_path / node]
        return subprocess.run(command, text=True, stdout=subprocess.PIPE, check=True).stdout

    free = ["--listen", "127.0.0.1:0", "--cluster-listen", "127.0.0.1:0"]
    kodiak("n1", "cluster", "init", "--node", "n1", "--replicas", "1", *free)
    with (tmp_path / "n1/kodiak.toml").open("a") as settings:
        settings.write('\n[identity]\nlisten = "127.0.0.1:0"\n')
    kodiak("n1", "enable", "dashboard")
    cloud = Cloud(tmp_path / "n1")
    token = re.search(r"kodiak1-\S+", kodiak("n1", "cluster", "token"))[0]
    kodiak("n2", "cluster", "join", "--node", "n2", "--token", token, *free)
    report = status(cloud, cloud.admin.token).json()
    health = status(cloud, cloud.admin.token, "health").json()
    cloud.down()
    assert [(disk["node"], disk["problem"] is None) for disk in health["disks"]] == [("n1", True), ("n2", False)]
    assert health["advice"][0].startswith("Node n2 is down")
    assert [(node["name"], node["problem"] is None) for node in report["nodes"]] == [("n1", True), ("n2", False)]
    assert report["nodes"][0]["devices"] and report["nodes"][0]["jobs"] and len(report["rings"]) == 3


def test_only_cloud_administrators_use_the_admin_api(cloud):
    system = cloud.admin.authenticate(scope={"system": {"all": True}}).headers["X-Subject-Token"]
    unscoped = cloud.admin.authenticate(scope="unscoped").headers["X-Subject-Token"]
    colleague = cloud.member()
    cloud.grant(colleague.name, "admin", "member")
    tokens = {
        "administrator": (cloud.admin.token, 200),
        "system administrator": (system, 200),
        "unscoped administrator": (unscoped, 403),
        "administrator of another project": (cloud.member("admin").token, 403),
        "member of the admin project": (User(cloud, colleague.name, colleague.password, "admin").token, 403),
        "invalid token": ("invalid", 401),
        "no token": (None, 401),
    }
    for who, (token, expected) in tokens.items():
        for route in ("status", "health", "keys", "capacity"):
            assert status(cloud, token, route).status_code == expected, (who, route)
        # An administrator gets as far as the missing job, host or configuration.
        for method, route, if_admitted in [
            ("POST", "jobs/none/retry", 404),
            ("POST", "checkpoints", 409),
            ("POST", "hosts/none/drain", 404),
            ("GET", "hosts/none/drain", 404),
            ("POST", "commands/node/drain", 400),
            ("GET", "commands/config/history", 200),
            ("GET", "commands/maintenance/status", 200),
            ("GET", "chunks", 200),
            ("GET", "nodes/local/usage", 200),
            ("GET", "nodes/none/usage", 404),
            ("GET", "nodes/local/usage?period=year", 400),
        ]:
            url, headers = f"{cloud.url}/admin/v1/{route}", {"X-Auth-Token": token}
            response = requests.request(method, url, headers=headers, json={} if method == "POST" else None)
            assert response.status_code == (if_admitted if expected == 200 else expected), (who, route)


def test_members_get_no_administration(ui):
    expect(ui.page.locator(".sidebar")).not_to_contain_text("Administration")
    expect(ui.main).not_to_contain_text("Largest buckets")
    expect(ui.main).not_to_contain_text("Largest volumes")
    of_store = ["/health", "/overview", "/activity", "/activity?tab=failed"]
    of_machines = ["/machines", "/machines/local", "/machines/none", "/hypervisors", "/servers?tab=all"]
    expect(ui.page.locator(".sidebar")).not_to_contain_text("Machines")
    for path in (*of_store, *of_machines, "/users", "/projects", "/groups"):
        assert ui.goto(path).status == 403, path
    ui.check("denied")
