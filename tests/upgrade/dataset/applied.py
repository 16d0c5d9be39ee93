"""Two revisions of a file for `kodiak apply`. The second has replaced the first, and has removed one of its keys."""

import json
from typing import Any

from harness.client import Client
from harness.nodes import Node

from . import iam
from .layout import FAST_POLICY

BUCKET = "declared"
USER = "application"
TAGS = {"managed-by": "file"}
RULE = {
    "ID": "age",
    "Status": "Enabled",
    "Filter": {"Prefix": "old/"},
    "Transitions": [{"Days": 1000, "StorageClass": FAST_POLICY.upper()}],
}
#: The access keys of the two revisions.
FIRST_KEYS = ["declared-kept", "declared-removed"]
SECOND_KEYS = ["declared-kept", "declared-spare"]
#: The keys of IAM's bucket that the user can read.
READABLE = ["role/first", "role/second"]


def credentials(access_key: str) -> dict[str, str]:
    return {"access": access_key, "secret": f"throw-away-secret-of-{access_key}"}


def apply(node: Node, revision: int, access_keys: list[str]) -> str:
    """Applies the file with these keys, and returns the command's output."""
    keys = []
    for access_key in access_keys:
        secret = node.folder.with_name(f"{access_key}.secret")
        secret.touch(0o600)
        secret.write_text(credentials(access_key)["secret"])
        keys.append({"access_key": access_key, "secret_key": {"file": secret.name}})

    declaration: dict[str, Any] = {
        "revision": revision,
        "buckets": {BUCKET: {"versioning": True, "tags": TAGS, "lifecycle": {"Rules": [RULE]}}},
        "policies": {"declared-read": {"document": iam.ROLE_POLICY}},
        "groups": {"applications": {"policies": ["declared-read"]}},
        "users": {USER: {"groups": ["applications"], "keys": keys}},
        "end": True,
    }
    file = node.folder.with_name("store.json")
    file.write_text(json.dumps(declaration))
    return node.cli("apply", str(file))


def populate(client: Client, node: Node) -> dict[str, Any]:
    """Returns what the store says that the file owns."""
    apply(node, 1, FIRST_KEYS)
    assert f"remove user {USER}: key declared-removed" in apply(node, 2, SECOND_KEYS)

    owned: dict[str, Any] = client.get_signed("/?kodiak-apply")
    assert owned["revision"] == 2 and BUCKET in owned["buckets"], owned
    return owned
