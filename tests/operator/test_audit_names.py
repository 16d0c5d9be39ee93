"""The audit trail names resources and projects, but never to a project that may not know them."""

import json
import uuid

import pytest
from framework import Api, Node, log_in, wait_until

PASSWORD = "a long enough password"
PUBLIC_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"


class Caller:
    """A token, with a client for each service."""

    def __init__(self, node, token):
        self.node, self.token = node, token
        self.identity, self.image, self.volume = node.keystone(token), node.glance(token), node.cinder(token)
        headers = {"X-Auth-Token": token, "OpenStack-API-Version": "compute 2.96"}
        self.compute = Api(f"{node.endpoints()['compute']}/v2.1", headers)
        self.network = Api(f"{node.endpoints()['network']}/v2.0", headers)

    def new_image(self, name, **attributes):
        body = {"name": name, "disk_format": "raw", "container_format": "bare", **attributes}
        image = self.image("POST", "/images", json=body).json()["id"]
        headers = {"Content-Type": "application/octet-stream"}
        self.image("PUT", f"/images/{image}/file", data=bytes(4096), headers=headers)
        return image

    def new_server(self, name):
        body = {"name": name, "imageRef": self.new_image("os"), "flavorRef": "1", "networks": "none"}
        server = self.compute.create("/servers", server=body)["id"]
        wait_for(self.compute, f"/servers/{server}", "ACTIVE")
        return server

    def new_volume(self, name):
        volume = self.volume.create("/volumes", volume={"name": name, "size": 1})["id"]
        wait_for(self.volume, f"/volumes/{volume}", "available")
        return volume

    def trail(self, terms=""):
        """The entries that the caller's project reads, as text."""
        api = Api(self.node.endpoints()["s3"]["url"], {"Authorization": f"Bearer {self.token}"})
        return api("GET", "/", params={"kodiak-audit": f"limit=1000 {terms}"}).text


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("names") / "n1").up()
    node.stop()
    node.configure("compute.hypervisor", driver="test")
    yield node.up()
    node.stop()


@pytest.fixture(scope="module")
def admin(node):
    return Caller(node, node.admin_token())


def wait_for(api, path, status):
    def is_ready():
        [resource] = api("GET", path).json().values()
        return resource["status"] == status and not resource.get("OS-EXT-STS:task_state")

    wait_until(f"{path} is {status}", is_ready)


def new_user(admin, name, project, role="member"):
    """Creates the project too, unless it exists."""
    found = admin.identity("GET", f"/projects?name={project}").json()["projects"]
    project_id = (found[0] if found else admin.identity.create("/projects", project={"name": project}))["id"]
    user = admin.identity.create("/users", user={"name": name, "password": PASSWORD})["id"]
    [role] = admin.identity("GET", f"/roles?name={role}").json()["roles"]
    admin.identity("PUT", f"/projects/{project_id}/users/{user}/roles/{role['id']}")
    return Caller(admin.node, log_in(admin.identity.url, name, PASSWORD, project))


def sentences(node, *terms):
    """The sentences that `kodiak audit` prints, oldest first."""
    lines = node.cli("audit", "--sentences", "--all", *terms).stdout.splitlines()
    return [line.split(maxsplit=3)[3].split("  [")[0] for line in reversed(lines)]


def test_a_server_is_found_by_name_and_by_id(node, admin):
    node.cli("launch", "--no-network", admin.new_image("debian"), "web")
    [server] = admin.compute("GET", "/servers?name=web").json()["servers"]
    admin.compute("DELETE", f"/servers/{server['id']}")

    for term in ("web", server["id"]):
        assert sentences(node, term) == ["admin launched server web", "admin deleted server web"]
        printed = node.cli("audit", term).stdout
        assert "servers:create" in printed and "servers:delete" in printed
    for entry in map(json.loads, node.cli("audit", "--json", "web").stdout.splitlines()):
        assert (entry["details"]["id"], entry["details"]["name"], entry["project"]) == (server["id"], "web", "admin")


