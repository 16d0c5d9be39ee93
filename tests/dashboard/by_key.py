"""A dashboard without a database, and a client that logs in to it with an S3 key."""

import json
import re
import uuid
from typing import Any, NamedTuple

import boto3  # type: ignore[import-untyped]
import requests
from framework import TIMEOUT, Node


class Key(NamedTuple):
    access: str
    secret: str


def start(node: Node) -> Node:
    """Starts a standalone store with this dashboard. Files above 1 MiB are uploaded in parts."""
    node.up("--services", "none").cli("enable", "dashboard")
    return node.configure("dashboard", part_size=1 << 20).restart()


def root_key(node: Node) -> Key:
    s3 = node.endpoints()["s3"]
    return Key(s3["access_key"], s3["secret_key"])


def iam(node: Node) -> Any:
    session = boto3.Session(*root_key(node), region_name="us-east-1")
    return session.client("iam", endpoint_url=node.endpoints()["s3"]["url"])


def new_bucket(node: Node, *keys: str) -> str:
    """Each object contains its own key."""
    name = f"b-{uuid.uuid4().hex[:8]}"
    s3 = node.s3()
    s3.create_bucket(Bucket=name)
    for key in keys:
        s3.put_object(Bucket=name, Key=key, Body=key.encode(), ContentType="text/plain")
    return name


def allow(action: str, resource: str, **conditions: object) -> dict[str, object]:
    statement: dict[str, object] = {"Effect": "Allow", "Action": action, "Resource": f"arn:aws:s3:::{resource}"}
    return statement | ({"Condition": conditions} if conditions else {})


def iam_key(node: Node, name: str, *statements: object) -> Key:
    client = iam(node)
    client.create_user(UserName=name)
    if statements:
        policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
        client.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=policy)
    key = client.create_access_key(UserName=name)["AccessKey"]
    return Key(key["AccessKeyId"], key["SecretAccessKey"])


def limited_key(node: Node, bucket: str, *options: str) -> Key:
    key = json.loads(node.cli("key", "create", "--bucket", bucket, "--json", *options).stdout)
    return Key(key["access_key"], key["secret_key"])


class Client:
    """Sends requests as the page's script does, to each node in turn. It keeps its cookie after a logout."""

    def __init__(self, *nodes: Node) -> None:
        self.nodes = list(nodes)
        self.headers = {"X-CSRF-Token": ""}

    def __call__(self, method: str, path: str, **options: Any) -> requests.Response:
        self.nodes.append(self.nodes.pop(0))
        endpoints = self.nodes[0].endpoints()
        url = endpoints["dashboard"]
        options["headers"] = {"Origin": url} | self.headers | options.get("headers", {})
        with requests.Session() as session:
            session.trust_env = False
            session.verify = endpoints.get("ca_file") or True
            return session.request(method, url + path, allow_redirects=False, timeout=TIMEOUT, **options)

    def status(self, method: str, path: str, **options: Any) -> int:
        return self(method, path, **options).status_code

    def ok(self, method: str, path: str, **options: Any) -> requests.Response:
        response = self(method, path, **options)
        assert response.status_code < 300, (method, path, response.status_code, response.text)
        return response

    def log_in(self, key: Key) -> "Client":
        response = self("POST", "/login", data={"user": key.access, "password": key.secret})
        assert response.status_code == 303, response.text
        self.headers["Cookie"] = response.headers["Set-Cookie"].split(";")[0]

        del self.headers["X-CSRF-Token"]
        (self.headers["X-CSRF-Token"],) = re.findall(r'data-csrf="(\w+)"', self("GET", "/").text)
        return self
