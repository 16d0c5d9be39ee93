"""IAM entities, sessions and expiring keys that a release stored."""

import json

import pytest
from botocore.exceptions import ClientError
from dataset import iam

pytestmark = pytest.mark.stores("iam")


@pytest.fixture
def stored(manifest):
    return manifest["iam"]


def readable_keys(client, caller):
    return iam.readable_keys(client.s3_as(**caller))


def test_entities_keep_their_ids_and_dates(client, stored):
    listed = iam.describe(client.iam)

    for kind, entities in stored["listed"].items():
        assert len(listed[kind]) == len(entities) > 0, kind
        for shown, entity in zip(listed[kind], entities, strict=True):
            assert {name: shown[name] for name in entity} == entity


def test_policies_tags_and_members(client, stored):
    for version, document in iam.MANAGED_VERSIONS.items():
        shown = client.iam.get_policy_version(PolicyArn=stored["managed_policy"], VersionId=version)["PolicyVersion"]
        assert (shown["Document"], shown["IsDefaultVersion"]) == (document, version == "v2")

    assert client.iam.get_user_policy(UserName="analyst", PolicyName="own")["PolicyDocument"] == iam.USER_POLICY
    assert client.iam.get_role_policy(RoleName="reporter", PolicyName="own")["PolicyDocument"] == iam.ROLE_POLICY
    assert client.iam.list_user_tags(UserName="analyst")["Tags"] == iam.TAGS
    assert [user["UserName"] for user in client.iam.get_group(GroupName="analysts")["Users"]] == ["analyst"]


@pytest.mark.parametrize("name", iam.READABLE)
def test_a_caller_reads_only_what_its_policies_allow(client, stored, name):
    s3 = client.s3_as(**stored["callers"][name])

    assert iam.readable_keys(s3) == iam.READABLE[name]
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket=iam.BUCKET, Key=iam.KEYS[0], Body=b"refused")


@pytest.mark.parametrize("name", iam.REJECTED)
def test_revoked_and_expired_credentials_are_rejected(client, stored, name):
    with pytest.raises(ClientError, match="InvalidAccessKeyId|InvalidToken"):
        readable_keys(client, stored["callers"][name])


def test_only_the_trusted_user_can_assume_the_role(client, stored):
    def assume_as(name):
        sts = client.aws("sts", **stored["callers"][name])
        return iam.session(sts.assume_role(RoleArn=stored["role"], RoleSessionName="upgraded"))

    assert readable_keys(client, assume_as("analyst")) == iam.READABLE["role_session"]
    with pytest.raises(ClientError, match="AccessDenied"):
        assume_as("viewer")


@pytest.mark.once
def test_stored_entities_can_be_changed(client, stored):
    newcomer = stored["callers"]["newcomer"]
    membership = {"GroupName": "analysts", "UserName": "newcomer"}
    inline = {"GroupName": "analysts", "PolicyName": "new"}

    client.iam.add_user_to_group(**membership)
    assert readable_keys(client, newcomer) == ["group/report", "group/secret"]

    client.iam.put_group_policy(**inline, PolicyDocument=json.dumps(iam.policy(iam.statement("Deny", "*/report"))))
    assert readable_keys(client, newcomer) == ["group/secret"]

    client.iam.delete_group_policy(**inline)
    client.iam.remove_user_from_group(**membership)
    assert readable_keys(client, newcomer) == []
    assert readable_keys(client, stored["callers"]["analyst"]) == iam.READABLE["analyst"]
