"""One node misses a bucket's creation, and another dies before the next repair pass."""

import boto3
import pytest
from botocore.config import Config
from load import Swift
from machines import PEERS, wait_for

REFUSE_PEERS = f"chain input {{ type filter hook input priority 0;\ntcp dport {PEERS} reject with tcp reset\n}}\n"


@pytest.mark.machines(3)
def test_the_bucket_is_served_by_the_other_two(cluster):
    dying, serving, lagging = cluster.machines
    keys = serving.endpoints["s3"]
    s3 = boto3.client("s3", endpoint_url=keys["url"], aws_access_key_id=keys["access_key"],
                      aws_secret_access_key=keys["secret_key"], region_name=keys["region"],
                      config=Config(retries={"max_attempts": 0}))
    swift = Swift(serving.endpoints)
    swift.client.retries = 0
    for bucket in ("probe", "recreated"):
        s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket="recreated", Key="old", Body=b"")
    with lagging.rules("refuse", REFUSE_PEERS):
        s3.delete_object(Bucket="recreated", Key="old")
        s3.delete_bucket(Bucket="recreated")
        for bucket in ("read", "written", "versioned", "tagged", "deleted", "recreated", "encrypted", "swift"):
            s3.create_bucket(Bucket=bucket)
        s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
        for bucket in ("read", "versioned"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"first")
        dying.kill()
    wait_for("two nodes form a quorum", lambda: s3.put_object(Bucket="probe", Key="k", Body=b""))

    assert s3.get_object(Bucket="read", Key="k")["Body"].read() == b"first"
    for bucket, versions in ("written", 1), ("recreated", 1), ("versioned", 2):
        s3.put_object(Bucket=bucket, Key="k", Body=b"second")
        assert len(s3.list_object_versions(Bucket=bucket)["Versions"]) == versions
    s3.put_object(Bucket="encrypted", Key="k", Body=b"second", ServerSideEncryption="AES256")
    swift.put("swift", "k", b"second")
    for bucket in ("encrypted", "swift"):
        assert swift.get(bucket, "k") == b"second"
        assert list(swift.names(bucket, "")) == ["k"]
    tags = [{"Key": "a", "Value": "b"}]
    s3.put_bucket_tagging(Bucket="tagged", Tagging={"TagSet": tags})
    assert s3.get_bucket_tagging(Bucket="tagged")["TagSet"] == tags
    s3.delete_bucket(Bucket="deleted")
    assert "deleted" not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]
