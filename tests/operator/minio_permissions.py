"""Random MinIO users, groups and policies, and the requests that show what their keys may do."""

import base64
import hashlib
import json
import random
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

SECRET = "a secret/of+MinIO"
#: The caller disables it after the import.
DISABLED_GROUP = "former"
BROAD_ACTIONS = "* * Get* Put* List* Delete* GetObject* *Object GetObject PutObject DeleteObject ListBucket"
NARROW_ACTIONS = """
    GetObjectVersion DeleteObjectVersion GetObjectAttributes GetObjectVersionAttributes GetObjectTagging
    PutObjectTagging DeleteObjectTagging GetObjectVersionTagging PutObjectVersionTagging DeleteObjectVersionTagging
    GetObjectRetention PutObjectRetention GetObjectLegalHold PutObjectLegalHold AbortMultipartUpload
    ListMultipartUploadParts ListAllMyBuckets ListBucketVersions ListBucketMultipartUploads GetBucketLocation
    CreateBucket DeleteBucket GetBucketPolicy PutBucketPolicy DeleteBucketPolicy GetBucketTagging PutBucketTagging
    GetBucketVersioning PutBucketVersioning GetLifecycleConfiguration PutLifecycleConfiguration
"""
RESOURCES = "* * * data data/* data/* data* d?ta/* */* data/home/* data/*.txt data/${aws:username}/* other/* *ta"
ANY_ACTION: list[dict[str, Any]] = [
    {"IpAddress": {"aws:SourceIp": ["127.0.0.0/8"]}},
    {"NotIpAddress": {"aws:SourceIp": ["127.0.0.0/8"]}},
    {"Bool": {"aws:SecureTransport": ["false"]}},
    {"StringLike": {"aws:username": ["*1", "*2", "*3"]}},
    {"StringNotLike": {"aws:Referer": ["app*"]}},
    {"DateGreaterThan": {"aws:CurrentTime": ["2020-01-01T00:00:00Z"]}},
    {"StringEquals": {"aws:principaltype": ["User"]}},
]
#: MinIO accepts these conditions only with certain actions.
ONE_ACTION: list[tuple[str, dict[str, Any]]] = [
    ("ListBucket", {"StringLike": {"s3:prefix": ["home/*"]}}),
    ("ListBucket", {"StringNotEquals": {"s3:prefix": ["", "home/"]}}),
    ("ListBucket", {"StringEquals": {"s3:delimiter": ["/"]}}),
    ("ListBucket", {"NumericLessThan": {"s3:max-keys": [10]}}),
    ("GetObject", {"StringEquals": {"s3:ExistingObjectTag/team": ["a"]}}),
    ("PutObject", {"StringEquals": {"s3:RequestObjectTag/team": ["a"]}}),
    ("PutObject", {"Null": {"s3:x-amz-server-side-encryption": [True]}}),
]
TAGS = "<Tagging><TagSet><Tag><Key>team</Key><Value>a</Value></Tag></TagSet></Tagging>"
UNTIL = "2099-01-01T00:00:00Z"


def statement(rng: random.Random, effect: str) -> dict[str, Any]:
    broad = rng.sample(BROAD_ACTIONS.split(), rng.randint(1, 3) if effect == "Allow" else rng.randint(0, 1))
    actions = broad + rng.sample(NARROW_ACTIONS.split(), rng.randint(1, 5))
    resources = rng.sample(RESOURCES.split(), rng.randint(1, 2))
    result: dict[str, Any] = {"Effect": effect, "Resource": [f"arn:aws:s3:::{it}" for it in resources]}

    shape = rng.random()
    if shape < 0.2:
        action, result["Condition"] = rng.choice(ONE_ACTION)
        actions = [action]
    elif shape < 0.4:
        result["Condition"] = rng.choice(ANY_ACTION)
    # This MinIO cannot export a policy that has NotAction.
    return result | {"Action": [f"s3:{it}" for it in actions]}


def policy(rng: random.Random) -> dict[str, Any]:
    effects = ["Allow"] * rng.randint(1, 2) + ["Deny"] * rng.randint(0, 1)
    return {"Version": "2012-10-17", "Statement": [statement(rng, effect) for effect in effects]}


