"""Checks that the tests of roles and database outages share."""

import os
import socket
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-untyped]
import requests
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import ClientError  # type: ignore[import-untyped]
from nodes import Api, Node


def health(node: Node, path: str) -> requests.Response:
    """Requests a path of the metrics listener."""
    return node.health(path)


def s3_client(node: Node, access_key: str, secret_key: str) -> Any:
    """A client of the node's proxy that does not retry."""
    s3 = node.endpoints()["s3"]
    config = Config(proxies={}, read_timeout=30, retries={"max_attempts": 0})
    keys = {"aws_access_key_id": access_key, "aws_secret_access_key": secret_key}
    return boto3.client("s3", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)


def iam_client(node: Node, access_key: str = "", secret_key: str = "") -> Any:
    """An IAM client, by default with the first configured user's key."""
    s3 = node.endpoints()["s3"]
    keys = {"aws_access_key_id": access_key or s3["access_key"]}
    keys["aws_secret_access_key"] = secret_key or s3["secret_key"]
    return boto3.client("iam", endpoint_url=s3["url"], region_name=s3["region"], config=Config(proxies={}), **keys)


def list_status(client: Any) -> int:
    """The HTTP status of ListBuckets."""
    try:
        response = client.list_buckets()
    except ClientError as error:
        response = error.response
    return int(response["ResponseMetadata"]["HTTPStatusCode"])


class Administrator:
    """A token and an EC2 key of identity's administrator, issued by the node that created the cloud."""

    def __init__(self, first: Node) -> None:
        self.token = first.admin_token()
        keystone = first.keystone(self.token)
        token = keystone("GET", "/auth/tokens", headers={"X-Subject-Token": self.token}).json()["token"]
        self.project = token["project"]["id"]
        path = f"/users/{token['user']['id']}/credentials/OS-EC2"
        self.key = keystone("POST", path, json={"tenant_id": self.project}).json()["credential"]

    def statuses(self, proxy: Node) -> tuple[int, int]:
        """The status of a Swift request with the token, and of an S3 request with the key."""
        swift = Api(proxy.endpoints()["s3"]["url"], {"X-Auth-Token": self.token})
        s3 = s3_client(proxy, self.key["access"], self.key["secret"])
        return swift.send("GET", f"/v1/AUTH_{self.project}?format=json").status_code, list_status(s3)


def open_files(node: Node) -> set[str]:
    """The targets of the process's file descriptors."""
    assert node.process
    targets = set()
    for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
        try:
            targets.add(os.readlink(descriptor))
        except FileNotFoundError:
            continue
    return targets


def listening_ports(node: Node) -> set[int]:
    """The TCP ports on which the process listens."""
    files = open_files(node)
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {int(row[1].split(":")[1], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files}


def occupied_port() -> socket.socket:
    """A listening socket on a free loopback port."""
    return socket.create_server(("127.0.0.1", 0))
