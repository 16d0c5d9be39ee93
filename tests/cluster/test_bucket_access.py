"""A change to a bucket's access holds on every node as soon as it is acknowledged."""

import json

from framework import Api


def test_a_policy_change_holds_on_every_node(new_cluster):
    cluster = new_cluster(3, devices=2)
    clients = [node.s3() for node in cluster]
    clients[0].create_bucket(Bucket="shared")
    clients[0].put_object(Bucket="shared", Key="k", Body=b"x")

    def statuses():
        return {Api(node.endpoints()["s3"]["url"]).send("GET", "/shared/k").status_code for node in cluster}

    def policy(effect):
        rule = {"Effect": effect, "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::shared/*"}
        return json.dumps({"Version": "2012-10-17", "Statement": [rule]})

    assert statuses() == {403}
    for s3 in clients:
        for effect, status in ("Allow", 200), ("Deny", 403):
            s3.put_bucket_policy(Bucket="shared", Policy=policy(effect))
            assert statuses() == {status}
    clients[1].delete_bucket_policy(Bucket="shared")
    clients[2].put_object_acl(Bucket="shared", Key="k", ACL="public-read")
    assert statuses() == {200}
    clients[0].put_public_access_block(Bucket="shared", PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    assert statuses() == {403}
