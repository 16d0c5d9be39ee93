"""Bucket policies, through boto3 and unsigned requests."""

import json

import boto3
import pytest
import requests
from accounts import KEY, running
from botocore.exceptions import ClientError
from signing import UNSIGNED, Signer


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running(tmp_path_factory.mktemp("policy") / "data", "per-account") as accounts:
        yield accounts.store


def client(store, user):
    url = store.endpoints["s3"]["url"]
    return boto3.client("s3", "us-east-1", endpoint_url=url, aws_access_key_id=user, aws_secret_access_key=KEY)


def error(call, **arguments):
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    return caught.value.response["Error"]["Code"]


def statement(bucket, resource="/*", **changes):
    arn = f"arn:aws:s3:::{bucket}{resource}"
    return {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": arn, **changes}


def document(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements}, indent=1)


def unsigned(store, path, **headers):
    return requests.get(f"{store.endpoints['s3']['url']}/{path}", headers=headers, timeout=60).status_code


def test_a_policy_is_returned_as_sent_and_applies_until_deleted(store, s3, bucket):
    for key in ("public/a", "private/a"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    assert error(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    text = document(statement(bucket, "/public/*"))
    assert s3.put_bucket_policy(Bucket=bucket, Policy=text)["ResponseMetadata"]["HTTPStatusCode"] == 204
    assert s3.get_bucket_policy(Bucket=bucket)["Policy"] == text
    assert [unsigned(store, f"{bucket}/{key}") for key in ("public/a", "private/a", "")] == [200, 403, 403]
    s3.delete_bucket_policy(Bucket=bucket)
    assert unsigned(store, f"{bucket}/public/a") == 403
    assert error(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"


def test_a_malformed_policy_leaves_the_previous_one(s3, bucket):
    good = document(statement(bucket))
    s3.put_bucket_policy(Bucket=bucket, Policy=good)
    bad = [
        "not json",
        "{}",
        good.replace('"Effect"', '"Effect": "Deny", "Effect"'),
        document(statement("another-bucket")),
        document(statement(bucket, Action="s3:GetObjects")),
        document(statement(bucket, Condition={"StringEquals": {"aws:Nothing": "x"}})),
        document(statement(bucket, Sid="x" * 20480)),
    ]
    for text in bad:
        assert error(s3.put_bucket_policy, Bucket=bucket, Policy=text) == "MalformedPolicy", text[:300]
    assert s3.get_bucket_policy(Bucket=bucket)["Policy"] == good


def test_white_space_and_a_byte_order_mark_are_accepted(store, s3, bucket):
    text = document(statement(bucket))
    body = b"\xef\xbb\xbf" + text.replace("\n", "\r\n" + " " * 3000).encode()
    signer, path = Signer(store.endpoints["s3"]), f"/{bucket}?policy"
    assert len(body) > 20480
    assert signer.send("PUT", path, signer.headers("PUT", path, UNSIGNED), body).status == 204
    assert json.loads(s3.get_bucket_policy(Bucket=bucket)["Policy"]) == json.loads(text)


def test_status_and_block_public_policy(store, s3, bucket):
    def is_public():
        return s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"]

    s3.put_object(Bucket=bucket, Key="a", Body=b"x")
    assert error(is_public) == "NoSuchBucketPolicy"
    public = document(statement(bucket))
    s3.put_bucket_policy(Bucket=bucket, Policy=public)
    assert is_public()
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    assert error(s3.put_bucket_policy, Bucket=bucket, Policy=public) == "AccessDenied"
    for network, status in (("127.0.0.0/8", 200), ("192.0.2.0/24", 403)):
        local = document(statement(bucket, Condition={"IpAddress": {"aws:SourceIp": network}}))
        s3.put_bucket_policy(Bucket=bucket, Policy=local)
        assert not is_public()
        assert unsigned(store, f"{bucket}/a") == status


def test_a_deny_binds_the_owner_who_can_still_remove_it(s3, bucket):
    plain = {"Bool": {"aws:SecureTransport": "false"}}
    deny = [statement(bucket, path, Effect="Deny", Action="s3:*", Condition=plain) for path in ("", "/*")]
    s3.put_bucket_policy(Bucket=bucket, Policy=document(*deny))
    assert error(s3.put_object, Bucket=bucket, Key="a", Body=b"x") == "AccessDenied"
    assert error(s3.list_objects_v2, Bucket=bucket) == "AccessDenied"
    s3.delete_bucket_policy(Bucket=bucket)
    s3.put_object(Bucket=bucket, Key="a", Body=b"x")


def test_variables_give_a_user_a_home_folder(store):
    s3, bucket = client(store, "one:ada"), "homes"
    s3.create_bucket(Bucket=bucket)
    who, home = {"AWS": "arn:aws:iam::one:user/eve"}, "home/${aws:username}/*"
    inside = {"StringLike": {"s3:prefix": home}}
    listing = statement(bucket, "", Principal=who, Action="s3:ListBucket", Condition=inside)
    objects = statement(bucket, f"/{home}", Principal=who, Action="s3:*Object")
    s3.put_bucket_policy(Bucket=bucket, Policy=document(objects, listing))
    app = client(store, "one:eve")
    app.put_object(Bucket=bucket, Key="home/eve/a", Body=b"x")
    assert app.list_objects_v2(Bucket=bucket, Prefix="home/eve/")["KeyCount"] == 1
    assert error(app.put_object, Bucket=bucket, Key="home/bob/a", Body=b"x") == "AccessDenied"
    assert error(app.list_objects_v2, Bucket=bucket, Prefix="home/") == "AccessDenied"
    assert error(app.delete_bucket_policy, Bucket=bucket) == "AccessDenied"


def test_another_account_is_limited_by_tags(store, s3, bucket):
    who = {"AWS": "arn:aws:iam::two:root"}
    read = statement(bucket, Principal=who, Condition={"StringEquals": {"s3:ExistingObjectTag/share": "yes"}})
    tagged = {"StringEquals": {"s3:RequestObjectTag/from": "partner"}}
    write = statement(bucket, Principal=who, Action=["s3:PutObject", "s3:PutObjectTagging"], Condition=tagged)
    s3.put_bucket_policy(Bucket=bucket, Policy=document(read, write))
    for answer in ("yes", "no"):
        s3.put_object(Bucket=bucket, Key=answer, Body=b"x", Tagging=f"share={answer}")
    bob, theirs = client(store, "two:bob"), f"AUTH_kodiak__{bucket}"
    assert bob.get_object(Bucket=theirs, Key="yes")["Body"].read() == b"x"
    assert error(bob.get_object, Bucket=theirs, Key="no") == "AccessDenied"
    bob.put_object(Bucket=theirs, Key="new", Body=b"x", Tagging="from=partner")
    assert error(bob.put_object, Bucket=theirs, Key="new", Body=b"x") == "AccessDenied"


def test_conditions_see_the_signature_and_the_headers(store, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"x")
    linked = statement(bucket, Condition={"StringLike": {"aws:Referer": "https://example.com/*"}})
    no_urls = statement(bucket, Effect="Deny", Condition={"StringEquals": {"s3:authType": "REST-QUERY-STRING"}})
    region = statement(bucket, Effect="Deny", Condition={"StringNotEquals": {"aws:RequestedRegion": "us-east-1"}})
    s3.put_bucket_policy(Bucket=bucket, Policy=document(linked, no_urls, region))
    assert unsigned(store, f"{bucket}/a", Referer="https://example.com/page") == 200
    assert unsigned(store, f"{bucket}/a", Referer="https://example.org/page") == 403
    assert s3.get_object(Bucket=bucket, Key="a")["ContentLength"] == 1
    assert unsigned(store, Signer(store.endpoints["s3"]).presign(f"/{bucket}/a", 60)[1:]) == 403


def test_every_spelling_of_a_copy_source_meets_a_deny(store):
    s3, bucket = client(store, "one:ada"), "copies"
    s3.create_bucket(Bucket=bucket)
    for key in ("secret", "open"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    secret = {"StringEquals": {"s3:x-amz-copy-source": "copies/secret"}}
    deny = statement(bucket, Effect="Deny", Action="s3:PutObject", Condition=secret)
    s3.put_bucket_policy(Bucket=bucket, Policy=document(deny))
    for source in ("copies/secret", "/copies/secret", "AUTH_one__copies/secret", "copies/secret?versionId=null"):
        assert error(s3.copy_object, Bucket=bucket, Key="copy", CopySource=source) == "AccessDenied", source
    s3.copy_object(Bucket=bucket, Key="copy", CopySource="AUTH_one__copies/open")
