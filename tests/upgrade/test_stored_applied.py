"""What a release's `kodiak apply` created, and its record of the applied files."""

import pytest
from botocore.exceptions import ClientError
from dataset import applied, iam

pytestmark = pytest.mark.stores("applied")


def readable_keys(client, access_key):
    return iam.readable_keys(client.s3_as(**applied.credentials(access_key)))


def assert_is_removed(client, access_key):
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        readable_keys(client, access_key)


def test_the_declared_bucket_keeps_its_settings(client):
    bucket = {"Bucket": applied.BUCKET}

    assert client.s3.get_bucket_versioning(**bucket)["Status"] == "Enabled"
    assert {tag["Key"]: tag["Value"] for tag in client.s3.get_bucket_tagging(**bucket)["TagSet"]} == applied.TAGS
    assert client.s3.get_bucket_lifecycle_configuration(**bucket)["Rules"] == [applied.RULE]


def test_declared_keys_work_until_the_file_removes_them(client):
    assert readable_keys(client, "declared-kept") == applied.READABLE
    assert_is_removed(client, "declared-removed")


@pytest.mark.once
def test_the_store_remembers_its_files(client, deployment, manifest):
    node = deployment.first
    assert client.get_signed("/?kodiak-apply").items() >= manifest["applied"].items()
    assert "No changes." in applied.apply(node, 2, applied.SECOND_KEYS)

    # The first file is outdated, and so is its removed key under any revision.
    for revision in (1, 3):
        with pytest.raises(RuntimeError, match="OutdatedFile"):
            applied.apply(node, revision, applied.FIRST_KEYS)

    assert readable_keys(client, "declared-spare") == applied.READABLE
    applied.apply(node, 3, ["declared-kept"])
    assert_is_removed(client, "declared-spare")
