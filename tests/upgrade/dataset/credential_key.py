"""A rotated credential key, and credentials of its new version. Those of the other modules have the first version."""

import json
from typing import Any

from harness.client import Client
from harness.nodes import Node

from . import iam


def status(node: Node) -> Any:
    return json.loads(node.cli("keyring", "credentials", "status", "--json"))


def old_keys(node: Node) -> set[str]:
    return {key["access_key"] for key in status(node)["old_keys"]}


def populate(client: Client, node: Node, earlier_callers: dict[str, dict[str, str]]) -> dict[str, Any]:
    """Each new caller can read all of IAM's bucket."""
    node.cli("keyring", "credentials", "rotate")

    created = client.iam.create_access_key(UserName="viewer")["AccessKey"]
    user = {"access": created["AccessKeyId"], "secret": created["SecretAccessKey"]}
    limited = json.loads(node.cli("key", "create", "--json", f"--bucket={iam.BUCKET}", "--read-only"))
    callers = {
        "user": user,
        "session": iam.session(client.aws("sts", **user).get_session_token()),
        "limited": {"access": limited["access_key"], "secret": limited["secret_key"]},
    }

    versions = status(node)["versions"]
    assert [version["state"] for version in versions] == ["current", "accepted"], versions
    old = old_keys(node)
    assert earlier_callers["analyst"]["access"] in old
    assert old.isdisjoint(caller["access"] for caller in callers.values())
    return {"versions": versions, "callers": callers}
