"""A versioned bucket that is partly moved from the fast policy to another one."""

from typing import Any

from harness.client import Client
from harness.nodes import Node
from harness.system import wait_until

from . import KIB, MIB, assert_same_bytes, content
from .layout import FAST_POLICY

BUCKET = "moving"
#: The sizes of each key's versions, oldest first. An erasure-coded object has blocks if it is over 16 KiB.
MOVED = {"early/encrypted": [17 * KIB], "early/versions": [20 * KIB, 30 * KIB]}
#: A move works on 16 versions at once, so it passes these only when it has moved the earlier keys.
SMALL = {f"gap/{number:02}": [10] for number in range(16)}
#: At the lowest rate, this takes half a minute.
WAITING = {"late/large": [2 * MIB]}
SIZES = MOVED | SMALL | WAITING
LOWEST_RATE = "64KiB"

#: For each key, the IDs of its versions, oldest first.
Versions = dict[str, list[str]]


def body(key: str, size: int) -> bytes:
    return content(f"{key} {size}", size)


def count(sizes: dict[str, list[int]]) -> int:
    return sum(map(len, sizes.values()))


def report(client: Client) -> Any:
    [found] = client.post_signed("/?kodiak-move=status", {"bucket": BUCKET})
    return found


def unmoved_keys(s3: Any) -> set[str]:
    """The keys that have a version in the old policy."""
    listed = s3.list_object_versions(Bucket=BUCKET)["Versions"]
    return {version["Key"] for version in listed if version["StorageClass"] == FAST_POLICY.upper()}


def populate(client: Client, to: str) -> dict[str, Any]:
    """Fills the bucket that will move to the policy `to`."""
    s3 = client.s3
    client.swift("PUT", f"/{BUCKET}", headers={"X-Storage-Policy": FAST_POLICY})
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})

    def put(key: str, size: int) -> str:
        options = {"ServerSideEncryption": "AES256"} if key.endswith("encrypted") else {}
        return str(s3.put_object(Bucket=BUCKET, Key=key, Body=body(key, size), **options)["VersionId"])

    return {"to": to, "versions": {key: [put(key, size) for size in sizes] for key, sizes in SIZES.items()}}


def start(client: Client, node: Node, to: str) -> None:
    """The caller must stop the node before it has moved `WAITING`."""
    node.cli("bucket", "move", BUCKET, f"--to={to}", f"--rate={LOWEST_RATE}", "--detach")
    wait_until("the early keys have moved", lambda: report(client)["moved_objects"] >= count(MOVED))


def assert_unfinished(client: Client, to: str) -> None:
    status = report(client)
    assert (status["from"], status["to"]) == ([FAST_POLICY], to), status
    assert (status["finished"], status["moved_objects"]) == (False, count(MOVED)), status
    assert unmoved_keys(client.s3) == WAITING.keys()


def assert_contents(s3: Any, versions: Versions) -> None:
    for key, sizes in SIZES.items():
        for version, size in zip(versions[key], sizes, strict=True):
            assert_same_bytes(s3.get_object(Bucket=BUCKET, Key=key, VersionId=version)["Body"].read(), body(key, size))
