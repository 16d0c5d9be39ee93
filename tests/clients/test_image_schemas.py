"""The image service's responses against the schemas that it serves, and the `glance` program, which relies on them."""

import shutil
import uuid

import jsonschema_rs
import pytest
from conftest import connect, until

NAMESPACES = "/metadefs/namespaces"
PROPERTY = {
    "title": "Cores", "description": "d", "type": "array", "operators": ["<or>"], "required": ["a"], "minimum": 0.5,
    "maximum": 8, "minLength": 0, "maxLength": 9, "pattern": "^a", "enum": ["a"], "readonly": False, "default": ["a"],
    "items": {"type": "string"}, "minItems": 0, "maxItems": 2, "uniqueItems": True, "additionalItems": False,
}
PLAIN = {"title": "t", "type": "string"}


def unique():
    return f"n{uuid.uuid4().hex[:8]}"


@pytest.fixture(scope="module")
def service(store):
    with connect(store.endpoints["identity"]) as cloud:
        yield cloud.image


@pytest.fixture(scope="module")
def valid(service):
    """Checks a response against a served schema. Returns its body."""

    def check(name, response):
        assert response.ok, response.text
        validator = jsonschema_rs.Draft4Validator(service.get(f"/schemas/{name}").json())
        assert [str(error) for error in validator.iter_errors(response.json())] == []
        return response.json()

    return check


@pytest.mark.parametrize("fields", [
    {},
    {"name": "full", "visibility": "shared", "protected": False, "os_hidden": False, "min_ram": 1, "min_disk": 1,
     "tags": ["t"], "os_distro": "debian", "owner": None},
])
def test_images_members_and_tasks_fit_their_schemas(service, valid, fields):
    path = "/images/" + valid("image", service.post("/images", json=fields))["id"]
    valid("images", service.get("/images"))
    formats = {"disk_format": "raw", "container_format": "bare"}
    changes = [{"op": "add", "path": f"/{name}", "value": value} for name, value in formats.items()]
    headers = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
    valid("image", service.patch(path, json=changes, headers=headers))
    assert service.put(f"{path}/stage", data=b"data", headers={"Content-Type": "application/octet-stream"}).ok
    valid("image", service.get(path))
    assert service.post(f"{path}/import", json={"method": {"name": "glance-direct"}}).ok
    until(lambda: valid("image", service.get(path))["status"] == "active")
    valid("images", service.get("/images?limit=1"))

    valid("member", service.post(f"{path}/members", json={"member": "p"}))
    valid("member", service.put(f"{path}/members/p", json={"status": "accepted"}))
    assert valid("members", service.get(f"{path}/members"))["members"]

    (task,) = valid("tasks", service.get(f"{path}/tasks"))["tasks"]
    valid("task", service.get(f"/tasks/{task['id']}"))
    valid("tasks", service.get("/tasks"))
    assert service.delete(path).ok


