"""A project with users, a group, role assignments, credentials and its own object storage account."""

from typing import Any

from harness.client import PASSWORD, PROJECT, Api, Client

PROJECT_FIELDS = {"name": PROJECT, "description": "Études 熊", "tags": ["upgrade"]}
#: Stored in the project's account, under a bucket name and key that the other account also uses.
PROJECT_OBJECT = b"owned by the project"


def populate(client: Client) -> dict[str, Any]:
    admin = client.keystone()
    project = admin.create("/projects", project=PROJECT_FIELDS)["id"]
    users = {name: create_user(admin, name) for name in ("writer", "auditor", "disabled")}
    group = admin.create("/groups", group={"name": "auditors"})["id"]
    admin("PUT", f"/groups/{group}/users/{users['auditor']}")
    _grant(admin, project, f"groups/{group}", "reader")
    _grant(admin, project, f"users/{users['writer']}", "member")
    _grant(admin, project, f"users/{users['disabled']}", "member")
    admin("PATCH", f"/users/{users['disabled']}", json={"user": {"enabled": False}})

    account = client.project_account(project, "writer")
    account("PUT", "/objects")
    account("PUT", "/objects/replaced", data=PROJECT_OBJECT)
    return {"project": project, "users": users, "group": group, **_credentials(client, project, users["writer"])}


def create_user(admin: Api, name: str) -> str:
    return str(admin.create("/users", user={"name": name, "password": PASSWORD})["id"])


def _grant(admin: Api, project: str, actor: str, role_name: str) -> None:
    [role] = admin("GET", f"/roles?name={role_name}").json()["roles"]
    admin("PUT", f"/projects/{project}/{actor}/roles/{role['id']}")


def _credentials(client: Client, project: str, user: str) -> dict[str, Any]:
    keystone = client.keystone("writer")
    ec2_path = f"/users/{user}/credentials/OS-EC2"

    def create_ec2() -> dict[str, str]:
        credential = keystone("POST", ec2_path, json={"tenant_id": project}).json()["credential"]
        return {"access": credential["access"], "secret": credential["secret"]}

    deleted_ec2 = create_ec2()
    keystone("DELETE", f"{ec2_path}/{deleted_ec2['access']}")
    application = keystone.create(
        f"/users/{user}/application_credentials", application_credential={"name": "nightly", "secret": PASSWORD}
    )
    revoked = client.identity("POST", "/auth/tokens", json=client.login_request("writer")).headers["X-Subject-Token"]
    keystone("DELETE", "/auth/tokens", headers={"X-Subject-Token": revoked})
    return {
        "ec2": create_ec2(),
        "deleted_ec2": deleted_ec2,
        "application_credential": application["id"],
        "token": client.token("writer"),
        "revoked_token": revoked,
    }
