"""The current build finishes an import and drains a replication backlog that a release left."""

import pytest
from dataset import assert_same_bytes, site
from dataset.history import versions
from dataset.transfers import COPIED_KEYS, IMPORTED, REPLICATED, REPLICATION, TAGS, assert_unfinished, body, report
from harness.client import Client
from harness.system import wait_until

pytestmark = pytest.mark.stores("transfers")


def assert_has_versions(s3, bucket, key, sizes):
    """`sizes` maps each version's ID to its size, oldest first. A delete marker has no size."""
    newest_first = list(reversed(sizes))
    expected = {
        "versions": [version for version in newest_first if sizes[version] is not None],
        "markers": [version for version in newest_first if sizes[version] is None],
        "latest": newest_first[:1],
    }
    assert versions(s3, bucket, key) == expected, key
    assert_has_contents(s3, bucket, key, sizes)


def assert_has_contents(s3, bucket, key, sizes):
    for version, size in sizes.items():
        if size is not None:
            data = s3.get_object(Bucket=bucket, Key=key, VersionId=version)["Body"].read()
            assert_same_bytes(data, body(key, size))


def assert_bucket_holds(s3, bucket, keys):
    listed = {entry["Key"] for entry in s3.list_object_versions(Bucket=bucket)["Versions"]}
    assert listed == keys.keys()

    for key, sizes in keys.items():
        assert_has_versions(s3, bucket, key, sizes)


def status_text(node):
    """The command fails while a restarted cluster repairs itself. The error then has its output."""
    try:
        return node.cli("status")
    except RuntimeError as error:
        return str(error)


def test_copied_keys_are_served_without_the_source(client, manifest):
    for key in COPIED_KEYS:
        assert_has_contents(client.s3, IMPORTED, key, manifest["transfers"]["imported"][key])


def test_the_replicated_bucket_keeps_its_rules_and_versions(client, manifest):
    assert client.s3.get_bucket_replication(Bucket=REPLICATED)["ReplicationConfiguration"] == REPLICATION
    assert_bucket_holds(client.s3, REPLICATED, manifest["transfers"]["replicated"])


@pytest.mark.once
def test_both_transfers_resume_when_the_remote_site_returns(deployment, runner, manifest):
    stored = manifest["transfers"]
    remote_node = deployment.sites[site.NAME]

    # The restart ends the pause between two attempts, which grows to 30 seconds while the site is down.
    client = runner.restart()
    assert_unfinished(client)
    remote_node.start()
    remote_node.wait_until_ready()

    wait_until("the import has copied every key", lambda: report(client, IMPORTED)["state"] == "copied")
    deployment.first.cli("import", "finish", IMPORTED)
    assert report(client, IMPORTED)["state"] == "finished"

    remote = Client(remote_node, manifest["site"]).s3
    wait_until("the backlog is empty", lambda: report(client, REPLICATED)["backlog"] == 0)
    assert_bucket_holds(remote, REPLICATED, stored["replicated"])
    assert remote.get_object_tagging(Bucket=REPLICATED, Key="tagged")["TagSet"] == TAGS
    assert client.s3.head_object(Bucket=REPLICATED, Key="new")["ReplicationStatus"] == "COMPLETED"

    # Release 0.3.0 stored no confirmation with a rule.
    assert ("is unconfirmed" in status_text(deployment.first)) == stored.get("unconfirmed", True)
    deployment.first.cli("replication", "confirm", REPLICATED)
    assert report(client, REPLICATED)["unconfirmed"] is False

    remote_node.stop()
    assert_bucket_holds(client.s3, IMPORTED, stored["imported"])
