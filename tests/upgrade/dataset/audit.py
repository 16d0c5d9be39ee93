"""The audit trail of the capture, an entry that is only in a node's spool, and a bucket with access logging."""

import json
from typing import Any

from harness.client import Client
from harness.nodes import Node
from harness.system import wait_until

CONFIG = """
[audit]
bucket_log_interval = 1
"""
LOGGED_BUCKET = "logged"
LOGGING = {"TargetBucket": "access-logs", "TargetPrefix": "logged/"}
#: Its creation is the last request of the capture.
SPOOLED_BUCKET = "created-last"
#: The manifest has all fields of the entries that match one of these searches, and only the IDs of the others.
SEARCHES = ["action=CreateUser", "action=AssumeRole", "action=Login result=denied", "service=compute"]


def search(node: Node, *terms: str) -> list[Any]:
    """Returns the matching entries, newest first."""
    lines = node.cli("audit", "--all", "--json", *terms).splitlines()
    return [json.loads(line) for line in lines]


def is_logged(s3: Any, key: str) -> bool:
    """Whether a delivered access log has the upload of this key."""
    bucket = LOGGING["TargetBucket"]
    listed = s3.list_objects_v2(Bucket=bucket, Prefix=LOGGING["TargetPrefix"]).get("Contents", [])
    logs = (s3.get_object(Bucket=bucket, Key=entry["Key"])["Body"].read() for entry in listed)
    return any(f" REST.PUT.OBJECT {key} ".encode() in log for log in logs)


def populate(client: Client, node: Node) -> dict[str, Any]:
    s3 = client.s3
    assert client.identity.status("POST", "/auth/tokens", json=client.login_request("disabled")) == 401

    s3.create_bucket(Bucket=LOGGED_BUCKET)
    s3.create_bucket(Bucket=LOGGING["TargetBucket"])
    s3.put_bucket_logging(Bucket=LOGGED_BUCKET, BucketLoggingStatus={"LoggingEnabled": LOGGING})
    s3.put_object(Bucket=LOGGED_BUCKET, Key="before")
    wait_until("the access log is delivered", lambda: is_logged(s3, "before"))
    wait_until("the trail is complete", lambda: bool(search(node, "action=PutBucketLogging")))

    entries = {terms: search(node, *terms.split()) for terms in SEARCHES}
    assert all(entries.values()), entries
    return {"ids": [entry["id"] for entry in search(node)], "entries": entries}


def assert_spooled(node: Node) -> None:
    """Requires that the node was killed just after it created `SPOOLED_BUCKET`."""
    spool = b"".join(file.read_bytes() for file in node.folder.rglob("*.jsonl"))
    assert SPOOLED_BUCKET.encode() in spool, "the node has already archived its last entry: capture again"