def generate(rng: random.Random, archive: Path) -> dict[str, list[str]]:
    """Writes a file for `mc admin cluster iam import`.

    Returns, for each access key, its user and the names of everything else that decides its permissions.
    """
    policies = {f"policy{number}": policy(rng) for number in range(16)}
    users = {f"user{number}": {"secretKey": SECRET, "status": "enabled"} for number in range(16)}
    users[rng.choice(list(users))]["status"] = "disabled"
    sources = {}
    user_mappings = {}
    for user, own in zip(users, policies, strict=True):
        attached = [own, *rng.sample(["readonly", "writeonly", "readwrite"], rng.randint(0, 1))]
        user_mappings[user] = {"version": 1, "policy": ",".join(attached)}
        sources[user] = [user, *attached]

    groups = {}
    group_mappings = {}
    for group in ("staff", "night shift", DISABLED_GROUP):
        members = rng.sample(list(users), 1 if group == DISABLED_GROUP else 3)
        shared = rng.choice(list(policies))
        groups[group] = {"version": 1, "status": "enabled", "members": members}
        group_mappings[group] = {"version": 1, "policy": shared}
        for member in members:
            sources[member].append(shared)

    accounts = {}
    for number, user in enumerate([*members, *rng.sample(list(users), 4)]):
        key = f"service{number}"
        account: dict[str, Any] = {"parent": user, "accessKey": key, "secretKey": SECRET, "status": "on"}
        accounts[key] = account | ({"sessionPolicy": policy(rng)} if rng.random() < 0.7 else {})
        sources[key] = [*sources[user], key]

    files = {"policies": policies, "users": users, "groups": groups, "svcaccts": accounts}
    write_archive(archive, files | {"user_mappings": user_mappings, "group_mappings": group_mappings})
    return sources


def enumerate_simple(archive: Path) -> dict[str, list[str]]:
    """Like `generate`, with users that are allowed, or denied, just one action or condition."""
    everything = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"]}
    actions = ["GetObject", "PutObject", "DeleteObject", "ListBucket", *NARROW_ACTIONS.split()]
    parts: list[dict[str, Any]] = [{"Action": [f"s3:{action}"]} for action in actions]
    parts += [{"Action": [f"s3:{action}"], "Condition": condition} for action, condition in ONE_ACTION]

    policies = {}
    for number, part in enumerate(parts):
        denial = everything | part | {"Effect": "Deny"}
        policies[f"only{number}"] = {"Version": "2012-10-17", "Statement": [everything | part]}
        policies[f"except{number}"] = {"Version": "2012-10-17", "Statement": [everything, denial]}

    by_tag = everything | {"Action": ["s3:GetObject"], "Condition": dict(ONE_ACTION)["GetObject"]}
    writes = everything | {"Action": ["s3:PutObject", "s3:GetObjectAttributes"]}
    policies["copier"] = {"Version": "2012-10-17", "Statement": [by_tag, writes]}

    users = {name: {"secretKey": SECRET, "status": "enabled"} for name in policies}
    mappings = {name: {"version": 1, "policy": name} for name in policies}
    write_archive(archive, {"policies": policies, "users": users, "user_mappings": mappings, "svcaccts": {}})
    return {name: [name] for name in policies}


def write_archive(archive: Path, files: Mapping[str, object]) -> None:
    with zipfile.ZipFile(archive, "w") as packed:
        for name, content in files.items():
            packed.writestr(f"iam-assets/{name}.json", json.dumps(content))


