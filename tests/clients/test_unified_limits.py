"""Keystone's unified limits set the quotas of images, volumes, compute and networks."""

import pytest
from conftest import Store, connect, down, up

COMPUTE_NAMES = {
    "instances": "servers",
    "cores": "class:VCPU",
    "ram": "class:MEMORY_MB",
    "key_pairs": "server_key_pairs",
    "metadata_items": "server_metadata_items",
    "injected_files": "server_injected_files",
    "injected_file_content_bytes": "server_injected_file_content_bytes",
    "injected_file_path_bytes": "server_injected_file_path_bytes",
}
# Only old microversions show these. The network service enforces its own.
COMPUTE_PROXIES = {"id", "fixed_ips", "floating_ips", "security_groups", "security_group_rules"}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """A cloud of its own, because registered limits apply to every project."""
    data = tmp_path_factory.mktemp("limits") / "data"
    yield Store(data, up(data))
    down(data)


@pytest.fixture
def cloud(store):
    with connect(store.endpoints["identity"]) as cloud:
        yield cloud
        for limit in list(cloud.identity.limits()):
            cloud.identity.delete_limit(limit)
        for limit in list(cloud.identity.registered_limits()):
            cloud.identity.delete_registered_limit(limit)


def quotas(cloud, service):
    """The limits that a service shows, by their unified names."""
    project = cloud.current_project_id
    if service == "glance":
        return {name: usage["limit"] for name, usage in cloud.image.get("/info/usage").json()["usage"].items()}
    if service == "neutron":
        return cloud.network.get(f"/quotas/{project}").json()["quota"]
    if service == "cinder":
        shown = cloud.block_storage.get(f"/os-quota-sets/{project}").json()["quota_set"]
        return {name: limit for name, limit in shown.items() if name != "id"}
    shown = cloud.compute.get(f"/os-quota-sets/{project}", microversion="2.1").json()["quota_set"]
    return {COMPUTE_NAMES.get(name, name): limit for name, limit in shown.items() if name not in COMPUTE_PROXIES}


@pytest.mark.parametrize("service", ["glance", "cinder", "nova", "neutron"])
def test_every_quota_has_a_unified_limit(cloud, service):
    before = quotas(cloud, service)
    wanted = {name: 700 + number for number, name in enumerate(before)}
    service_id = cloud.identity.find_service(service, ignore_missing=False).id
    registered = [
        cloud.identity.create_registered_limit(service_id=service_id, resource_name=name, default_limit=limit)
        for name, limit in wanted.items()
    ]
    assert quotas(cloud, service) == wanted
    for limit in registered:
        cloud.identity.delete_registered_limit(limit)
    assert quotas(cloud, service) == before


def create_image(cloud):
    return cloud.image.post("/images", json={"name": "limited"})


def create_volume(cloud):
    return cloud.block_storage.post("/volumes", json={"volume": {"size": 1}})


def create_router(cloud):
    return cloud.network.post("/routers", json={"router": {}})


def create_server(cloud):
    image = cloud.create_image("tiny", data=bytes(1024), disk_format="raw", container_format="bare")
    flavor = min(cloud.compute.flavors(), key=lambda flavor: flavor.ram)
    server = {"name": "limited", "imageRef": image.id, "flavorRef": flavor.id, "networks": "none"}
    return cloud.compute.post("/servers", json={"server": server}, microversion="2.37")


@pytest.mark.parametrize(
    ("service", "resource", "create", "status"),
    [
        ("glance", "image_count_total", create_image, 413),
        ("cinder", "volumes", create_volume, 413),
        ("neutron", "router", create_router, 409),
    ],
)
def test_a_project_limit_overrides_the_registered_limit(cloud, openstack, service, resource, create, status):
    target = ("--service", service, "--region", "RegionOne", resource)
    openstack("registered", "limit", "create", "--default-limit", 0, *target)
    assert create(cloud).status_code == status
    openstack("limit", "create", "--project", "admin", "--resource-limit", 5, *target)
    assert create(cloud).ok
    assert quotas(cloud, service)[resource] == 5


@pytest.mark.parametrize(("resource", "quota"), [("servers", "instances"), ("class:VCPU", "cores")])
def test_a_server_beyond_the_limit_is_refused(cloud, openstack, resource, quota):
    openstack("registered", "limit", "create", "--service", "nova", "--default-limit", 0, resource)
    refused = create_server(cloud)
    assert refused.status_code == 403
    assert f"Quota exceeded for {quota}:" in refused.text


def test_the_quota_commands_show_the_limit_and_do_not_override_it(cloud, openstack):
    project = cloud.identity.create_project(name="limited").id
    target = ("--service", "nova", "class:VCPU")
    openstack("registered", "limit", "create", "--default-limit", 30, *target)
    limit = openstack("limit", "create", "--project", project, "--resource-limit", 40, *target)["id"]
    assert [row["ID"] for row in openstack("limit", "list", "--project", project)] == [limit]
    assert limit in openstack("quota", "set", "--cores", 50, project, prints=False, check=False)
    assert {"Resource": "cores", "Limit": 40} in openstack("quota", "show", "--compute", project)
    openstack("limit", "delete", limit, prints=False)
    assert {"Resource": "cores", "Limit": 30} in openstack("quota", "show", "--compute", project)


def test_a_resource_that_is_not_counted_is_refused(openstack):
    command = ("registered", "limit", "create", "--service", "nova", "--default-limit", 1, "class:DISK_GB")
    assert "cannot enforce it" in openstack(*command, check=False)