def test_every_kind_is_named_when_it_is_created_and_deleted(node, admin):
    network = admin.network.create("/networks", network={"name": "parent"})["id"]
    subnet = {"network_id": network, "cidr": "10.9.0.0/24", "ip_version": 4}
    kinds = [
        (admin.identity, "/users", "user", "user", {}),
        (admin.identity, "/projects", "project", "project", {}),
        (admin.identity, "/groups", "group", "group", {}),
        (admin.identity, "/roles", "role", "role", {}),
        (admin.network, "/networks", "network", "network", {}),
        (admin.network, "/subnets", "subnet", "subnet", subnet),
        (admin.network, "/ports", "port", "port", {"network_id": network}),
        (admin.network, "/routers", "router", "router", {}),
        (admin.network, "/security-groups", "security_group", "security group", {}),
        (admin.compute, "/flavors", "flavor", "flavor", {"ram": 64, "vcpus": 1, "disk": 1}),
        (admin.compute, "/os-keypairs", "keypair", "key pair", {"public_key": PUBLIC_KEY}),
        (admin.compute, "/os-aggregates", "aggregate", "host aggregate", {}),
        (admin.compute, "/os-server-groups", "server_group", "server group", {"policy": "affinity"}),
        (admin.volume, "/types", "volume_type", "volume type", {}),
    ]
    for api, path, envelope, noun, attributes in kinds:
        name = f"my-{envelope}-1"
        created = api.create(path, **{envelope: {"name": name, **attributes}})
        api("DELETE", f"{path}/{created.get('id', name)}")

        assert sentences(node, name) == [f"admin created {noun} {name}", f"admin deleted {noun} {name}"]


def test_related_resources_and_old_names_are_recorded(node, admin):
    ada = new_user(admin, "ada", "lab")
    server, volume = ada.new_server("db"), ada.new_volume("ledger")
    for kind in ("snapshot", "backup"):
        copy = ada.volume.create(f"/{kind}s", **{kind: {"name": "monday", "volume_id": volume}})["id"]
        wait_for(ada.volume, f"/{kind}s/{copy}", "available")
        ada.volume("DELETE", f"/{kind}s/{copy}")
    wait_for(ada.volume, f"/volumes/{volume}", "available")
    ada.compute.create(f"/servers/{server}/os-volume_attachments", volumeAttachment={"volumeId": volume})
    wait_for(ada.compute, f"/servers/{server}", "ACTIVE")
    ada.compute("DELETE", f"/servers/{server}/os-volume_attachments/{volume}")
    wait_for(ada.compute, f"/servers/{server}", "ACTIVE")
    ada.compute("PUT", f"/servers/{server}", json={"server": {"name": "db2"}})
    admin.compute("POST", f"/servers/{server}/action", json={"os-stop": None})

    group = ada.network.create("/security-groups", security_group={"name": "front"})["id"]
    rule = {"security_group_id": group, "direction": "ingress"}
    rule = ada.network.create("/security-group-rules", security_group_rule=rule)["id"]
    ada.network("DELETE", f"/security-group-rules/{rule}")
    [public] = ada.network("GET", "/networks?router:external=true").json()["networks"]
    floating = ada.network.create("/floatingips", floatingip={"floating_network_id": public["id"]})
    ada.network("DELETE", f"/floatingips/{floating['id']}")
    ada.image("DELETE", f"/images/{ada.new_image('golden')}")

    expected = {
        "admin granted role member on project lab to user ada",
        "ada created snapshot monday of volume ledger",
        "ada deleted snapshot monday",
        "ada created backup monday of volume ledger",
        "ada deleted backup monday",
        "ada attached volume ledger to server db",
        "ada detached volume ledger from server db",
        "ada renamed server db to db2",
        "admin stopped server db2 (project lab)",
        "ada added a rule to security group front",
        "ada removed a rule from security group front",
        f"ada deleted floating IP {floating['floating_ip_address']}",
        "ada uploaded the data of image golden",
        "ada deleted image golden",
    }
    assert expected - set(sentences(node, "lab")) == set()


