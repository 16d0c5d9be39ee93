"""IAM users, groups, roles, policies and keys, STS sessions, a user from MinIO, and limited keys that expire."""

import json
import zipfile
from datetime import timedelta
from typing import Any

from botocore.exceptions import ClientError  # type: ignore[import-untyped]
from harness.client import Client
from harness.nodes import Node

BUCKET = "reports"
KEYS = ["group/report", "group/secret", "inline/report", "old/report", "role/first", "role/second"]
ISSUER = "https://localhost/pods"
CONFIG = f"""
[proxy.issuer.pods]
url = "{ISSUER}"
"""
TAGS = [{"Key": "team", "Value": "research"}]
MINIO_KEY = {"access": "minio-application", "secret": "throw-away-minio-secret"}
#: The keys that each caller can read. Every other read is denied.
READABLE = {
    "analyst": ["group/report", "inline/report"],
    "viewer": KEYS,
    "newcomer": [],
    "role_session": ["role/first", "role/second"],
    "narrowed_session": ["role/first"],
    "user_session": ["group/report", "inline/report"],
    "minio": ["old/report"],
    "expiring": KEYS,
}
#: The callers whose credentials are no longer valid, once the fixture's downtime has passed.
REJECTED = ["inactive", "deleted", "orphaned_session", "expired"]


def statement(effect: str, pattern: str) -> dict[str, Any]:
    return {"Effect": effect, "Action": ["s3:GetObject"], "Resource": [f"arn:aws:s3:::{BUCKET}/{pattern}"]}


def policy(*statements: dict[str, Any]) -> dict[str, Any]:
    return {"Version": "2012-10-17", "Statement": list(statements)}


#: The versions of the group's managed policy. The second is the default.
MANAGED_VERSIONS = {
    "v1": policy(statement("Allow", "old/*")),
    "v2": policy(statement("Allow", "group/*")),
    "v3": policy(statement("Allow", "*")),
}
USER_POLICY = policy(statement("Allow", "inline/*"), statement("Deny", "group/secret"))
ROLE_POLICY = policy(statement("Allow", "role/*"))


def readable_keys(s3: Any) -> list[str]:
    """Reads every key. Each must either have its content or be denied by a policy."""
    readable = []
    for key in KEYS:
        try:
            data = s3.get_object(Bucket=BUCKET, Key=key)["Body"].read()
        except ClientError as error:
            if error.response["Error"]["Code"] != "AccessDenied":
                raise
        else:
            assert data == key.encode(), key
            readable.append(key)
    return readable


def describe(iam: Any) -> dict[str, Any]:
    """The account's entities as IAM lists them, in a form that JSON can hold."""
    listed = {
        "users": iam.list_users()["Users"],
        "groups": iam.list_groups()["Groups"],
        "roles": iam.list_roles()["Roles"],
        "policies": iam.list_policies(Scope="Local")["Policies"],
        "providers": iam.list_open_id_connect_providers()["OpenIDConnectProviderList"],
        "keys": iam.list_access_keys(UserName="analyst")["AccessKeyMetadata"],
    }
    return dict(json.loads(json.dumps(listed, default=str)))


def session(response: Any) -> dict[str, str]:
    issued = response["Credentials"]
    return {"access": issued["AccessKeyId"], "secret": issued["SecretAccessKey"], "token": issued["SessionToken"]}


def populate(client: Client, node: Node) -> dict[str, Any]:
    client.s3.create_bucket(Bucket=BUCKET)
    for key in KEYS:
        client.s3.put_object(Bucket=BUCKET, Key=key, Body=key.encode())

    callers = _users(client.iam)
    managed_policy = _group(client.iam)
    role = _role(client.iam, "reporter")
    client.iam.create_open_id_connect_provider(Url=ISSUER, ClientIDList=["kodiak"])

    callers |= _sessions(client, callers["analyst"], role)
    callers |= _limited_keys(node)
    callers["minio"] = _minio_user(node)

    for name, keys in READABLE.items():
        assert readable_keys(client.s3_as(**callers[name])) == keys, name
    return {"callers": callers, "managed_policy": managed_policy, "role": role, "listed": describe(client.iam)}


def _create_key(iam: Any, user: str) -> dict[str, str]:
    key = iam.create_access_key(UserName=user)["AccessKey"]
    return {"access": key["AccessKeyId"], "secret": key["SecretAccessKey"]}


