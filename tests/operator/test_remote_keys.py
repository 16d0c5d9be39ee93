"""The manual's policies for a remote's key, and the consent to losses, against a real MinIO."""

from datetime import timedelta

import pytest
from botocore.exceptions import ClientError
from framework import wait_until
from sites import UNTIL, B, Minio, Site, documented_policy, fill, rules, status_of

pytestmark = pytest.mark.long


@pytest.fixture
def far(root, request):
    minio = Minio(root / "minio", **getattr(request, "param", {})).start()
    yield minio
    minio.kill()


def test_the_key_for_an_import_reads_everything_and_writes_nothing(near, far):
    far.create(locked=True)
    fill(far)
    keys = far.user("reader", documented_policy("The key for an import"))

    near.connect(far, keys, read_only=True).run("import start far")
    near.run("import finish --all")

    assert near.contents() == far.contents()
    assert status_of(far.client(keys).put_object, **B, Key="new") == 403


def test_the_key_for_replication_sends_everything_and_erases_nothing(near, far):
    for store in near, far:
        store.create(locked=True)
    keys = far.user("writer", documented_policy("The key for replication"))
    near.connect(far, keys, buckets=["data"]).replicate()
    fill(near)
    near.put("kms", ServerSideEncryption="aws:kms")
    near.catch_up()

    longer = {"Mode": "COMPLIANCE", "RetainUntilDate": UNTIL + timedelta(days=1)}
    near.s3.put_object_retention(**B, Key="retained", Retention=longer)
    near.s3.put_object_legal_hold(**B, Key="held", LegalHold={"Status": "OFF"})
    near.s3.delete_object_tagging(**B, Key="headers")
    near.run("replication verify data")
    assert far.names() == near.names()
    assert [far.describe(key)["ServerSideEncryption"] for key in ("kms", "encrypted")] == ["aws:kms", "AES256"]

    thief = far.client(keys)
    version = {"Key": "empty", "VersionId": far.versions()["empty"][0][0]}
    assert status_of(thief.delete_object, **B, **version) == 403
    assert "Deleted" not in thief.delete_objects(**B, Delete={"Objects": [version]})
    assert status_of(thief.put_bucket_versioning, **B, VersioningConfiguration={"Status": "Suspended"}) == 403


def test_the_key_for_checkpoints_writes_them_and_no_rule_can(new_node, far):
    far.create("checkpoints", versioned=True)
    site = Site(new_node().up("--devices", 1, "--services", "image"))
    site.node.configure("checkpoint", remote="far", bucket="checkpoints", keep=1)
    site.connect(far, far.user("saver", documented_policy("The key for checkpoints")))
    for _ in range(2):
        site.run("checkpoint create")
    wait_until("one is left", lambda: sum("/heads/" in key for key in far.names(Bucket="checkpoints")) == 1)

    site.create(versioned=True)
    with pytest.raises(ClientError, match="holds this cloud's checkpoints"):
        site.replicate({"Destination": {"Bucket": "arn:aws:s3:::checkpoints"}})

    for setting, reason in [
        ({"secret_key": "wrong"}, "SignatureDoesNotMatch: The request signature"),
        ({"buckets": ["data"]}, "proxy.remote.far.buckets"),
        ({"read_only": True}, "read_only = true"),
    ]:
        site.node.configure("proxy.remote.far", **setting)
        assert reason in site.fails("checkpoint list")


@pytest.mark.parametrize("far", [{"has_kms": False}], indirect=True)
def test_each_loss_needs_consent(near, far):
    for store in near, far:
        store.create(versioned=True)
    near.replicate()
    near.put("as-the-bucket", ACL="private")
    near.catch_up()
    near.s3.put_bucket_acl(**B, ACL="public-read")
    near.put("acl", ACL="private")
    near.put("encryption", ServerSideEncryption="aws:kms")
    wait_until("both have failed", lambda: len(near.report()["failures"]) == 2)
    assert all(f"--allow-loss {it['key']}" in it["reason"] for it in near.report()["failures"])
    assert far.names() == ["as-the-bucket"]

    near.run("replication confirm data --allow-loss acl")
    assert '"encryption"' in near.fails("replication verify data")
    assert far.names() == ["acl", "as-the-bucket"]

    near.run("replication confirm data --allow-loss acl,encryption")
    near.replicate()
    near.put("later", ServerSideEncryption="AES256")
    near.run("replication verify data")
    assert far.names() == near.names()


def test_a_second_remote_for_the_same_store_does_not_share_a_target(near, far):
    access, secret = far.keys
    near.node.configure("proxy.remote.twin", endpoint=far.url, access_key=access, secret_key=secret, accounts=["*"])
    for store, bucket in (near.start(), "data"), (near, "scratch"), (far, "data"):
        store.create(bucket, versioned=True)
    near.replicate()

    twin = rules() | {"Role": "arn:aws:iam:::role/twin"}
    with pytest.raises(ClientError, match="already replicates"):
        near.s3.put_bucket_replication(Bucket="scratch", ReplicationConfiguration=twin)