def test_a_refusal_names_only_what_the_caller_may_read(node, admin):
    owner = new_user(admin, "olga", "hidden-project")
    reader = new_user(admin, "rita", "hidden-project", "reader")
    stranger = new_user(admin, "sam", "elsewhere")
    server, volume = owner.new_server("hidden-server"), owner.new_volume("hidden-volume")
    image = owner.new_image("hidden-image")
    network = owner.network.create("/networks", network={"name": "hidden-network"})["id"]
    user = admin.identity.create("/users", user={"name": "hidden-user"})["id"]
    offered = {"volume_id": owner.new_volume("hidden-offer"), "name": "hidden-transfer"}
    transfer = owner.volume.create("/volume-transfers", transfer=offered)["id"]
    public = admin.new_image("for-everyone", visibility="public")

    for caller in (reader, stranger):
        refused = [
            caller.compute.send("DELETE", f"/servers/{server}"),
            caller.volume.send("DELETE", f"/volumes/{volume}"),
            caller.image.send("DELETE", f"/images/{image}"),
            caller.network.send("DELETE", f"/networks/{network}"),
            caller.image.send("DELETE", f"/images/{public}"),
            caller.identity.send("POST", f"/users/{user}/application_credentials", json={"application_credential": {}}),
            caller.volume.send("POST", f"/volume-transfers/{transfer}/accept", json={"accept": {"auth_key": "wrong"}}),
            caller.volume.send("POST", "/snapshots", json={"snapshot": {"name": "copy", "volume_id": volume}}),
        ]
        assert not any(response.ok for response in refused)

    kinds = ["server", "volume", "image", "network"]
    named = [f"rita tried to delete {kind} hidden-{kind}" for kind in kinds]
    assert sentences(node, "user=rita", "DELETE")[:4] == named
    assert f"sam tried to delete server {server}" in sentences(node, "user=sam")
    assert "sam tried to delete image for-everyone" in sentences(node, "user=sam")
    assert "sam tried to create snapshot copy of a volume" in sentences(node, "user=sam")
    assert server in stranger.trail() and "hidden-" not in stranger.trail()
    assert "hidden-user" not in owner.trail()


def test_a_member_of_the_admin_project_reads_no_name_from_outside_it(node, admin):
    owner = new_user(admin, "private-petra", "private-project")
    colleague = new_user(admin, "carl", "admin")
    server, volume = owner.new_server("private-server"), owner.new_volume("private-volume")
    offered = {"volume_id": owner.new_volume("private-offer"), "name": "private-transfer"}
    transfer = owner.volume.create("/volume-transfers", transfer=offered)["id"]
    user = admin.identity.create("/users", user={"name": "private-user"})["id"]
    projects = {project["name"]: project["id"] for project in admin.identity("GET", "/projects").json()["projects"]}
    [role] = admin.identity("GET", "/roles?name=member").json()["roles"]
    swift = Api(node.endpoints()["s3"]["url"], {"X-Auth-Token": admin.token})

    admin.compute("PUT", f"/servers/{server}", json={"server": {"name": "private-renamed"}})
    admin.compute.create("/os-keypairs", keypair={"name": "private-key", "public_key": PUBLIC_KEY, "user_id": user})
    admin.compute("DELETE", f"/os-keypairs/private-key?user_id={user}")
    swift("PUT", f"/v1/AUTH_{projects['private-project']}/private-bucket", headers={"X-Container-Read": "private-acl"})
    refused = [
        admin.volume.send("POST", f"/volumes/{volume}/action", json={"os-extend": {"new_size": 1}}),
        admin.volume.send("POST", f"/volume-transfers/{transfer}/accept", json={"accept": {"auth_key": "wrong"}}),
        admin.identity.send("DELETE", f"/projects/{projects['admin']}/users/{user}/roles/{role['id']}"),
    ]
    assert not any(response.ok for response in refused)
    admin.volume("DELETE", f"/volumes/{volume}")
    admin.identity("DELETE", f"/users/{user}")
    own_volume = colleague.new_volume("team-volume")
    admin.volume("DELETE", f"/volumes/{own_volume}")

    assert "private-" not in colleague.trail()
    # A search must not confirm a guess.
    assert json.loads(colleague.trail("private-"))["entries"] == []
    assert own_volume in colleague.trail("user=admin DELETE")
    assert "private-renamed" in owner.trail() and "private-bucket" in owner.trail()
    assert "admin deleted volume private-volume (project private-project)" in sentences(node, "private-volume")
    assert "admin deleted user private-user" in sentences(node, "private-user")


