"""Under a custom policy, a caller can start a background job only with every rule that the job uses.

Each rule requires a role of the same name, and each test tries every combination of its rules.
"""

import itertools
import json
import re

import pytest
from framework import Api, ReservedPort, Sandbox, wait_until
from framework.api import log_in, wait_until_available

pytestmark = pytest.mark.long

CREATE = "backup:create"
DELETE = "backup:delete"
RULES = {
    "volume": [CREATE, DELETE],
    "image": ["add_image", "modify_image", "copy_image", "publicize_image", "tasks_api_access"],
    "compute": ["os_compute_api:os-create-backup"],
}
SCHEDULE = {"backup_schedule": "daily=1"}
RAW = {"disk_format": "raw", "container_format": "bare"}


def role_of(rule):
    return rule.replace(":", "-")


class Project:
    """A project whose members pass different rules of one service."""

    def __init__(self, node, service):
        self.rules = RULES[service]
        self.name = service + "-tests"
        self.keystone = node.keystone(node.admin_token())
        self.id = self.keystone.create("/projects", project={"name": self.name})["id"]
        self.roles = {it: self.keystone.create("/roles", role={"name": role_of(it)})["id"] for it in self.rules}
        self.roles["member"] = self.keystone("GET", "/roles?name=member").json()["roles"][0]["id"]
        self.users = itertools.count()

    def token(self, rules):
        name = f"{self.name}-{next(self.users)}"
        user = self.keystone.create("/users", user={"name": name, "password": "a-long-password"})["id"]
        for rule in ["member", *rules]:
            self.keystone("PUT", f"/projects/{self.id}/users/{user}/roles/{self.roles[rule]}")
        return log_in(self.keystone.url, name, "a-long-password", self.name)

    def callers(self):
        """Each subset of the rules, with the token of a member who passes only those."""
        for size in range(len(self.rules) + 1):
            for rules in itertools.combinations(self.rules, size):
                yield set(rules), self.token(rules)


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        node = sandbox.new_node().up("--devices", 1, "--services", "image,volume")
        node.stop()
        node.cli("enable", "compute")
        node.configure("compute.hypervisor", driver="test")
        node.configure("image.import", private_addresses=True)
        node.config.write_text(re.sub(r"(?m)^ports = \[[^]]*]", "ports = []", node.config.read_text()))
        for service, rules in RULES.items():
            node.configure(f"{service}.policy", **{json.dumps(rule): f"role:{role_of(rule)}" for rule in rules})
        yield node.up()


def check(response, needs, granted):
    request = response.request
    is_expected = response.ok if needs <= granted else response.status_code == 403
    assert is_expected, f"{request.method} {request.url} {request.body} with {granted}: {response.text}"


def available(cinder, kind, **attributes):
    return wait_until_available(cinder, kind, cinder.create(f"/{kind}s", **{kind: attributes})["id"])["id"]


@pytest.fixture(scope="module")
def volume_project(node):
    project = Project(node, "volume")
    unlimited = {"quota_set": {"volumes": -1, "backups": -1}}
    node.cinder(node.admin_token())("PUT", f"/os-quota-sets/{project.id}", json=unlimited)
    return project


def test_setting_a_volumes_schedule(node, volume_project):
    owner = node.cinder(volume_project.token([CREATE, DELETE]))
    path = "/volumes/" + available(owner, "volume", size=1)
    for granted, token in volume_project.callers():
        cinder = node.cinder(token)
        for old, new, needs in [
            ({}, SCHEDULE, {CREATE, DELETE}),
            ({"backup_schedule": "daily=7"}, SCHEDULE, {CREATE, DELETE}),
            (SCHEDULE, {"backup_container": "other"}, {CREATE}),
            (SCHEDULE, {"backup_schedule": "none"}, set()),
            (SCHEDULE, {"colour": "red"}, set()),
        ]:
            [key] = new
            for method, target, body in [
                ("PUT", path, {"volume": {"metadata": old | new}}),
                ("PUT", f"{path}/metadata", {"metadata": old | new}),
                ("POST", f"{path}/metadata", {"metadata": new}),
                ("PUT", f"{path}/metadata/{key}", {"meta": new}),
            ]:
                owner("PUT", f"{path}/metadata", json={"metadata": old})
                check(cinder.send(method, target, json=body), needs, granted)
                assert owner("GET", f"{path}/metadata").json()["metadata"] == (old | new if needs <= granted else old)

        check(cinder.send("DELETE", f"{path}/metadata/backup_schedule"), {CREATE, DELETE}, granted)
        scheduled = {"volume": {"size": 1, "metadata": SCHEDULE}}
        check(cinder.send("POST", "/volumes", json=scheduled), {CREATE, DELETE}, granted)


def test_marking_a_backup_for_expiry(node, volume_project):
    owner = node.cinder(volume_project.token([CREATE, DELETE]))
    mark = {"metadata": {"scheduled": "true"}}
    for granted, token in volume_project.callers():
        cinder = node.cinder(token)
        source = {"volume_id": available(owner, "volume", size=1)}
        backup = available(owner, "backup", **source)
        check(cinder.send("PUT", f"/backups/{backup}", json={"backup": mark}), {DELETE}, granted)
        part = {"metadata": {"server_backup": "an-image"}}
        check(cinder.send("PUT", f"/backups/{backup}", json={"backup": part}), {DELETE}, granted)
        check(cinder.send("POST", "/backups", json={"backup": source | mark}), {CREATE, DELETE}, granted)