def test_what_a_system_administrator_creates_has_no_owner_and_fits(store, service, valid):
    login = store.endpoints["identity"]
    user = {"name": login["user"], "domain": {"id": "default"}, "password": login["password"]}
    auth = {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": {"system": {"all": True}}}
    token = service.post(login["auth_url"] + "/auth/tokens", json={"auth": auth}).headers["X-Subject-Token"]

    def post(path, body):
        return service.post(path, json=body, headers={"X-Auth-Token": token}, authenticated=False)

    name = valid("metadefs/namespace", post(NAMESPACES, {"namespace": unique()}))["namespace"]
    image = valid("image", post("/images", {"disk_format": "raw", "container_format": "bare"}))
    path = f"/images/{image['id']}"
    assert service.put(f"{path}/stage", data=b"data", headers={"Content-Type": "application/octet-stream"}).ok
    assert post(f"{path}/import", {"method": {"name": "glance-direct"}}).ok
    (task,) = valid("tasks", service.get(f"{path}/tasks"))["tasks"]
    assert (image["owner"], task["owner"]) == (None, None)
    assert service.delete(path).ok and service.delete(f"{NAMESPACES}/{name}").ok


@pytest.mark.parametrize("fields", [
    {},
    {"display_name": "d", "description": "d", "visibility": "public", "protected": False, "owner": "o",
     "properties": {"p": PROPERTY}, "objects": [{"name": "o", "properties": {"p": PROPERTY}}], "tags": [{"name": "t"}],
     "resource_type_associations": [{"name": "OS::Nova::Flavor", "prefix": "hw:"}]},
])
def test_definitions_fit_their_schemas(service, valid, fields):
    namespace = {"namespace": unique(), **fields}
    path = f"{NAMESPACES}/{namespace['namespace']}"
    valid("metadefs/namespace", service.post(NAMESPACES, json=namespace))
    for schema, part, body in [
        ("property", "properties", {"name": "plain", **PLAIN, "description": None}),
        ("property", "properties", {"name": "full", **PROPERTY}),
        ("object", "objects", {"name": "plain", "description": None}),
        ("object", "objects", {"name": "full", "description": "d", "required": ["p"],
                               "properties": {"p": PROPERTY, "q": {**PLAIN, "description": None}}}),
        ("resource_type", "resource_types", {"name": "plain", "prefix": None}),
        ("resource_type", "resource_types", {"name": "full", "prefix": "hw_", "properties_target": "image"}),
    ]:
        valid(f"metadefs/{schema}", service.post(f"{path}/{part}", json=body))
        valid(f"metadefs/{part}", service.get(f"{path}/{part}"))
    valid("metadefs/tag", service.post(f"{path}/tags/one"))
    valid("metadefs/tags", service.get(f"{path}/tags"))
    valid("metadefs/tags", service.post(f"{path}/tags", json={"tags": [{"name": "two"}]}))
    valid("metadefs/namespace", service.get(f"{path}?resource_type=full"))
    valid("metadefs/namespace", service.put(path, json=namespace))
    valid("metadefs/namespaces", service.get(NAMESPACES))
    assert service.delete(path).ok


def test_a_definition_that_would_violate_its_schema_is_refused(service):
    name = unique()
    assert service.post(NAMESPACES, json={"namespace": name}).ok
    for part, base, field, value in [
        ("properties", PLAIN, "minimum", "1"),
        ("properties", PLAIN, "minLength", -1),
        ("properties", PLAIN, "operators", [1]),
        ("objects", {}, "description", 1),
        ("objects", {}, "required", "p"),
        ("objects", {}, "properties", []),
        ("objects", {}, "properties", {"p": {**PLAIN, "enum": "a"}}),
        ("resource_types", {}, "prefix", "x" * 81),
    ]:
        response = service.post(f"{NAMESPACES}/{name}/{part}", json={"name": "x", **base, field: value})
        assert response.status_code == 400 and f"'{field}'" in response.text, (field, response.text)
    assert service.delete(f"{NAMESPACES}/{name}").ok


def test_the_glance_program_manages_images_and_definitions(store, tmp_path):
    if not shutil.which("glance", path=store.environment["PATH"]):
        pytest.skip("python-glanceclient is not installed")

    name, image, file = unique(), str(uuid.uuid4()), tmp_path / "disk"
    file.write_bytes(b"data" * 128)
    login = [f"{variable}={value}" for variable, value in store.administrator.items()]

    def glance(*command):
        # It takes image data from any standard input that is not a terminal.
        return store.run("env", *login, "sh", "-c", 'glance "$@" < "$0"', file, *command)

    glance("image-create-via-import", "--id", image, "--name", name, "--disk-format", "raw",
           "--container-format", "bare", "--store", "objects")
    until(lambda: image in glance("image-list", "--property-filter", "virtual_size=512", "--page-size", "1"))
    assert "success" in glance("task-list", "--status", "success", "--sort-key", "id", "--page-size", "1")
    glance("image-delete", image)

    glance("md-namespace-create", name)
    glance("md-tag-create", "--name", "fast", name)
    assert "fast" in glance("md-namespace-update", "--description", "changed", name)
    assert name in glance("md-namespace-list")
    glance("md-namespace-delete", name)