def test_a_member_of_the_admin_project_reads_no_failed_request_or_change_of_a_user(node, admin):
    owner = new_user(admin, "fay", "covert-project")
    colleague = new_user(admin, "cora", "admin")
    [project] = admin.identity("GET", "/projects?name=covert-project").json()["projects"]
    [user] = admin.identity("GET", "/users?name=fay").json()["users"]
    volume, image = owner.new_volume("data"), owner.new_image("os")
    s3 = Api(node.endpoints()["s3"]["url"], {"Authorization": f"Bearer {admin.token}"})
    patch = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    status = json.dumps([{"op": "replace", "path": "/status", "value": "queued"}])

    failed = [
        s3.send("DELETE", f"/AUTH_{project['id']}__covert-bucket"),
        admin.volume.send("PUT", f"/volumes/{volume}/metadata/covert-key", json={"meta": 5}),
        admin.image.send("PATCH", f"/images/{image}", data=status, headers=patch),
        admin.identity.send("DELETE", "/projects/covert-project"),
    ]
    assert not any(response.ok for response in failed)
    admin.identity("PATCH", f"/users/{user['id']}", json={"user": {"description": "changed"}})

    for secret in ("covert-bucket", "covert-key", "/projects/covert-project", volume, image, user["id"]):
        assert secret in admin.trail("user=admin")
        assert secret not in colleague.trail()
    assert "Login" in colleague.trail("user=admin")


def test_a_project_sees_what_an_administrator_does_to_its_keys_transfers_and_namespaces(node, admin):
    owner = new_user(admin, "kim", "watchful")
    colleague = new_user(admin, "colin", "admin")
    [project] = admin.identity("GET", "/projects?name=watchful").json()["projects"]
    [user] = admin.identity("GET", "/users?name=kim").json()["users"]
    keys = f"/users/{user['id']}/credentials/OS-EC2"
    offer = owner.volume.create("/volume-transfers", transfer={"volume_id": owner.new_volume("gift")})

    access = admin.identity("POST", keys, json={"tenant_id": project["id"]}).json()["credential"]["access"]
    admin.identity("DELETE", f"{keys}/{access}")
    credential = {"user_id": user["id"], "project_id": project["id"], "type": "cert", "blob": "text"}
    credential = admin.identity.create("/credentials", credential=credential)["id"]
    admin.identity("DELETE", f"/credentials/{credential}")
    admin.volume("POST", f"/volume-transfers/{offer['id']}/accept", json={"accept": {"auth_key": offer["auth_key"]}})
    admin.image("POST", "/metadefs/namespaces", json={"namespace": "watchful-ns", "owner": project["id"]})
    admin.image("DELETE", "/metadefs/namespaces/watchful-ns")

    for term, count in ((access, 2), (credential, 2), (offer["id"], 1), ("watchful-ns DELETE", 1)):
        assert len(json.loads(owner.trail(f"user=admin {term}"))["entries"]) == count, term
        assert json.loads(colleague.trail(term))["entries"] == [], term


