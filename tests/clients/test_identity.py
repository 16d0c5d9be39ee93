"""Identity by the `openstack` client: what an operator does on the first day, as a recorded script."""

import json
import urllib.request
import uuid

import pytest
from keystoneauth1 import session
from keystoneauth1.identity import v3

from conftest import HERE, down, kodiak, until, up


def test_clouds_yaml_and_openrc_log_in(store):
    login = store.endpoints["identity"]
    clouds = f"OS_CLIENT_CONFIG_FILE={login['clouds']}"
    assert "admin" in store.run("env", clouds, "openstack", "--os-cloud", "kodiak", "user", "list")
    assert "admin" in store.run("sh", "-c", f". {store.data}/openrc && openstack user list")
    for name in ("clouds.yaml", "openrc"):
        assert (store.data / name).stat().st_mode & 0o777 == 0o600


def test_all_of_it_by_hand(store):
    """`identity.sh`, as an administrator would run it."""
    variables = [f"{name}={value}" for name, value in store.administrator.items()]
    store.run("env", *variables, "sh", "-x", HERE / "identity.sh")


def test_first_day(openstack):
    """Domain, projects, users, groups, roles and the catalog: made, found by name, changed, used, deleted."""
    d, p, u, g = (f"{kind}-{uuid.uuid4().hex[:8]}" for kind in "dpug")
    assert openstack("token", "issue")["project_id"]
    openstack("domain", "create", "--description", "ours", d)
    project = openstack("project", "create", "--domain", d, "--description", "first", p)
    child = openstack("project", "create", "--domain", d, "--parent", p, f"{p}-below")
    assert child["parent_id"] == project["id"]
    user = openstack("user", "create", "--domain", d, "--project", p, "--project-domain", d,
                     "--password", "secret-1", "--email", "u@example.org", u)
    assert user["email"] == "u@example.org" and user["enabled"]
    openstack("group", "create", "--domain", d, g)
    names = ("--user-domain", d, "--project-domain", d)
    openstack("role", "add", "--user", u, "--project", p, *names, "member", prints=False)
    openstack("role", "add", "--group", g, "--group-domain", d, "--domain", d, "reader", prints=False)
    openstack("group", "add", "user", "--group-domain", d, "--user-domain", d, g, u, prints=False)
    assert "in group" in openstack("group", "contains", "user", "--group-domain", d, "--user-domain", d, g, u, prints=False)

    rows = openstack("role", "assignment", "list", "--names", "--user", u, "--user-domain", d)
    assert [(row["Role"], row["Project"]) for row in rows] == [("member", f"{p}@{d}")]
    rows = openstack("role", "assignment", "list", "--names", "--effective", "--user", u, "--user-domain", d)
    assert {(row["Role"], row["Project"] or row["Domain"]) for row in rows} == {
        ("member", f"{p}@{d}"), ("reader", f"{p}@{d}"), ("reader", d)}

    as_user = dict(OS_USERNAME=u, OS_PASSWORD="secret-1", OS_PROJECT_NAME=p, OS_USER_DOMAIN_ID=None,
                   OS_PROJECT_DOMAIN_ID=None, OS_USER_DOMAIN_NAME=d, OS_PROJECT_DOMAIN_NAME=d)
    assert openstack("token", "issue", **as_user)["project_id"] == project["id"]
    assert [row["Name"] for row in openstack("project", "list", "--my-projects", **as_user)] == [p]
    assert "403" in openstack("user", "list", prints=False, check=False, **as_user)
    openstack("user", "password", "set", "--original-password", "secret-1", "--password", "secret-2", prints=False, **as_user)
    assert "401" in openstack("token", "issue", prints=False, check=False, **as_user)
    as_user["OS_PASSWORD"] = "secret-2"
    token = openstack("token", "issue", **as_user)["id"]
    openstack("token", "revoke", token, prints=False)

    openstack("user", "set", "--domain", d, "--disable", u, prints=False)
    assert "401" in openstack("token", "issue", prints=False, check=False, **as_user)
    assert openstack("user", "show", "--domain", d, u)["enabled"] is False
    openstack("project", "set", "--domain", d, "--description", "changed", p, prints=False)
    assert openstack("project", "show", "--domain", d, p)["description"] == "changed"
    assert "enabled" in openstack("domain", "delete", d, prints=False, check=False)
    openstack("domain", "set", "--disable", d, prints=False)
    openstack("domain", "delete", d, prints=False)
    assert "No User found for" in openstack("user", "show", user["id"], prints=False, check=False)


