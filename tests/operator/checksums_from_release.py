"""Fragments with block checksums beside members that run the binary named by KODIAK_RELEASED.

Only `make rolling-upgrade` runs this file.
"""

import os
import random
import shutil
from collections.abc import Callable

from framework.cluster import Cluster
from framework.node import Node
from framework.workloads import Ledger


def replace_disk(cluster: Cluster, node: Node) -> None:
    node.stop()
    shutil.rmtree(node.folder / "d1")
    node.up().cli("device", "replace", "d1")
    cluster.wait_until_settled()


def released_cluster(new_node: Callable[[str], Node]) -> Cluster:
    def new_released_node(name: str) -> Node:
        node = new_node(name)
        node.binary = os.environ["KODIAK_RELEASED"]
        return node

    return Cluster(new_released_node, devices=2, init=("--erasure=4+2",)).grow(3)


def test_old_and_new_members_read_and_repair_each_others_fragments(new_node: Callable[[str], Node]) -> None:
    cluster = released_cluster(new_node)
    first, second, old = cluster
    cluster.wait_until_settled()
    ledgers = [Ledger(first, seed=1, container="before")]
    ledgers[0].write(first)

    def assert_readable(*nodes: Node) -> None:
        for node in nodes:
            assert [ledger.unreadable(node) for ledger in ledgers] == [{}] * len(ledgers)

    for node in first, second:
        node.binary = None
        node.restart()
    cluster.wait_until_settled()
    for node in first, old:
        ledgers.append(Ledger(node, seed=len(ledgers) + 1, container=f"through-{node.name}"))
        ledgers[-1].write(node)
    assert_readable(first, old)

    replace_disk(cluster, old)
    replace_disk(cluster, second)
    first.stop()
    assert_readable(second, old)
    first.up()

    old.binary = None
    old.restart()
    cluster.wait_until_settled()
    assert_readable(first)
    assert "0 lost, 0 damaged" in first.cli("check", "--deep").stdout

    first.stop()
    first.binary = os.environ["KODIAK_RELEASED"]
    assert_readable(first.up())


def test_intact_objects_without_checksums_pass_their_own_digests(new_node: Callable[[str], Node]) -> None:
    cluster = released_cluster(new_node)
    first = cluster[0]
    cluster.wait_until_settled()
    s3 = first.s3()
    s3.create_bucket(Bucket="old")
    s3.put_bucket_versioning(Bucket="old", VersioningConfiguration={"Status": "Enabled"})
    parts = [random.Random(1).randbytes(5 << 20), random.Random(2).randbytes(70_001)]
    content = b"".join(parts)
    kinds = {"plain": {}, "encrypted": {"ServerSideEncryption": "AES256"}}
    for kind, options in kinds.items():
        s3.put_object(Bucket="old", Key=kind, Body=content, **options)
        name = {"Bucket": "old", "Key": f"{kind}-parts"}
        upload = {**name, "UploadId": s3.create_multipart_upload(**name, **options)["UploadId"]}
        listed = [
            {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=part)["ETag"]}
            for number, part in enumerate(parts, 1)
        ]
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": listed})

    for node in cluster:
        node.binary = None
        node.restart()
    cluster.wait_until_settled()
    assert "0 lost, 0 damaged" in first.cli("check", "--deep").stdout
    first.cli("cluster", "policy", "add", "cold", "--erasure=2+1")
    assert "is in cold. Moved 4 objects" in first.cli("bucket", "move", "old", "--to=cold", "--force").stdout
    for kind in kinds:
        for key in kind, f"{kind}-parts":
            assert first.s3().get_object(Bucket="old", Key=key)["Body"].read() == content
