"""Creates the IAM user and the session whose reads features.py measures."""

import json
import sys
from pathlib import Path
from urllib.parse import urlencode
from xml.etree import ElementTree

sys.path.append(str(Path(__file__).resolve().parents[1] / "peers"))
from signed import S3Endpoint  # noqa: E402

FIELDS = {"access_key": "AccessKeyId", "secret_key": "SecretAccessKey", "session_token": "SessionToken"}


def call(owner: S3Endpoint, service: str, action: str, **parameters: str) -> dict[str, str]:
    """The texts of the response's elements, by name."""
    body = owner.request("POST", "/", urlencode({"Action": action, **parameters}).encode(), service).body
    return {element.tag.split("}")[-1]: element.text or "" for element in ElementTree.fromstring(body).iter()}


def policy(bucket: str) -> str:
    """Allows one bucket. Every GET also evaluates the condition of its Deny."""
    office = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}
    statements = [
        {"Effect": "Deny", "Action": "s3:*", "Resource": "*", "Condition": office},
        {"Effect": "Allow", "Action": "s3:*", "Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]},
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def user(owner: S3Endpoint, bucket: str) -> dict[str, str]:
    """Has five managed policies, of which one allows the bucket."""
    call(owner, "iam", "CreateUser", UserName="bench")
    for name in ("first", "second", "third", "fourth", bucket):
        arn = call(owner, "iam", "CreatePolicy", PolicyName=name, PolicyDocument=policy(name))["Arn"]
        call(owner, "iam", "AttachUserPolicy", UserName="bench", PolicyArn=arn)
    return call(owner, "iam", "CreateAccessKey", UserName="bench")


def session(owner: S3Endpoint, bucket: str) -> dict[str, str]:
    """Has a role and a session policy."""
    principal = {"AWS": call(owner, "sts", "GetCallerIdentity")["Arn"]}
    trust = json.dumps({"Statement": {"Effect": "Allow", "Principal": principal, "Action": "sts:AssumeRole"}})
    role = call(
        owner, "iam", "CreateRole", RoleName="bench", AssumeRolePolicyDocument=trust, MaxSessionDuration="43200"
    )
    call(owner, "iam", "PutRolePolicy", RoleName="bench", PolicyName="bench", PolicyDocument=policy(bucket))
    options = {"RoleSessionName": "bench", "DurationSeconds": "43200", "Policy": policy(bucket)}
    return call(owner, "sts", "AssumeRole", RoleArn=role["Arn"], **options)


CALLERS = {"session": session, "iam-user": user}


def endpoints_of(caller: str, endpoints: Path, bucket: str) -> Path:
    """Writes a copy of a node's endpoints.json with the key of one of the CALLERS."""
    key, content = CALLERS[caller](S3Endpoint.read(endpoints.parent), bucket), json.loads(endpoints.read_text())
    content["s3"] |= {name: key.get(field) for name, field in FIELDS.items()}
    endpoints.with_stem(caller).write_text(json.dumps(content))
    return endpoints.with_stem(caller)