def test_a_restore_reaches_the_project_whose_volume_it_overwrites(node, admin):
    source, target = new_user(admin, "sven", "source"), new_user(admin, "tara", "target")
    volume = target.new_volume("overwritten")

    for caller in (source, admin):
        backup = {"name": "unseen-backup", "volume_id": caller.new_volume("unseen-volume")}
        backup = caller.volume.create("/backups", backup=backup)["id"]
        wait_for(caller.volume, f"/backups/{backup}", "available")
        admin.volume("POST", f"/backups/{backup}/restore", json={"restore": {"volume_id": volume}})
        wait_for(target.volume, f"/volumes/{volume}", "available")

        assert backup in target.trail(f"user=admin {volume}")
        assert sentences(node, backup, "restore") == [
            f"admin restored backup {backup} to volume overwritten (project target)"
        ]
    assert "unseen-" not in target.trail()
    assert "overwritten" not in source.trail() and volume not in source.trail()


def test_a_restore_to_a_new_volume_names_that_volume(node, admin):
    owner = new_user(admin, "nora", "restoring")
    backup = owner.volume.create("/backups", backup={"name": "nightly", "volume_id": owner.new_volume("old")})["id"]
    wait_for(owner.volume, f"/backups/{backup}", "available")
    restore = owner.volume.create(f"/backups/{backup}/restore", restore={"name": "new"})

    assert sentences(node, "user=nora", restore["volume_id"]) == ["nora restored backup nightly to volume new"]


def test_a_member_of_the_admin_project_reads_its_creations_but_no_setting_of_the_cloud(node, admin):
    colleague = new_user(admin, "cleo", "admin")
    own = [
        admin.new_volume("shared"),
        admin.new_server("shared"),
        admin.compute.create("/os-server-groups", server_group={"name": "shared", "policy": "affinity"})["id"],
    ]
    volume_type = {"name": "reserved", "os-volume-type-access:is_public": False}
    volume_type = admin.volume.create("/types", volume_type=volume_type)["id"]
    admin.volume("POST", f"/types/{volume_type}/extra_specs", json={"extra_specs": {"tier": "gold"}})
    admin.volume.create("/qos-specs", qos_specs={"name": "reserved"})
    group_type = admin.volume.create("/group_types", group_type={"name": "reserved"})["id"]
    admin.volume("PUT", "/os-quota-class-sets/default", json={"quota_class_set": {"snapshots": 100}})
    flavor = admin.compute.create("/flavors", flavor={"name": "reserved", "ram": 64, "vcpus": 1, "disk": 1})["id"]
    admin.compute("DELETE", f"/flavors/{flavor}")

    for resource in own:
        assert resource in colleague.trail("user=admin")
    for setting in (volume_type, "qos-specs", group_type, "os-quota-class-sets", flavor):
        assert setting in admin.trail("user=admin")
        assert setting not in colleague.trail()


def test_a_project_sees_its_new_limit_and_the_end_of_its_trusts_and_credentials(node, admin):
    owner = new_user(admin, "lena", "limited")
    neighbour = new_user(admin, "leo", "neighbour")
    projects = {project["name"]: project["id"] for project in admin.identity("GET", "/projects").json()["projects"]}
    users = {user["name"]: user["id"] for user in admin.identity("GET", "/users").json()["users"]}
    service = admin.identity("GET", "/services?type=network").json()["services"][0]["id"]

    def set_limits(resource, *names):
        limit = {"service_id": service, "resource_name": resource}
        admin.identity.create("/registered_limits", registered_limits=[limit | {"default_limit": 10}])
        limits = [limit | {"project_id": projects[name], "resource_limit": 2} for name in names]
        return admin.identity.create("/limits", limits=limits)[0]["id"]

    alone, shared = set_limits("router", "limited"), set_limits("floatingip", "limited", "neighbour")
    trust = {"trustor_user_id": users["lena"], "trustee_user_id": users["leo"], "impersonation": False}
    trust |= {"project_id": projects["limited"], "roles": [{"name": "member"}]}
    trust = owner.identity.create("/OS-TRUST/trusts", trust=trust)["id"]
    admin.identity("DELETE", f"/OS-TRUST/trusts/{trust}")
    path = f"/users/{users['lena']}/application_credentials"
    credential = owner.identity.create(path, application_credential={"name": "robot"})["id"]
    admin.identity("DELETE", f"{path}/{credential}")

    trail = owner.trail("user=admin")
    assert all(it in trail for it in (alone, shared, trust, credential))
    assert shared in neighbour.trail() and alone not in neighbour.trail()


