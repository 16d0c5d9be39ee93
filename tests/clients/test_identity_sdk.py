"""Identity by openstacksdk, which programs use."""

import json
import uuid

import openstack
import pytest
from openstack import exceptions


@pytest.fixture
def log_in(store):
    """A connection of a user, or of the administrator."""
    opened = []

    def connect(auth_type="password", **auth):
        login = store.endpoints["identity"]
        auth = auth or dict(username=login["user"], password=login["password"], user_domain_id="default",
                            project_name=login["project"], project_domain_id="default")
        opened.append(openstack.connect(auth_type=auth_type, auth=dict(auth, auth_url=login["auth_url"]),
                                        region_name="RegionOne", load_yaml_config=False, load_envvars=False))
        return opened[-1]

    yield connect
    for connection in opened:
        connection.close()


@pytest.fixture
def acme(log_in):
    """A domain of its own."""
    cloud = log_in().identity
    domain = cloud.create_domain(name=f"acme-{uuid.uuid4().hex[:8]}")
    yield domain
    cloud.update_domain(domain, is_enabled=False)
    cloud.delete_domain(domain)


def names(things):
    return sorted(thing.name for thing in things)


def test_who_is_there_and_what_they_may(log_in, acme):
    cloud = log_in().identity
    research = cloud.create_project(name="research", domain_id=acme.id)
    lab = cloud.create_project(name="lab", domain_id=acme.id, parent_id=research.id, tags=["quiet"])
    assert names(cloud.projects(parent_id=research.id)) == names(cloud.projects(domain_id=acme.id, tags="quiet")) == ["lab"]
    ada = cloud.create_user(name="ada", domain_id=acme.id, password="secret", email="ada@example.org")
    group = cloud.create_group(name="operators", domain_id=acme.id)
    cloud.add_user_to_group(ada, group)
    assert cloud.check_user_in_group(ada, group)
    assert names(cloud.group_users(group)) == ["ada"] and names(cloud.user_groups(ada)) == ["operators"]
    roles = {role.name: role for role in cloud.roles()}
    cloud.assign_project_role_to_user(lab, ada, roles["member"])
    cloud.assign_project_role_to_group(research, group, roles["manager"], inherited=True)
    cloud.assign_domain_role_to_group(acme, group, roles["reader"])
    cloud.assign_system_role_to_user(ada, roles["reader"], "all")
    assert cloud.validate_user_has_project_role(lab, ada, roles["member"])
    assert not cloud.validate_user_has_project_role(research, ada, roles["member"])
    effective = cloud.role_assignments(user_id=ada.id, scope_project_id=lab.id, effective=True)
    assert {one.role["id"] for one in effective} == {roles[name].id for name in ("manager", "member", "reader")}
    chemist = cloud.create_role(name="chemist", domain_id=acme.id)
    assert names(cloud.roles(domain_id=acme.id)) == ["chemist"]
    # What it implies counts everywhere.
    assert cloud.put(f"/roles/{chemist.id}/implies/{roles['service'].id}").status_code == 201
    cloud.assign_project_role_to_user(lab, ada, chemist)
    effective = cloud.role_assignments(user_id=ada.id, scope_project_id=lab.id, effective=True)
    assert roles["service"].id in {one.role["id"] for one in effective}
    cloud.unassign_project_role_from_user(lab, ada, chemist)
    cloud.delete_role(chemist)

    mine = log_in(username="ada", password="secret", user_domain_id=acme.id, project_id=lab.id)
    assert names(mine.identity.user_projects(ada)) == ["lab"]
    with pytest.raises(exceptions.ForbiddenException):
        mine.identity.delete_user(ada)
    assert cloud.check_token(mine.auth_token)
    cloud.revoke_token(mine.auth_token)
    assert not cloud.check_token(mine.auth_token)
    cloud.remove_user_from_group(ada, group)
    cloud.unassign_project_role_from_user(lab, ada, roles["member"])
    with pytest.raises(exceptions.SDKException, match="401"):
        log_in(username="ada", password="secret", user_domain_id=acme.id, project_id=lab.id).authorize()


