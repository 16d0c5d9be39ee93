"""Device classes, a policy and a volume on one class, and a policy whose records have a ring of their own."""

import json
from dataclasses import asdict, dataclass
from typing import Any

from harness import block
from harness.block import Extent
from harness.client import Client
from harness.nodes import Deployment, Node
from harness.system import is_in_folder, wait_until

from . import KIB, content
from .object_volumes import STORE

FIRST_POLICY = "Policy-0"
#: Erasure-coded, and limited to the class `ssd`.
FAST_POLICY = "fast"
VOLUME_CONFIG = f"""
[volume_storage_policy]
{STORE} = "{FAST_POLICY}"
"""
VOLUME_EXTENT = Extent(0, 8 * KIB, 0x81)

#: A bucket of the fast policy, and a bucket of the policy with raised records.
FAST_BUCKET = "on-ssds"
RAISED_BUCKET = "raised"
#: A bucket of the first policy. Its one object has the fast policy as its storage class.
CLASSED_BUCKET = "classed"
CLASSED_BODY = content("classed", 40 * KIB)


@dataclass(frozen=True)
class Layout:
    #: The last device of each node has the class `hdd`, and the others `ssd`.
    devices_per_node: int
    metadata_class: str
    raised_policy: str
    record_replicas: int


def record_body(name: str) -> bytes:
    """Small enough to be stored in the object's record."""
    return f"<the record of {name}>".encode()


def holders(deployment: Deployment, data: bytes) -> set[str]:
    """The devices that have these bytes in a file, as `NODE/DEVICE`."""
    return {
        f"{name}/{device.name}"
        for name, node in deployment.nodes.items()
        for device in node.devices()
        if is_in_folder(data, device)
    }


def describe(node: Node) -> dict[str, Any]:
    """The classes and the policies, as the commands list them."""
    classes = json.loads(node.cli("cluster", "class", "list", "--json"))
    policies = json.loads(node.cli("cluster", "policy", "list", "--json"))["policies"]
    fields = ("index", "erasure", "replicas", "record_replicas", "class")
    return {
        "devices": {f"{device['node']}/{device['name']}": device["class"] for device in classes["devices"]},
        "metadata": classes["metadata"],
        "policies": {policy["name"]: {name: policy[name] for name in fields} for policy in policies},
    }


def populate(client: Client, deployment: Deployment, layout: Layout) -> dict[str, Any]:
    _change_rings(deployment, layout)

    client.swift("PUT", f"/{FAST_BUCKET}", headers={"X-Storage-Policy": FAST_POLICY})
    client.swift("PUT", f"/{RAISED_BUCKET}", headers={"X-Storage-Policy": layout.raised_policy})
    assert_new_records_are_placed(client, deployment, layout.record_replicas, "before")

    client.s3.create_bucket(Bucket=CLASSED_BUCKET)
    client.s3.put_object(Bucket=CLASSED_BUCKET, Key="object", Body=CLASSED_BODY, StorageClass=FAST_POLICY.upper())

    listed = describe(deployment.first)
    assert listed["policies"][FAST_POLICY]["class"] == "ssd", listed
    assert listed["policies"][layout.raised_policy]["record_replicas"] == layout.record_replicas, listed
    assert (listed["metadata"] or "any") == layout.metadata_class, listed
    return {**asdict(layout), "listed": listed}


def populate_volume(client: Client, deployment: Deployment) -> str:
    """Requires `VOLUME_CONFIG`. The volume is the administrator's, because the tests need the other project's quota."""
    cinder = client.cinder("admin")
    volume = block.create(cinder, "volume", size=1, volume_type=STORE)
    block.write(cinder, volume, [VOLUME_EXTENT])

    _assert_only_on_ssds(deployment, bytes([VOLUME_EXTENT.byte]) * KIB)
    return volume


def assert_new_records_are_placed(client: Client, deployment: Deployment, record_replicas: int, key: str) -> None:
    """Writes `key` to both buckets, and looks for it in the devices' files."""
    for bucket in (FAST_BUCKET, RAISED_BUCKET):
        client.s3.put_object(Bucket=bucket, Key=key, Body=record_body(f"{bucket}/{key}"))

    raised = record_body(f"{RAISED_BUCKET}/{key}")
    wait_until("every replica has the record", lambda: len(holders(deployment, raised)) == record_replicas)
    _assert_only_on_ssds(deployment, record_body(f"{FAST_BUCKET}/{key}"))


def _assert_only_on_ssds(deployment: Deployment, data: bytes) -> None:
    found = holders(deployment, data)
    assert found and found.isdisjoint(_hard_disks(deployment)), found


def _hard_disks(deployment: Deployment) -> set[str]:
    return {f"{name}/{node.devices()[-1].name}" for name, node in deployment.nodes.items()}


def _change_rings(deployment: Deployment, layout: Layout) -> None:
    first = deployment.first
    is_cluster = len(deployment.nodes) > 1

    def change(*arguments: str) -> None:
        first.cli("cluster", *arguments)
        if is_cluster:
            deployment.wait_until_settled()
        first.cli("cluster", "watch")

    last = f"/d{layout.devices_per_node}"
    devices = [f"--device={name}={'hdd' if name.endswith(last) else 'ssd'}" for name in describe(first)["devices"]]
    change("class", "set", *devices, f"--metadata={layout.metadata_class}")
    change("policy", "add", FAST_POLICY, "--erasure=2+1", "--class=ssd")

    before = describe(first)["policies"][layout.raised_policy]["record_replicas"]
    assert before < layout.record_replicas, f"{layout.raised_policy} already has {before} replicas of its records"
    change("set-replicas", str(layout.record_replicas), "--records", f"--policy={layout.raised_policy}")
