"""An import that has copied only some keys, and a replicated bucket with a backlog."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from harness.client import Client
from harness.nodes import Node
from harness.relay import stalling_relay
from harness.system import wait_until

from . import KIB, content, site

SOURCE = "source"
IMPORTED = "imported"
#: The bucket has this name at both sites.
REPLICATED = "replicated"
#: The sizes of each key's versions at the source, oldest first. The release copies nothing under `late/`.
SOURCE_KEYS = {
    "early/large": [260 * KIB],
    "early/versions": [10, 20],
    "late/deleted": [30],
    "late/large": [270 * KIB],
    "late/overwritten": [40],
    "late/versions": [50, 60],
}
COPIED_KEYS = [key for key in SOURCE_KEYS if key.startswith("early/")]
TAGS = [{"Key": "stage", "Value": "final"}]
REPLICATION = {
    "Role": f"arn:aws:iam:::role/{site.NAME}",
    "Rules": [
        {
            "ID": "all",
            "Status": "Enabled",
            "Priority": 1,
            "Filter": {"Prefix": ""},
            "DeleteMarkerReplication": {"Status": "Enabled"},
            "Destination": {"Bucket": f"arn:aws:s3:::{REPLICATED}"},
        }
    ],
}
#: Where the site listens while the relay has its address.
BEHIND_RELAY = "127.0.0.31:8080"

#: For each key, the size of each version by its ID, oldest first. A delete marker has no size.
Versions = dict[str, dict[str, int | None]]


def body(key: str, size: int) -> bytes:
    return content(f"{key} {size}", size)


def report(client: Client, bucket: str) -> Any:
    """The status of a bucket's transfer. Unlike the commands, the route does not fail while the remote is down."""
    [found] = client.post_signed("/?kodiak-transfer=status", {"bucket": bucket})
    return found


def populate(client: Client, node: Node, remote: Client, remote_node: Node) -> dict[str, Any]:
    """Leaves the remote site stopped."""
    imported = _fill_source(remote.s3)
    replicated = _replicate(client, remote.s3)

    with _stalled(remote_node):
        _start_import(client, node, imported)

    _change_replicated_bucket(client.s3, replicated)
    return {"imported": imported, "replicated": replicated, "unconfirmed": report(client, REPLICATED)["unconfirmed"]}


def assert_unfinished(client: Client) -> None:
    """Requires that the remote site has not run since `populate`."""
    importing = report(client, IMPORTED)
    total = sum(map(len, SOURCE_KEYS.values()))
    assert (importing["state"], importing["total"]["versions"]) == ("copying", total), importing
    assert 0 < importing["pass"]["versions"] < total, importing

    wait_until("the backlog is counted", lambda: report(client, REPLICATED)["backlog"] >= 4)
    assert client.s3.head_object(Bucket=REPLICATED, Key="new")["ReplicationStatus"] == "PENDING"


def _create_versioned(s3: Any, bucket: str) -> None:
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def _put(s3: Any, bucket: str, key: str, size: int, versions: Versions) -> None:
    version = s3.put_object(Bucket=bucket, Key=key, Body=body(key, size))["VersionId"]
    versions.setdefault(key, {})[version] = size


def _fill_source(s3: Any) -> Versions:
    _create_versioned(s3, SOURCE)

    versions: Versions = {}
    for key, sizes in SOURCE_KEYS.items():
        for size in sizes:
            _put(s3, SOURCE, key, size, versions)
    return versions


@contextmanager
def _stalled(remote: Node) -> Iterator[None]:
    """Serves the site without the content of its keys under `late/`, and then stops it."""
    config = remote.config.read_text()
    remote.stop()
    remote.config.write_text(config.replace(site.ADDRESS, BEHIND_RELAY))
    remote.start()
    remote.wait_until_ready()

    with stalling_relay(site.ADDRESS, BEHIND_RELAY, f"/{SOURCE}/late/"):
        yield

    remote.stop()
    remote.config.write_text(config)


def _start_import(client: Client, node: Node, versions: Versions) -> None:
    copied = sum(len(SOURCE_KEYS[key]) for key in COPIED_KEYS)

    def has_copied_the_early_keys() -> bool:
        status = report(client, IMPORTED)
        return bool(status["total"] and status["pass"] and status["pass"]["versions"] == copied)

    node.cli("import", "start", f"{site.NAME}/{SOURCE}", f"--to={IMPORTED}", "--detach")
    wait_until("the early keys are copied", has_copied_the_early_keys)

    # The write leaves a stub for the source's version, and the delete leaves a claim.
    _put(client.s3, IMPORTED, "late/overwritten", 70, versions)
    [deleted] = versions.pop("late/deleted")
    client.s3.delete_object(Bucket=IMPORTED, Key="late/deleted", VersionId=deleted)


def _replicate(client: Client, remote_s3: Any) -> Versions:
    for s3 in (client.s3, remote_s3):
        _create_versioned(s3, REPLICATED)
    client.s3.put_bucket_replication(Bucket=REPLICATED, ReplicationConfiguration=REPLICATION)

    versions: Versions = {}
    for key in ("deleted", "overwritten", "tagged", "unchanged"):
        _put(client.s3, REPLICATED, key, 10, versions)

    def has_caught_up() -> bool:
        has_all_keys = remote_s3.list_objects_v2(Bucket=REPLICATED)["KeyCount"] == len(versions)
        return bool(has_all_keys and report(client, REPLICATED)["backlog"] == 0)

    wait_until("the replica has caught up", has_caught_up)
    return versions


def _change_replicated_bucket(s3: Any, versions: Versions) -> None:
    _put(s3, REPLICATED, "new", 280 * KIB, versions)
    _put(s3, REPLICATED, "overwritten", 20, versions)
    s3.put_object_tagging(Bucket=REPLICATED, Key="tagged", Tagging={"TagSet": TAGS})

    marker = s3.delete_object(Bucket=REPLICATED, Key="deleted")["VersionId"]
    versions["deleted"][marker] = None