def test_inheriting_a_volumes_schedule(node, volume_project):
    owner = node.cinder(volume_project.token([CREATE, DELETE]))
    kind = node.cinder(node.admin_token()).create("/group_types", group_type={"name": "plain"})["id"]
    group = available(owner, "group", group_type=kind, volume_types=["__DEFAULT__"])
    scheduled = {"size": 1, "metadata": SCHEDULE | {"colour": "red"}}

    def create(api, path, **body):
        # A volume is busy while its schedule backs it up.
        [created] = wait_until(path, lambda: api("POST", path, json=body).json(), retry_on=AssertionError).values()
        return created

    source = available(owner, "volume", group_id=group, **scheduled)
    backup = create(owner, "/backups", backup={"volume_id": source})["id"]
    wait_until_available(owner, "backup", backup)
    for granted, token in volume_project.callers():
        cinder = node.cinder(token)
        created = available(cinder, "volume", backup_id=backup)
        restored = cinder.create(f"/backups/{backup}/restore", restore={})["volume_id"]
        wait_until_available(cinder, "volume", restored)
        copy = create(cinder, "/groups/action", **{"create-from-src": {"source_group_id": group}})["id"]
        [copied] = cinder("GET", f"/groups/{copy}?list_volume=true").json()["group"]["volumes"]
        given = available(owner, "volume", **scheduled)
        transfer = create(owner, "/volume-transfers", transfer={"volume_id": given})
        accept = {"auth_key": transfer["auth_key"]}
        cinder("POST", f"/volume-transfers/{transfer['id']}/accept", json={"accept": accept})

        expected = scheduled["metadata"] if granted == {CREATE, DELETE} else {"colour": "red"}
        for volume in created, restored, copied, given:
            assert cinder("GET", f"/volumes/{volume}/metadata").json()["metadata"] == expected


@pytest.fixture(scope="module")
def image_project(node):
    return Project(node, "image")


def upload(glance, **attributes):
    image = glance("POST", "/images", json=RAW | attributes).json()["id"]
    glance("PUT", f"/images/{image}/file", data=bytes(512), headers={"Content-Type": "application/octet-stream"})
    return image


def test_importing_an_image(node, image_project):
    owner = node.glance(image_project.token(RULES["image"]))
    active = upload(owner)
    closed = ReservedPort()
    url = f"http://{closed.address}/disk"
    for granted, token in image_project.callers():
        glance = node.glance(token)
        for method in [
            {"name": "web-download", "uri": url},
            {"name": "glance-download", "glance_region": "RegionOne", "glance_image_id": active},
        ]:
            image = owner("POST", "/images", json=RAW).json()["id"]
            check(glance.send("POST", f"/images/{image}/import", json={"method": method}), {"modify_image"}, granted)

        copy = {"method": {"name": "copy-image"}, "all_stores": True}
        copied = glance.send("POST", f"/images/{upload(owner)}/import", json=copy)
        check(copied, {"modify_image", "copy_image"}, granted)

        for visibility, needs in ("private", set()), ("public", {"publicize_image"}):
            source = {"import_from": url, "import_from_format": "raw", "image_properties": {"visibility": visibility}}
            task = glance.send("POST", "/tasks", json={"type": "import", "input": source})
            check(task, needs | {"tasks_api_access", "add_image"}, granted)


def test_setting_a_servers_schedule(node, image_project):
    project = Project(node, "compute")
    needs = set(project.rules)
    image = upload(node.glance(image_project.token(RULES["image"])), visibility="public")
    key = "kodiak:backup_schedule"
    scheduled = {"metadata": {key: "daily=1"}}

    def connect(token):
        return Api(node.endpoints()["compute"] + "/v2.1", {"X-Auth-Token": token})

    def is_idle():
        server = owner("GET", path).json()["server"]
        assert server["status"] != "ERROR", server
        return server["status"] == "ACTIVE" and not server["OS-EXT-STS:task_state"]

    owner = connect(project.token(needs))
    new = {"name": "web", "imageRef": image, "flavorRef": owner("GET", "/flavors").json()["flavors"][0]["id"]}
    path = "/servers/" + owner.create("/servers", server=new)["id"]
    for granted, token in project.callers():
        nova = connect(token)
        for method, target, body in [
            ("POST", f"{path}/action", {"rebuild": {"imageRef": image} | scheduled}),
            ("PUT", f"{path}/metadata", scheduled),
            ("POST", f"{path}/metadata", scheduled),
            ("PUT", f"{path}/metadata/{key}", {"meta": scheduled["metadata"]}),
            ("POST", "/servers", {"server": new | scheduled}),
        ]:
            owner("PUT", f"{path}/metadata", json={"metadata": {}})
            wait_until("the server is idle", is_idle)
            check(nova.send(method, target, json=body), needs, granted)

        owner("PUT", f"{path}/metadata", json=scheduled)
        for harmless in scheduled["metadata"], {"colour": "red"}, {key: "none"}:
            nova("POST", f"{path}/metadata", json={"metadata": harmless})
