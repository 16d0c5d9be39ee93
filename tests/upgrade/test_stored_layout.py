"""Device classes and raised records that a release stored."""

import pytest
from dataset import assert_same_bytes, layout
from harness import block

pytestmark = pytest.mark.stores("layout")


def test_classes_and_replica_counts_are_kept(deployment, manifest):
    stored = manifest["layout"]["listed"]
    listed = layout.describe(deployment.first)

    # A converted node has one more device, and another name.
    def classes(devices):
        return {(name.split("/")[1], kind) for name, kind in devices.items()}

    assert classes(listed["devices"]) >= classes(stored["devices"])
    assert (listed["metadata"], listed["policies"]) == (stored["metadata"], stored["policies"])


def test_records_are_read_from_their_rings(client):
    for bucket in (layout.FAST_BUCKET, layout.RAISED_BUCKET):
        assert client.swift("GET", f"/{bucket}/before").content == layout.record_body(f"{bucket}/before")


def test_an_object_keeps_its_own_storage_class(client):
    response = client.s3.get_object(Bucket=layout.CLASSED_BUCKET, Key="object")

    assert response["StorageClass"] == layout.FAST_POLICY.upper()
    assert_same_bytes(response["Body"].read(), layout.CLASSED_BODY)


@pytest.mark.first_node
def test_a_volume_in_a_policy_of_its_own(client, manifest, qemu):
    block.assert_contains(client.cinder("admin"), manifest["layout"]["volume"], [layout.VOLUME_EXTENT])


@pytest.mark.once
@pytest.mark.long
def test_new_records_follow_the_stored_rings(client, deployment, manifest):
    layout.assert_new_records_are_placed(client, deployment, manifest["layout"]["record_replicas"], "after")
