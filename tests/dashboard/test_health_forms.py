"""The Health page changes disks, nodes and settings."""

import json
import tomllib
import uuid

import pytest
import requests
from by_key import Client, Key, limited_key, new_bucket, root_key
from cloud import MARKUP
from framework import Cluster, Sandbox, wait_until
from playwright.sync_api import expect

RESELLER = Key("ops:reseller", "secret-of-the-reseller")
#: An empty body would be sent without a content type.
NO_FIELDS = {"": ""}
#: Each form that runs a command, and its fields.
FORMS = {
    "add_disk?node=n2": {"name": "new", "path": "/nonexistent"},
    "replace_disk?node=n2&device=d1": {"name": "d1"},
    "remove_disk?node=n2&device=d1": {"name": "d1"},
    "drain_node?node=n2": NO_FIELDS,
    "start_maintenance?node=n2": NO_FIELDS,
    "end_maintenance?node=n2": NO_FIELDS,
    "set_settings": {"toml": "log.level = 'debug'"},
    "edit_setting?id=log.level": {"value": "debug"},
    "unset_setting?id=log.level": {"keys": "log.level"},
    "undo_revision?id=1": NO_FIELDS,
}


@pytest.fixture(scope="module")
def cluster():
    with Sandbox() as sandbox:
        cluster = Cluster(sandbox.new_node, init=("--replicas", 2)).grow(3)
        first = cluster[0]
        with first.config.open("a") as config:
            config.write(
                f'\n[[user]]\naccount = "ops"\nname = "reseller"\nkey = "{RESELLER.secret}"\nreseller_admin = true\n'
            )
        first.cli("enable", "dashboard")
        first.restart()
        wait_until("the node is ready", lambda: first.health("/readyz").ok)
        yield cluster


def partitions(node):
    return {member["name"]: member["partitions"] for member in node.status()["members"]}


def devices(node):
    return [device["name"] for device in tomllib.loads(node.config.read_text())["storage"]["devices"]]


def test_settings_are_set_edited_unset_and_undone(start_cloud, open_browser):
    def finish(fields=None):
        assert ui.send(fields).ok
        output = ui.revealed("Output")
        ui.close()
        return output

    cloud = start_cloud()
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.section("Health")
    ui.tab("Settings")
    settings = ui.main.get_by_role("region", name="Shared settings")
    field = "Settings, as in kodiak.toml"

    ui.press("Change settings")
    ui.refused({field: "proxy.listen = '127.0.0.1:1'"}, "not a shared setting")
    hook = f"[proxy.webhook.a]\nurl = 'http://127.0.0.1:1/'\ntoken = 'hunter2'\naccounts = [{json.dumps(MARKUP)}]"
    assert "Revision 1" in finish({field: f"proxy.token_life = '2h'\n{hook}"})
    expect(settings.locator("tr", has_text="proxy.token_life")).to_contain_text("Needs a restart")
    expect(settings.locator("tr", has_text="a.token")).to_contain_text("(hidden)")
    assert "hunter2" not in ui.page.content() + cloud.kodiak("audit", "--json")
    ui.check("operator-settings")

    ui.choose("Edit", "proxy.token_life")
    assert 'proxy.token_life = "3h"' in finish({"New value": "3h"})
    ui.choose("Unset", "proxy.webhook.a.url")
    assert "unset proxy.webhook.a.token" in finish()
    assert ui.commands[-1] == "kodiak config unset proxy.webhook.a"
    expect(settings.locator("tbody tr")).to_have_count(1)
    ui.choose("Undo", "unset proxy.webhook.a.url")
    assert "undoes revision 3" in finish()
    expect(settings.locator("tbody tr")).to_have_count(4)

    revisions = json.loads(cloud.kodiak("config", "history", "--json"))["revisions"]
    assert [revision["user"] for revision in revisions] == ["admin"] * 4


def test_a_token_runs_only_the_commands_of_the_forms(cloud):
    for method, command in [("POST", "cluster/token"), ("POST", "admin/token"), ("GET", "config/undo")]:
        url = f"{cloud.url}/admin/v1/commands/{command}"
        assert requests.request(method, url, headers={"X-Auth-Token": cloud.admin.token}, json={}).status_code == 404


def test_only_the_root_key_changes_anything(cluster):
    first = cluster[0]
    before = partitions(first)
    reseller, limited = (Client(first).log_in(key) for key in (RESELLER, limited_key(first, new_bucket(first))))

    for client in reseller, limited:
        statuses = {form: client.status("POST", f"/forms/operations/{form}", data=data) for form, data in FORMS.items()}
        assert statuses == dict.fromkeys(FORMS, 403)

    assert [client.status("GET", "/health?tab=settings") for client in (reseller, limited)] == [200, 403]
    assert partitions(first) == before and "No setting is shared" in first.cli("config", "history").stdout


def test_another_nodes_disks_are_changed_and_the_node_is_drained(cluster):
    def submit(form, **data):
        client.ok("POST", f"/forms/operations/{form}", data=data or NO_FIELDS)
        cluster.wait_until_settled()

    first, second, _ = cluster
    client = Client(first).log_in(root_key(first))
    bucket = new_bucket(first, "kept")
    assert "drain_node?node=n2" in client.ok("GET", "/health").text

    submit("add_disk?node=n2", name="new", path=second.folder / "new")
    assert devices(second) == ["d1", "new"]
    for path, message in ("relative", "absolute path"), (f"/{uuid.uuid4()}/disk", "system disk"):
        refused = client("POST", "/forms/operations/add_disk?node=n2", data={"name": "other", "path": path})
        assert not refused.ok and message in refused.text
    submit("remove_disk?node=n2&device=d1", name="d1")
    assert devices(second) == ["new"]
    submit("drain_node?node=n2")

    assert partitions(first)["n2"] == 0
    assert first.s3().head_object(Bucket=bucket, Key="kept")