def test_what_users_give_away(log_in, acme):
    cloud = log_in().identity
    lab = cloud.create_project(name="lab", domain_id=acme.id)
    ada, bob = (cloud.create_user(name=name, domain_id=acme.id, password="secret") for name in ("ada", "bob"))
    member = cloud.find_role("member")
    cloud.assign_project_role_to_user(lab, ada, member)
    mine = log_in(username="ada", password="secret", user_domain_id=acme.id, project_id=lab.id).identity
    trust = mine.create_trust(trustor_user_id=ada.id, trustee_user_id=bob.id, project_id=lab.id, impersonation=True,
                              roles=[{"id": member.id}])
    trusted = log_in(username="bob", password="secret", user_domain_id=acme.id, trust_id=trust.id)
    assert (trusted.current_user_id, trusted.current_project_id) == (ada.id, lab.id)
    assert [one.id for one in mine.trusts(trustor_user_id=ada.id)] == [trust.id]
    mine.delete_trust(trust)

    rule = {"service": "identity", "method": "GET", "path": "/v3/auth/projects"}
    builds = mine.create_application_credential(ada, "builds", roles=[{"id": member.id}], access_rules=[rule])
    program = log_in("v3applicationcredential", application_credential_id=builds.id, application_credential_secret=builds.secret)
    assert program.current_project_id == lab.id
    assert names(mine.application_credentials(ada)) == ["builds"]
    (known,) = mine.access_rules(ada)
    assert known.path == rule["path"]
    mine.delete_application_credential(ada, builds)
    mine.delete_access_rule(ada, known)

    key = mine.create_credential(user_id=ada.id, project_id=lab.id, type="ec2", blob=json.dumps({"access": "a", "secret": "s"}))
    assert json.loads(mine.get_credential(key).blob)["secret"] == "s"
    assert [one.id for one in cloud.credentials(user_id=ada.id)] == [key.id]
    mine.delete_credential(key)


def test_what_there_is_and_how_much_of_it(log_in, acme):
    cloud = log_in().identity
    lab = cloud.create_project(name="lab", domain_id=acme.id)
    region = cloud.create_region(id=f"north-{uuid.uuid4().hex[:8]}", description="far away")
    service = cloud.create_service(name="forecast", type=f"weather-{uuid.uuid4().hex[:8]}")
    endpoint = cloud.create_endpoint(service_id=service.id, region_id=region.id, interface="public", url="http://example.org")
    assert [one.id for one in cloud.endpoints(service_id=service.id)] == [endpoint.id]
    cloud.associate_endpoint_with_project(lab, endpoint)
    assert [one.id for one in cloud.project_endpoints(lab)] == [endpoint.id]
    cloud.disassociate_endpoint_from_project(lab, endpoint)
    group = cloud.create_endpoint_group(name=f"northern-{region.id}", filters={"region_id": region.id})
    assert [one.id for one in cloud.endpoint_group_endpoints(group)] == [endpoint.id]
    cloud.associate_project_with_endpoint_group(group, lab)
    assert [one.id for one in cloud.project_endpoint_groups(lab)] == [group.id]
    cloud.delete_endpoint_group(group)
    registered = cloud.create_registered_limit(service_id=service.id, resource_name="storms", default_limit=10)
    limit = cloud.create_limit(service_id=service.id, project_id=lab.id, resource_name="storms", resource_limit=5)
    assert cloud.update_limit(limit, resource_limit=6).resource_limit == 6
    assert cloud.get_limit(limit).resource_limit == 6
    cloud.delete_limit(limit)
    cloud.delete_registered_limit(registered)
    cloud.create_domain_config(acme, identity={"driver": "sql"}, ldap={"url": "ldap://127.0.0.1"})
    assert cloud.get_domain_config(acme).ldap.url == "ldap://127.0.0.1"
    cloud.delete_domain_config(acme)
    for delete, thing in ((cloud.delete_endpoint, endpoint), (cloud.delete_service, service), (cloud.delete_region, region)):
        delete(thing)


def test_a_truncated_list_is_followed_to_its_end(log_in, acme):
    """openstacksdk ignores `links.next`, and follows the top-level `next`."""
    cloud = log_in().identity
    for name in ("ada", "bob", "eve"):
        cloud.create_user(name=name, domain_id=acme.id)
    cloud.create_domain_config(acme, identity={"driver": "sql", "list_limit": 2})
    assert cloud.get(f"/users?domain_id={acme.id}").json()["truncated"]
    assert names(cloud.users(domain_id=acme.id)) == ["ada", "bob", "eve"]