def test_catalog(openstack):
    """Regions, services and endpoints, and what a token's catalog shows of them."""
    region, service = f"r-{uuid.uuid4().hex[:8]}", f"t-{uuid.uuid4().hex[:8]}"
    openstack("region", "create", "--description", "far", region)
    made = openstack("service", "create", "--name", "thing", "--description", "of things", service)
    assert made["type"] == service
    url = "http://example.org/v1/%(project_id)s"
    endpoint = openstack("endpoint", "create", "--region", region, service, "public", url)
    assert endpoint["region"] == region
    shown = openstack("catalog", "show", service)
    project = openstack("token", "issue")["project_id"]
    assert f"http://example.org/v1/{project}" in json.dumps(shown["endpoints"])
    assert "409" in openstack("region", "create", region, prints=False, check=False)
    assert "associated endpoints" in openstack("region", "delete", region, prints=False, check=False)
    openstack("endpoint", "delete", endpoint["id"], prints=False)
    openstack("service", "delete", service, prints=False)
    openstack("region", "delete", region, prints=False)
    assert region not in [row["Region"] for row in openstack("region", "list")]


def test_system_scope(openstack):
    """The administrator may act on the cloud itself, without a project."""
    system = dict(OS_SYSTEM_SCOPE="all", OS_PROJECT_NAME=None, OS_PROJECT_DOMAIN_ID=None)
    assert "project_id" not in openstack("token", "issue", **system)
    assert "admin" in [row["Name"] for row in openstack("user", "list", **system)]
    assert {"admin", "manager", "member", "reader", "service"} <= {
        row["Name"] for row in openstack("role", "list", **system)}


def test_its_state_comes_back_from_the_store(tmp_path):
    """Each start copies what has changed; the file may be lost. Nobody reads or writes the copies, and no old token comes back."""
    data = tmp_path / "data"

    def started():
        """Until there is a copy of the state."""
        endpoints = up(data)
        metrics = lambda: urllib.request.urlopen(endpoints["metrics"]).read().decode()
        until(lambda: "\nkodiak_state_copied_seconds " in metrics(), "no copy was made")
        login = endpoints["identity"]
        password = v3.Password(login["auth_url"], username="admin", password=login["password"], user_domain_id="default",
                               project_name="admin", project_domain_id="default")
        return session.Session(password), login["auth_url"] + "/users", endpoints["s3"]["url"] + "/v1/.kodiak"

    def names(keystone, users, **options):
        answer = keystone.get(users, raise_exc=False, **options)
        return {user["name"] for user in answer.json()["users"]} if answer else answer.status_code

    for name in ("ada", "eve"):
        keystone, users, copies = started()
        for path in (copies, copies + "/control-plane"):
            assert {keystone.request(path, method, raise_exc=False).status_code for method in ("GET", "PUT", "DELETE")} == {403}
        keystone.post(users, json={"user": {"name": name}})
        old = keystone.get_token()
        down(data)
    (data / "control.db").write_bytes(b"lost")
    key = (data / "identity.key").read_text()
    (data / "identity.key").write_text(key[::-1])
    with pytest.raises(AssertionError, match="was not encrypted with this identity.key"):
        kodiak("identity", "restore", "--data", data)
    (data / "identity.key").write_text(key)
    assert "Restored backup" in kodiak("identity", "restore", "--data", data)
    keystone, users, _ = started()
    assert names(keystone, users) == {"admin", "ada"}
    assert names(session.Session(), users, headers={"X-Auth-Token": old}) == 401
    old = keystone.get_token()
    kodiak("identity", "rotate", "--config", data / "kodiak.toml")
    until(lambda: names(session.Session(), users, headers={"X-Auth-Token": old}) == 401, "the old token stays good")
    assert names(keystone, users) == {"admin", "ada"}
    down(data)


@pytest.mark.parametrize(("revoked", "query", "valid"), [
    (0, "", []), (0, "?cascade=true", []), (0, "?cascade=false", [1, 2]), (1, "", [0, 2]),
])
def test_revoking_a_logins_first_token_revokes_those_derived_from_it(store, revoked, query, valid):
    login, scope = store.endpoints["identity"], {"project_name": "admin", "project_domain_id": "default"}
    url, user = login["auth_url"], {"username": "admin", "password": login["password"], "user_domain_id": "default"}
    admin, other = (session.Session(v3.Password(url, **user, **scope)) for _ in range(2))
    tokens = [other.get_token()]
    for _ in range(2):
        tokens.append(session.Session(v3.Token(url, tokens[-1], **scope)).get_token())

    def accepted(at):
        responses = [session.Session().get(at, headers={"X-Auth-Token": it}, raise_exc=False) for it in tokens]
        return [number for number, response in enumerate(responses) if response.ok]

    swift = admin.get_endpoint(service_type="object-store")
    assert accepted(swift) == [0, 1, 2]
    admin.delete(f"{url}/auth/tokens{query}", headers={"X-Subject-Token": tokens[revoked]})
    assert accepted(swift) == accepted(url + "/users") == valid