@dataclass
class Request:
    #: The words with which the import's report names this kind of request.
    kind: str
    method: str
    target: str
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""

    def send(self, address: str, keys: tuple[str, str], **ids: str) -> tuple[int, str, str]:
        """Returns the status, the body and the version ID. `ids` fill the placeholders."""
        target = self.target.format(**ids)
        body = self.body.format(**ids).encode()
        headers = self.headers | {"Content-MD5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        signed = AWSRequest(self.method, f"http://{address}{target}", headers, body)
        S3SigV4Auth(Credentials(*keys), "s3", "us-east-1").add_auth(signed)
        # MinIO can reset a connection after it has refused a request.
        with closing(HTTPConnection(address, timeout=60)) as connection:
            connection.request(self.method, target, body, dict(signed.headers))
            response = connection.getresponse()
            return response.status, response.read().decode(), response.getheader("x-amz-version-id", "")


def bucket_requests() -> Iterator[Request]:
    yield Request("listing buckets", "GET", "/")
    for method in ("HEAD", "PUT", "DELETE"):
        yield Request("buckets", method, "/data")
    for query in ("list-type=2", "prefix=home%2F", "prefix=&delimiter=%2F", "max-keys=5", "uploads"):
        yield Request("listing objects", "GET", f"/data?{query}")
    for query in ("versions", "versions&prefix=home%2F"):
        yield Request("listing versions", "GET", f"/data?{query}")
    for setting in ("location", "policy", "tagging", "versioning", "lifecycle", "encryption", "object-lock"):
        yield Request("settings", "GET", f"/data?{setting}")
    for setting in ("notification", "replication", "policyStatus"):
        yield Request("settings", "GET", f"/data?{setting}")
    for setting in ("acl", "website", "logging", "accelerate", "requestPayment"):
        yield Request("settings", "GET", f"/data?{setting}")
    yield Request("reading CORS rules", "GET", "/data?cors")
    for setting in ("policy", "tagging", "lifecycle", "encryption"):
        yield Request("settings", "DELETE", f"/data?{setting}")
    enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    yield Request("settings", "PUT", "/data?versioning", body=enabled)
    yield Request("settings", "PUT", "/data?tagging", body=TAGS)
    yield Request("setting ACLs", "PUT", "/data?acl", {"x-amz-acl": "private"})


def object_requests(key: str) -> Iterator[Request]:
    """The object must exist with `TAGS`, as the version {version}, and have the multipart upload {upload}."""
    path = f"/data/{key}"
    version = "versionId={version}"
    yield Request("reads", "GET", path)
    yield Request("reads", "HEAD", path, {"Referer": "application"})
    yield Request("reading versions", "GET", f"{path}?{version}")
    yield Request("reading a missing key", "GET", f"{path}-missing")
    yield Request("copies and attributes of tagged objects", "PUT", f"{path}-copy", {"x-amz-copy-source": path})
    yield Request("reading object ACLs", "GET", f"{path}?acl")
    yield Request("setting ACLs", "PUT", f"{path}?acl", {"x-amz-acl": "private"})
    for kind, query in ("copies and attributes of tagged objects", ""), ("attributes of versions", f"&{version}"):
        yield Request(kind, "GET", f"{path}?attributes{query}", {"x-amz-object-attributes": "ETag"})
    for query in ("retention", "legal-hold"):
        yield Request("locks", "GET", f"{path}?{query}")
    yield Request("locks", "PUT", f"{path}?legal-hold", body="<LegalHold><Status>OFF</Status></LegalHold>")
    for method, body in ("GET", ""), ("PUT", TAGS), ("DELETE", ""):
        yield Request("tags", method, f"{path}?tagging", body=body)
        yield Request("tags of versions", method, f"{path}?tagging&{version}", body=body)

    yield Request("uploads", "PUT", path)
    yield Request("uploads", "PUT", path, {"x-amz-server-side-encryption": "AES256"})
    yield Request("uploads with tags", "PUT", path, {"x-amz-tagging": "team=a"})
    yield Request("uploads with an ACL", "PUT", path, {"x-amz-acl": "public-read"})
    yield Request("uploads with a legal hold", "PUT", path, {"x-amz-object-lock-legal-hold": "ON"})
    retention = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-retain-until-date": UNTIL}
    yield Request("locks", "PUT", path, retention)
    yield Request("uploads", "POST", f"{path}?uploads")
    yield Request("parts", "PUT", path + "?partNumber=1&uploadId={upload}")
    yield Request("parts", "GET", path + "?uploadId={upload}")
    yield Request("parts", "DELETE", path + "?uploadId={upload}")

    yield Request("deletes", "DELETE", path)
    yield Request("deleting versions", "DELETE", f"{path}?{version}")
    for kind, element in ("deletes", ""), ("deleting versions", "<VersionId>{version}</VersionId>"):
        yield Request(kind, "POST", "/data?delete", body=f"<Delete><Object><Key>{key}</Key>{element}</Object></Delete>")