def test_a_project_sees_the_rule_that_an_administrator_adds_to_its_group(node, admin):
    owner = new_user(admin, "gwen", "guarded")
    group = owner.network.create("/security-groups", security_group={"name": "wall"})["id"]
    remote = admin.network.create("/security-groups", security_group={"name": "bastions"})["id"]
    rule = {"security_group_id": group, "direction": "ingress", "remote_group_id": remote}
    rule = admin.network.create("/security-group-rules", security_group_rule=rule)["id"]

    assert rule in owner.trail("user=admin")
    assert "bastions" not in owner.trail()
    assert sentences(node, rule) == ["admin added a rule to security group wall (project guarded)"]


def test_each_project_of_a_bulk_request_sees_it_without_names(node, admin):
    owners = {name: new_user(admin, f"owner-{name}", name) for name in ("bulk-one", "bulk-two", "admin")}
    projects = {project["name"]: project["id"] for project in admin.identity("GET", "/projects").json()["projects"]}

    for first, second in (("bulk-one", "bulk-two"), ("admin", "bulk-one"), ("bulk-two", "admin")):
        networks = [{"name": f"masked-{name}", "project_id": projects[name]} for name in (first, second)]
        created = admin.network.create("/networks", networks=networks)

        assert f"masked-{first} masked-{second}" in admin.trail(created[0]["id"])
        for name, owner in owners.items():
            entries = json.loads(owner.trail(created[0]["id"]))["entries"]
            assert len(entries) == (name in (first, second)), name

    for reader, other in (("bulk-one", "bulk-two"), ("bulk-two", "bulk-one"), ("admin", "bulk-one")):
        trail = owners[reader].trail()
        assert not any(text in trail for text in ("masked-", other, projects[other]))


def test_a_project_sees_a_subnet_or_router_that_an_administrator_adds_to_its_network(node, admin):
    routing, routed = new_user(admin, "rob", "routing"), new_user(admin, "rae", "routed")
    router = routing.network.create("/routers", router={"name": "foreign-router"})["id"]
    network = routed.network.create("/networks", network={"name": "far-network"})["id"]
    subnet = {"name": "foreign-subnet", "network_id": network, "cidr": "10.8.0.0/24", "ip_version": 4}
    subnet = admin.network.create("/subnets", subnet=subnet)["id"]
    port = routed.network.create("/ports", port={"name": "far-port", "network_id": network})["id"]

    admin.network("PUT", f"/routers/{router}/add_router_interface", json={"port_id": port})
    routing.network("PUT", f"/routers/{router}/remove_router_interface", json={"port_id": port})
    admin.network("DELETE", f"/subnets/{subnet}")

    assert len(json.loads(routed.trail(f"user=admin {subnet}"))["entries"]) == 2
    for owner in (routing, routed):
        assert len(json.loads(owner.trail(f"router_interface {port}"))["entries"]) == 2
    [project] = admin.identity("GET", "/projects?name=routed").json()["projects"]
    assert "foreign-" not in routed.trail()
    assert "far-" not in routing.trail() and project["id"] not in routing.trail()


def test_a_failed_launch_has_the_requested_name(node, admin):
    body = {"name": "no-image", "imageRef": str(uuid.UUID(int=1)), "flavorRef": "1", "networks": "none"}
    assert admin.compute.send("POST", "/servers", json={"server": body}).status_code == 400

    assert sentences(node, "no-image") == ["admin tried to launch server no-image"]