def _users(iam: Any) -> dict[str, dict[str, str]]:
    keys = {}
    for name in ("analyst", "viewer", "newcomer"):
        iam.create_user(UserName=name, Tags=TAGS)
        keys[name] = _create_key(iam, name)

    iam.put_user_policy(UserName="analyst", PolicyName="own", PolicyDocument=json.dumps(USER_POLICY))
    iam.attach_user_policy(UserName="viewer", PolicyArn="arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess")

    keys["inactive"] = _create_key(iam, "analyst")
    iam.update_access_key(UserName="analyst", AccessKeyId=keys["inactive"]["access"], Status="Inactive")

    keys["deleted"] = _create_key(iam, "viewer")
    iam.delete_access_key(UserName="viewer", AccessKeyId=keys["deleted"]["access"])
    return keys


def _group(iam: Any) -> str:
    """Returns the ARN of the group's managed policy."""
    first, *later = map(json.dumps, MANAGED_VERSIONS.values())
    arn: str = iam.create_policy(PolicyName="read-reports", PolicyDocument=first)["Policy"]["Arn"]
    for document in later:
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=document)
    iam.set_default_policy_version(PolicyArn=arn, VersionId="v2")

    iam.create_group(GroupName="analysts")
    iam.attach_group_policy(GroupName="analysts", PolicyArn=arn)
    iam.add_user_to_group(GroupName="analysts", UserName="analyst")
    return arn


def _role(iam: Any, name: str) -> str:
    """Returns the ARN of a new role that only `analyst` may assume."""
    analyst = iam.get_user(UserName="analyst")["User"]["Arn"]
    trust = policy({"Effect": "Allow", "Principal": {"AWS": analyst}, "Action": "sts:AssumeRole"})
    role = iam.create_role(RoleName=name, AssumeRolePolicyDocument=json.dumps(trust), MaxSessionDuration=43200)
    iam.put_role_policy(RoleName=name, PolicyName="own", PolicyDocument=json.dumps(ROLE_POLICY))
    return str(role["Role"]["Arn"])


def _sessions(client: Client, analyst: dict[str, str], role: str) -> dict[str, dict[str, str]]:
    sts = client.aws("sts", **analyst)
    options = {"RoleSessionName": "nightly", "DurationSeconds": 43200}
    narrowing = json.dumps(policy(statement("Allow", "*/first")))
    sessions = {
        "role_session": session(sts.assume_role(RoleArn=role, **options)),
        "narrowed_session": session(sts.assume_role(RoleArn=role, Policy=narrowing, **options)),
        "user_session": session(sts.get_session_token()),
        "orphaned_session": session(sts.assume_role(RoleArn=_role(client.iam, "retired"), **options)),
    }

    client.iam.delete_role_policy(RoleName="retired", PolicyName="own")
    client.iam.delete_role(RoleName="retired")
    return sessions


def _limited_keys(node: Node) -> dict[str, dict[str, str]]:
    keys = {}
    for name, life in {"expiring": timedelta(days=30), "expired": timedelta(minutes=4)}.items():
        expiry = f"{node.clock.now() + life:%Y-%m-%dT%H:%M:%SZ}"
        options = [f"--bucket={BUCKET}", "--read-only", f"--name={name}", f"--expires={expiry}"]
        created = json.loads(node.cli("key", "create", "--json", *options))
        keys[name] = {"access": created["access_key"], "secret": created["secret_key"]}
    return keys


def _minio_user(node: Node) -> dict[str, str]:
    user = MINIO_KEY["access"]
    files = {
        "policies.json": {"read-old": policy(statement("Allow", "old/*"))},
        "users.json": {user: {"secretKey": MINIO_KEY["secret"], "status": "enabled"}},
        "user_mappings.json": {user: {"policy": "read-old"}},
        "groups.json": {},
        "group_mappings.json": {},
        "svcaccts.json": {},
    }

    export = node.folder.with_name("iam-export.zip")
    with zipfile.ZipFile(export, "w") as archive:
        for name, entries in files.items():
            archive.writestr(f"iam-assets/{name}", json.dumps(entries))

    node.cli("import", "users", str(export))
    return MINIO_KEY
