"""Each machine serves identity, over one PostgreSQL."""

import openstack
import pytest
from machines import NETWORK, wait_for


def cloud(machine, **login):
    """A session that begins at a machine."""
    return openstack.connect(
        auth_url=f"http://{machine.address}:5000/v3", region_name="RegionOne", user_domain_id="default",
        project_domain_id="default", **login,
    )


@pytest.mark.machines(3, with_database=True)
def test_any_machine_knows_the_users_and_any_may_fail(cluster):
    first, second, third = cluster.machines
    known = first.endpoints["identity"]
    assert "identity" not in second.endpoints or second.endpoints["identity"] is None
    login = {"username": known["user"], "password": known["password"], "project_name": known["project"]}

    # Whoever comes to a machine is led to that one.
    admin = cloud(second, **login)
    for service in ("identity", "object-store"):
        assert f"//{second.address}:" in admin.session.get_endpoint(service_type=service, interface="public")
    project = admin.identity.create_project(name="lab", domain_id="default")
    ada = admin.identity.create_user(
        name="ada", password="a-Long-1", domain_id="default", default_project_id=project.id,
    )
    member = admin.identity.find_role("member")
    admin.identity.assign_project_role_to_user(project, ada, member)

    user = cloud(third, username="ada", password="a-Long-1", project_name="lab")
    user.object_store.create_container(name="papers")
    user.object_store.upload_object("papers", "one", data="on three machines")
    first.kill()
    token = user.session.get_token()
    path = user.session.get_endpoint(service_type="object-store", interface="public").replace(
        third.address, second.address,
    )
    assert path.startswith(f"http://{NETWORK}."), path
    answer = user.session.get(f"{path}/papers/one", headers={"X-Auth-Token": token}, authenticated=False)
    assert answer.text == "on three machines"
    assert cloud(second, username="ada", password="a-Long-1", project_name="lab").object_store.get_container_metadata("papers")

    # What one machine takes away, the others refuse.
    admin.identity.unassign_project_role_from_user(project, ada, member)

    def is_refused():
        headers = {"X-Auth-Token": token}
        answer = user.session.get(f"{path}/papers/one", headers=headers, authenticated=False, raise_exc=False)
        return answer.status_code in (401, 403)

    wait_for("the role is gone everywhere", is_refused, 5)
