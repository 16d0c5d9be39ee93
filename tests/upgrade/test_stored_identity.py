"""Projects, users and credentials that a release stored."""

import pytest
from botocore.exceptions import ClientError
from dataset.identity import PROJECT_FIELDS, PROJECT_OBJECT, create_user
from harness.client import PASSWORD, Api


@pytest.fixture
def stored(manifest):
    return manifest["identity"]


def validate(client, token):
    return client.keystone()("GET", "/auth/tokens", headers={"X-Subject-Token": token}).json()["token"]


def test_project(client, stored):
    project = client.keystone()("GET", f"/projects/{stored['project']}").json()["project"]
    assert {name: project[name] for name in PROJECT_FIELDS} == PROJECT_FIELDS


def test_direct_and_group_roles(client, stored):
    for user, roles in {"writer": {"member", "reader"}, "auditor": {"reader"}}.items():
        token = validate(client, client.token(user))
        assert token["user"]["id"] == stored["users"][user]
        assert {role["name"] for role in token["roles"]} == roles


def test_disabled_user_cannot_log_in(client, stored):
    assert client.keystone()("GET", f"/users/{stored['users']['disabled']}").json()["user"]["enabled"] is False
    assert client.identity.status("POST", "/auth/tokens", json=client.login_request("disabled")) == 401


def test_tokens_issued_before_the_upgrade(client, stored):
    assert validate(client, stored["token"])["user"]["id"] == stored["users"]["writer"]
    assert client.keystone().status("GET", "/auth/tokens", headers={"X-Subject-Token": stored["revoked_token"]}) == 404


def test_application_credential(client, stored):
    method = "application_credential"
    request = {"auth": {"identity": {"methods": [method], method: {"id": stored[method], "secret": PASSWORD}}}}
    token = client.identity("POST", "/auth/tokens", json=request).json()["token"]
    assert token["user"]["id"] == stored["users"]["writer"]
    assert token["project"]["id"] == stored["project"]


def test_ec2_credential_reaches_the_projects_own_bucket(client, stored):
    path = f"/users/{stored['users']['writer']}/credentials/OS-EC2"
    [credential] = client.keystone("writer")("GET", path).json()["credentials"]
    assert {name: credential[name] for name in stored["ec2"]} == stored["ec2"]
    assert client.s3_as(**stored["ec2"]).get_object(Bucket="objects", Key="replaced")["Body"].read() == PROJECT_OBJECT


def test_deleted_ec2_credential_is_rejected(client, stored):
    with pytest.raises(ClientError) as rejection:
        client.s3_as(**stored["deleted_ec2"]).list_buckets()
    assert rejection.value.response["ResponseMetadata"]["HTTPStatusCode"] == 403


@pytest.mark.once
def test_catalog_leads_to_the_projects_account(client, deployment, stored):
    token = client.token("auditor")
    catalog = {service["type"]: service["endpoints"] for service in validate(client, token)["catalog"]}
    assert catalog.keys() >= {"identity", "object-store", "s3", "image", "block-storage"}
    [url] = [endpoint["url"] for endpoint in catalog["object-store"] if endpoint["interface"] == "public"]
    assert url in [f"{node.endpoints()['s3']['url']}/v1/AUTH_{stored['project']}" for node in deployment.nodes.values()]
    assert Api(url).with_token(token)("GET", "/objects/replaced").content == PROJECT_OBJECT


@pytest.mark.once
def test_new_user_inherits_the_role_of_a_stored_group(client, stored):
    user = create_user(client.keystone(), "newcomer")
    client.keystone()("PUT", f"/groups/{stored['group']}/users/{user}")
    assert client.project_account(stored["project"], "newcomer")("GET", "/objects/replaced").content == PROJECT_OBJECT
