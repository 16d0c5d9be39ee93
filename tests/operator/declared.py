"""What the tests of `kodiak apply` share."""

import hashlib
import json
import re
import subprocess
import textwrap
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import ClientError  # type: ignore[import-untyped]
from framework import wait_until
from framework.node import Node

STORE_ONLY = ("--services", "none")
UNCHANGED = "No changes.\n"
SECRETS = {name: hashlib.sha1(name.encode()).hexdigest() for name in ("APP_SECRET", "SECOND", "THIRD")}


def examples(page: str, language: str = "yaml") -> list[str]:
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    return [textwrap.dedent(block) for block in re.findall(rf"```{language}\n(.*?) *```", text, re.DOTALL)]


def user(access_key: str, variable: str = "APP_SECRET", **key: object) -> dict[str, Any]:
    keys = [{"access_key": access_key, "secret_key": {"env": variable}, **key}]
    return {"policies": ["AmazonS3FullAccess"], "keys": keys}


def write(node: Node, content: object) -> Path:
    """Replaces the node's file with text, or with the JSON of anything else."""
    new = node.folder.with_suffix(".new")
    new.write_text(content if isinstance(content, str) else json.dumps(content, indent=1))
    return new.rename(node.folder.with_suffix(".yaml"))


def apply(node: Node, content: object, *options: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    return node.cli("apply", write(node, content), *options, check=check, **SECRETS)


def refusal(node: Node, content: object, *options: str) -> str:
    done = apply(node, content, *options, check=False)
    assert done.returncode == 1, done.stdout
    return done.stderr


def start(node: Node, content: object, **secrets: str) -> Node:
    """Starts or restarts the node with this file, and waits until it is ready."""
    node.restart(*STORE_ONLY, KODIAK_APPLY=str(write(node, content)), **(SECRETS | secrets))
    wait_until(f"{node.name} is ready", lambda: node.health("/readyz").ok)
    return node


def client(node: Node, access_key: str, variable: str = "APP_SECRET") -> Any:
    return node.s3(aws_access_key_id=access_key, aws_secret_access_key=SECRETS[variable])


def works(node: Node, access_key: str, variable: str = "APP_SECRET") -> bool:
    try:
        client(node, access_key, variable).list_buckets()
    except ClientError as error:
        if error.response["Error"]["Code"] in ("InvalidAccessKeyId", "SignatureDoesNotMatch"):
            return False
        raise
    return True


def iam(node: Node) -> Any:
    s3 = node.endpoints()["s3"]
    keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]}
    config = Config(proxies={}, parameter_validation=False)
    return boto3.client("iam", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)


def findings(node: Node) -> list[str]:
    status = json.loads(node.cli("status", "--json", check=False).stdout)
    return [finding["code"] for finding in status["findings"] if finding["code"].startswith("apply-")]
