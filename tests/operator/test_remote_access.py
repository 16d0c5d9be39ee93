"""Neither a remote nor a replica gives anyone more access."""

import json

import pytest
from botocore.exceptions import ClientError
from framework import Api, wait_until
from probes import iam_client
from quirks import Gateway, error
from sites import ACCOUNT, OWNER, STRANGER, B, documented_policy, rules, status_of

QUALIFIED = f"{ACCOUNT}__data"


@pytest.fixture(autouse=True)
def buckets(near, far):
    for site in near, far:
        site.create(versioned=True)


def to(bucket):
    return {"Destination": {"Bucket": f"arn:aws:s3:::{bucket}"}}


def public_keys(site):
    return [key for key in site.names() if Api(site.url).send("GET", f"/{QUALIFIED}/{key}").ok]


def allow_everyone(site, action):
    statement = {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::data*"}
    site.s3.put_bucket_policy(**B, Policy=json.dumps({"Statement": statement}))


def test_a_rule_needs_permission_to_use_the_remote_and_a_target_of_its_own(near, far):
    intern = near.user("intern", "s3:*", resource="*")
    iam = iam_client(near.node)

    def attempt(keys, policy=None):
        if policy:
            iam.put_user_policy(UserName="intern", PolicyName="only", PolicyDocument=policy)
        return status_of(near.client(keys).put_bucket_replication, Bucket=QUALIFIED, ReplicationConfiguration=rules())

    grant = documented_policy("Who may use a remote")
    all_but_sts = json.dumps({"Statement": {"Effect": "Allow", "NotAction": "sts:*", "Resource": "*"}})
    allow_everyone(near, "*")
    assert attempt(intern) == attempt(STRANGER) == 403
    assert attempt(intern, grant.replace("role/far", "role/other")) == attempt(intern, all_but_sts) == 403
    assert not far.send("GET", "/data?kodiak-transfer").json()["replica"]
    near.s3.delete_bucket_policy(**B)
    assert attempt(intern, grant) == attempt(OWNER) == 200

    request = json.dumps({"account": ACCOUNT, "bucket": "data", "allow_loss": ["acl"]})
    responses = [near.send("POST", "/?kodiak-transfer=confirm", request, keys) for keys in (intern, STRANGER, OWNER)]
    assert [response.status_code for response in responses] == [403, 403, 200]

    # The target remembers its source even while that has no rules.
    near.s3.delete_bucket_replication(**B)
    near.create("scratch", versioned=True)
    for name in "data", QUALIFIED:
        with pytest.raises(ClientError, match="replica of another bucket"):
            near.s3.put_bucket_replication(Bucket="scratch", ReplicationConfiguration=rules(to(name)))
    near.replicate(to(QUALIFIED))

    # An earlier release sends no identity.
    other = far.user("other", "s3:ReplicateObject")
    assert [far.send("POST", "/data?kodiak-replica=attach", keys=keys).ok for keys in (OWNER, other)] == [True, False]


@pytest.mark.long
def test_limits_bind_new_rules_existing_rules_and_imports(near, far):
    far.create("open")
    near.replicate()
    for limits, reason in [
        ({"read_only": True}, "read_only"),
        ({"read_only": False, "buckets": ["open"]}, "does not allow the bucket"),
    ]:
        near.connect(far, **limits).put("key")
        wait_until("the rule has stopped", lambda reason=reason: reason in (near.report()["error"] or ""))
        with pytest.raises(ClientError, match=reason):
            near.replicate()
        assert far.names() == []

    assert "does not allow the bucket" in near.fails("import start far/data --to stolen")
    assert "open" in near.run("import start far")
    near.run("import finish --all")
    near.connect(far, buckets=["data"]).catch_up()
    assert far.versions() == near.versions()


def test_a_replica_keeps_acls_and_the_kind_of_encryption(near, far):
    for site in near, far:
        site.s3.put_bucket_acl(**B, ACL="public-read")
        site.run("keyring create shared")
    near.run("keyring create local")
    near.replicate()
    near.put("inherits")
    near.put("private", ACL="private")
    for key in "shared", "local":
        near.put(key, ServerSideEncryption="aws:kms", SSEKMSKeyId=key)
    near.catch_up()

    assert public_keys(far) == ["inherits", "local", "shared"]
    shared, local = (far.s3.head_object(**B, Key=key) for key in ("shared", "local"))
    assert shared["ServerSideEncryption"] == local["ServerSideEncryption"] == "aws:kms"
    assert "shared" in shared["SSEKMSKeyId"] and "local" not in local["SSEKMSKeyId"]

    near.s3.put_object_acl(**B, Key="inherits", ACL="private")
    near.s3.put_object_acl(**B, Key="private", ACL="public-read")
    near.run("replication verify data")
    assert public_keys(far) == ["local", "private", "shared"]


@pytest.mark.long
def test_a_replica_opens_nothing_that_either_site_has_closed(near, far):
    near.replicate()
    near.put("open", ACL="public-read")
    near.catch_up()
    assert public_keys(far) == ["open"]
    near.s3.put_public_access_block(**B, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    near.put("ignored", ACL="public-read")
    near.catch_up()
    assert public_keys(far) == []
    near.run("replication verify data")

    near.s3.delete_public_access_block(**B)
    far.s3.put_public_access_block(**B, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    near.put("blocked", ACL="public-read")
    near.run("replication verify data")
    assert public_keys(far) == []

    # A bucket's policy does not open the objects of another account.
    for site in near, far:
        allow_everyone(site, ["s3:GetObject", "s3:PutObject"])
    near.client(STRANGER).put_object(Bucket=QUALIFIED, Key="theirs")
    near.catch_up()
    assert "theirs" in far.names()
    assert public_keys(far) == public_keys(near) == ["blocked", "ignored", "open"]

    enforced = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    near.s3.put_bucket_ownership_controls(**B, OwnershipControls=enforced)
    near.run("replication verify data --repair")
    assert "theirs" in public_keys(far)


@pytest.mark.long
def test_a_key_that_only_replicates_closes_copies_but_opens_none(near, far):
    near.connect(far, far.user("source", "s3:ReplicateObject")).replicate()
    near.put("opened")
    near.put("closed", ACL="public-read")
    near.catch_up()
    assert public_keys(far) == ["closed"]

    near.s3.put_object_acl(**B, Key="opened", ACL="public-read")
    near.s3.put_object_acl(**B, Key="closed", ACL="private")
    assert '"opened"' in near.fails("replication verify data --repair")
    assert public_keys(far) == []

    near.connect(far, far.user("sharer", "s3:ReplicateObject", "s3:PutObjectAcl"))
    near.run("replication verify data --repair")
    assert public_keys(far) == ["opened"]


@pytest.mark.long
def test_only_a_deny_under_its_prefix_refuses_a_lifecycle_rule(near):
    author = near.client(near.user("author", "s3:*", resource="*"))

    def attempt(s3, prefix, **statement):
        statement |= {"Principal": "*", "Action": "s3:DeleteObject"}
        near.s3.put_bucket_policy(**B, Policy=json.dumps({"Statement": statement}))
        rule = {"Status": "Enabled", "Filter": {"Prefix": prefix}, "Expiration": {"Days": 1}}
        return status_of(s3.put_bucket_lifecycle_configuration, **B, LifecycleConfiguration={"Rules": [rule]})

    kept = "arn:aws:s3:::data/keep/*"
    assert attempt(author, "", Effect="Deny", Resource=kept) == 403
    assert attempt(author, "logs/", Effect="Deny", Resource=kept) == 200
    assert attempt(author, "", Effect="Allow", NotResource=kept) == 200
    assert attempt(near.client(OWNER), "", Effect="Deny", Resource=kept) == 200


@pytest.mark.long
def test_a_store_that_refuses_encryption_with_400_gets_a_weaker_kind_only_with_consent(near, far):
    def without_kms(request):
        if request.headers.get("x-amz-server-side-encryption") == "aws:kms":
            return error(400, "InvalidArgument", "No key manager.")
        return gateway.forward(request)

    with Gateway(far) as gateway:
        gateway.quirk = without_kms
        near.connect(gateway).replicate()
        near.put("key", ServerSideEncryption="aws:kms")
        output = near.fails("replication verify data")
        assert "--allow-loss encryption" in output and "No key manager." in output and far.names() == []

        near.run("replication confirm data --allow-loss encryption")
        near.run("replication verify data")
        assert far.describe("key")["ServerSideEncryption"] == "AES256"
