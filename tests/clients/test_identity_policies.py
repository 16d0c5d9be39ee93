"""S3 requests under identity and session policies, and `kodiak key explain`."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from accounts import outcome
from callers import (
    DENIED,
    FULL,
    READ_ONLY,
    READ_WRITE,
    SELF,
    Caller,
    allow,
    deny,
    owner_of_new_store,
    policy,
    tags,
    trust,
    unique,
)
from signing import SIGNED_CHUNKS, Signer


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with owner_of_new_store(tmp_path_factory.mktemp("policies")) as owner:
        yield owner


@pytest.fixture(scope="module", params=["user", "own session", "role session"])
def limited_to(owner, request):
    """Returns a caller with these statements. An IAM user loses its earlier ones."""
    if request.param != "user":
        role = SELF if request.param == "own session" else owner.role(trust(owner.arn), allow())
        return lambda *statements: owner.assume(role, *statements)
    user = owner.user()

    def replace(*statements):
        owner.iam.put_user_policy(UserName=user.name, PolicyName="own", PolicyDocument=policy(*statements))
        return user

    return replace


def test_put_object_suffices_for_multipart_and_chunked_uploads(owner, limited_to):
    bucket = owner.bucket()
    caller, target = limited_to(allow("s3:PutObject", f"{bucket}/in/*")), {"Bucket": bucket, "Key": "in/parts"}
    upload = target | {"UploadId": caller.s3.create_multipart_upload(**target)["UploadId"]}
    part = {"PartNumber": 1, "ETag": caller.s3.upload_part(**upload, PartNumber=1, Body=b"ab")["ETag"]}
    caller.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    signer = Signer({"url": owner.url, "access_key": caller.access, "secret_key": caller.secret, "region": "us-east-1"})
    headers = {"x-amz-decoded-content-length": 2} | ({"x-amz-security-token": caller.token} if caller.token else {})
    for path, status in ((f"/{bucket}/in/chunks", 200), (f"/{bucket}/out", 403)):
        signed = signer.headers("PUT", path, SIGNED_CHUNKS, headers)
        assert signer.send("PUT", path, signed, signer.chunks([b"ab"])).status == status
    assert {owner.s3.get_object(Bucket=bucket, Key=f"in/{it}")["Body"].read() for it in ("parts", "chunks")} == {b"ab"}
    assert outcome(caller.s3.get_object, **target) == outcome(caller.s3.get_object, Bucket=bucket, Key="no") == DENIED
    for option in ({"ACL": "public-read"}, {"Tagging": "a=b"}, {"Key": "out"}):
        for call in (caller.s3.put_object, caller.s3.create_multipart_upload):
            assert outcome(call, **target | option) == DENIED, option
    outside = {"Bucket": bucket, "Key": "out"}
    outside["UploadId"] = owner.s3.create_multipart_upload(**outside)["UploadId"]
    assert outcome(caller.s3.list_parts, **outside) == outcome(caller.s3.abort_multipart_upload, **outside) == DENIED


def test_copies_batches_and_listings_stay_inside_the_prefix(owner, limited_to):
    bucket = owner.bucket("in/a", "out")
    s3 = limited_to(
        allow("s3:*", f"{bucket}/in/*"), allow("s3:ListBucket", bucket, StringLike={"s3:prefix": "in/*"})
    ).s3
    target = {"Bucket": bucket, "Key": "in/copy"}
    part = target | {"PartNumber": 1, "UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    for key, expected in (("in/a", "ok"), ("out", DENIED)):
        assert outcome(s3.copy_object, **target, CopySource=f"{bucket}/{key}") == expected
        assert outcome(s3.upload_part_copy, **part, CopySource=f"{bucket}/{key}") == expected
        assert outcome(s3.copy_object, Bucket=bucket, Key=key, CopySource=target) == expected
        assert outcome(s3.list_objects_v2, Bucket=bucket, Prefix=key) == expected
    assert outcome(s3.list_objects_v2, Bucket=bucket) == outcome(s3.list_buckets) == DENIED
    assert outcome(s3.delete_bucket_policy, Bucket=bucket) == DENIED
    result = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "in/a"}, {"Key": "out"}]})
    assert [(it["Key"], it["Code"]) for it in result["Errors"]] == [("out", DENIED)]
    assert [it["Key"] for it in owner.s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["in/copy", "out"]


def test_versions_and_the_governance_bypass_have_their_own_actions(owner, limited_to):
    bucket = owner.bucket(ObjectLockEnabledForBucket=True)
    target = {"Bucket": bucket, "Key": "a"}
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": datetime.now(UTC) + timedelta(1)}
    free, locked = (target | {"VersionId": owner.s3.put_object(**target, **it)["VersionId"]} for it in ({}, lock))
    s3 = limited_to(allow(["s3:GetObject", "s3:PutObject", "s3:DeleteObject"])).s3
    assert "ObjectLockMode" not in s3.head_object(**target) and s3.delete_object(**target)["DeleteMarker"]
    assert outcome(s3.get_object, **free) == outcome(s3.delete_object, **free) == DENIED
    assert outcome(s3.copy_object, **target, CopySource=free) == outcome(s3.put_object, **target, **lock) == DENIED
    s3, bypass = limited_to(allow(["s3:Delete*", "s3:Put*"])).s3, {"BypassGovernanceRetention": True}
    s3.delete_object(**free)
    assert outcome(s3.delete_object, **locked, **bypass) == DENIED
    assert outcome(s3.put_object_retention, **locked, **bypass, Retention={}) == DENIED
    batch = {"Objects": [{"Key": "a", "VersionId": locked["VersionId"]}]}
    assert s3.delete_objects(Bucket=bucket, Delete=batch, **bypass)["Errors"][0]["Code"] == DENIED
    limited_to(allow(["s3:DeleteObjectVersion", "s3:BypassGovernanceRetention"])).s3.delete_object(**locked, **bypass)


def test_tag_conditions_hold_without_a_bucket_policy(owner, limited_to):
    bucket = owner.bucket("plain")
    reads = deny("s3:GetObject*", StringEquals={"s3:ExistingObjectTag/class": "secret"})
    s3 = limited_to(allow(), reads, deny("s3:Put*", StringEquals={"s3:RequestObjectTag/class": "secret"})).s3
    for value, expected in (("open", "ok"), ("secret", DENIED)):
        target, tagging = {"Bucket": bucket, "Key": value}, f"class={value}"
        owner.s3.put_object(**target, Tagging=tagging)
        assert {outcome(call, **target) for call in (s3.get_object, s3.get_object_tagging, s3.get_object_acl)} == {
            expected
        }
        assert (
            outcome(s3.copy_object, Bucket=bucket, Key="c", CopySource=target, TaggingDirective="REPLACE") == expected
        )
        for call in (s3.put_object, s3.create_multipart_upload):
            assert outcome(call, **target, Tagging=tagging) == expected
        tag_set = {"TagSet": tags(**{"class": value})}
        assert outcome(s3.put_object_tagging, Bucket=bucket, Key="plain", Tagging=tag_set) == expected


def test_the_options_of_a_new_bucket_have_their_own_actions(owner, limited_to):
    options = [
        {"ACL": "public-read"},
        {"GrantFullControl": "id=two:bob"},
        {"ObjectLockEnabledForBucket": True},
        {"ObjectOwnership": "BucketOwnerEnforced"},
        {"CreateBucketConfiguration": {"Tags": tags(a="b")}},
    ]
    for actions, expected in (([], DENIED), (["s3:PutBucket*", "s3:TagResource"], "ok")):
        caller = limited_to(allow(["s3:CreateBucket", *actions], "bucket-*"))
        assert [outcome(caller.bucket, **option) for option in options] == [expected] * len(options)
        bucket = caller.bucket(ACL="private")
        owner.s3.head_bucket(Bucket=bucket)
        assert outcome(caller.s3.list_objects_v2, Bucket=bucket) == DENIED
        assert outcome(caller.s3.create_bucket, Bucket=unique("other")) == DENIED


def test_another_accounts_bucket_needs_both_policies(owner, limited_to):
    other = Caller(owner.url, "two:bob")
    bucket = other.bucket("a", "b")
    grant = allow("s3:GetObject", f"{bucket}/a") | {"Principal": {"AWS": owner.number}}
    other.s3.put_bucket_policy(Bucket=bucket, Policy=policy(grant))
    for name, expected in ((bucket, DENIED), (f"AUTH_two__{bucket}", "ok")):
        s3 = limited_to(allow("s3:*", f"{name}/*")).s3
        assert [outcome(s3.get_object, Bucket=f"AUTH_two__{bucket}", Key=key) for key in "ab"] == [expected, DENIED]


def test_a_name_takes_over_no_grant(owner):
    bucket, other = owner.bucket("a"), Caller(owner.url, "two:bob")
    names = ["arn:aws:iam::one:user/carl", f"arn:aws:iam::{owner.number}:user/kodiak/carl"]
    by_name = allow("s3:*", f"{bucket}/*", StringEquals={"aws:username": "eve"}) | {"Principal": "*"}
    by_arn = allow("s3:*", f"{bucket}/*") | {"Principal": {"AWS": names}}
    owner.s3.put_bucket_policy(Bucket=bucket, Policy=policy(by_name, by_arn))
    owner.s3.put_object_acl(Bucket=bucket, Key="a", GrantRead="id=one:carl,id=two:eve")
    callers = Caller(owner.url, "one:eve"), owner.user(name="carl"), other.user(allow(), name="eve")
    assert [outcome(it.s3.get_object, Bucket=f"AUTH_one__{bucket}", Key="a") for it in callers] == [
        "ok",
        DENIED,
        DENIED,
    ]
    assert outcome(owner.iam.update_user, UserName="carl", NewUserName="eve") == "EntityAlreadyExists"
    assert outcome(owner.iam.update_user, UserName="carl", NewPath="/kodiak/") == "ValidationError"


@pytest.mark.parametrize("arn, allowed", [(READ_ONLY, 2), (READ_WRITE, 4), (FULL, 6)])
def test_built_in_policies(owner, arn, allowed):
    s3, bucket = owner.assume(PolicyArns=[{"arn": arn}]).s3, owner.bucket("a", "b")
    outcomes = [
        outcome(s3.list_objects_v2, Bucket=bucket),
        *(outcome(call, Bucket=bucket, Key="a") for call in (s3.get_object, s3.put_object, s3.delete_object)),
        outcome(s3.put_object_acl, Bucket=bucket, Key="b", ACL="public-read"),
        outcome(s3.delete_bucket_policy, Bucket=bucket),
    ]
    assert outcomes == ["ok"] * allowed + [DENIED] * (6 - allowed)


def test_explain_agrees_with_real_requests(owner):
    bucket, user = owner.bucket("a", "b", "c"), owner.user(allow("s3:Get*", "*/a"), allow("s3:List*"))
    statements = allow("s3:GetObject", f"{bucket}/b"), deny("s3:*", f"{bucket}/c")
    owner.s3.put_bucket_policy(Bucket=bucket, Policy=policy(*(it | {"Principal": "*"} for it in statements)))
    role = owner.role(trust(owner.arn), allow("s3:PutObject"))
    keys = owner, user, Caller(owner.url, "one:eve"), owner.limited(bucket, "--prefix", "a")
    callers = {it.access: it for it in (*keys, owner.assume(SELF, allow("s3:*", "*/a")))}
    callers |= {"anonymous": Caller(owner.url), f"user/{user.name}": user, role: owner.assume(role)}
    for name, caller in callers.items():
        real = {("GetObject", key): outcome(caller.s3.get_object, Bucket=bucket, Key=key) for key in "abc"}
        real["PutObject", "a"] = outcome(caller.s3.put_object, Bucket=bucket, Key="a")
        real["ListBucket", "a"] = outcome(caller.s3.list_objects_v2, Bucket=bucket, Prefix="a")
        options = ["--json", "--session-token-file=-"] if name.startswith("ASIA") else ["--json"]
        for (action, key), result in real.items():
            done = owner.key_command(
                "explain", name, f"s3:{action}", f"{bucket}/{key}", *options, stdin=f"{caller.token}\n"
            )
            assert done.returncode == {"ok": 0, DENIED: 3}[result], done
            assert json.loads(done.stdout)["allowed"] == (result == "ok")


def test_explain_names_the_statement_and_refuses_bad_questions(owner):
    conditions = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}, "Bool": {"aws:SecureTransport": "true"}}
    user = owner.user(allow(**conditions, StringEquals={"aws:UserAgent": "app"}) | {"Sid": "Office"})
    bucket, foreign = owner.bucket(), Caller(owner.url, "two:bob").bucket()
    question = [user.access, "s3:GetObject", f"s3://{bucket}/a"]
    options = {"--source-ip=192.0.2.7", "--secure=true", "--header=User-Agent: app"}
    reason = f'Statement 1 ("Office") of the inline policy own of the user {user.name} allows it.'
    assert owner.key_command("explain", *question, *options).stdout == f"Allowed for {user.arn}.\n{reason}\n"
    assert {owner.key_command("explain", *question, *options - {it}).returncode for it in options} == {3}
    for arguments, message in [
        (["user/unknown", *question[1:]], "no user"),
        (["two:bob", *question[1:]], "no user"),
        ([user.access, "s3:Get*", bucket], "not an action"),
        ([*question[:2], bucket], "a bucket and a key"),
        ([*question[:2], f"AUTH_two__{foreign}/a"], "no bucket"),
        ([*question, "--session-token-file=-"], "is empty"),
        ([*question, "--header=a"], "NAME:VALUE"),
    ]:
        done = owner.key_command("explain", *arguments)
        assert done.returncode == 1 and message in done.stderr, done


def test_policies_that_name_users_admit_no_iam_caller_of_another_account(owner):
    bucket, other = owner.bucket("a"), Caller(owner.url, "two:bob")
    user = other.user(allow(), name="ada")
    session = other.assume(other.role(trust(other.arn), allow()), RoleSessionName="ada")

    def readers(*statements):
        everyone, objects = {"Principal": "*"}, {"Resource": f"arn:aws:s3:::{bucket}/*"}
        owner.s3.put_bucket_policy(Bucket=bucket, Policy=policy(*(everyone | it | objects for it in statements)))
        target = {"Bucket": f"AUTH_one__{bucket}", "Key": "a"}
        return [it for it in (user, session) if outcome(it.s3.get_object, **target) == "ok"]

    for pattern in ({"aws:userid": "*:ada"}, {"aws:PrincipalArn": "arn:aws:iam::*:user/ada"}):
        assert readers(allow(StringLike=pattern)) == readers(allow(), deny(StringNotLike=pattern)) == []
    assert readers(allow(ArnLike={"aws:PrincipalArn": f"arn:aws:iam::{other.number}:user/*"})) == [user]
    assert readers(allow() | {"Principal": {"AWS": "two"}}) == []
    assert readers(allow(), deny() | {"Principal": {"AWS": "two"}}) == []
    assert readers(allow(), deny() | {"Principal": {"AWS": "arn:aws:iam::two:user/ada"}}) == [session]


def test_a_deny_holds_for_both_names_of_a_shared_bucket(owner, limited_to):
    bucket = Caller(owner.url, "two:bob").bucket("a", "b", ACL="public-read")
    for name in (bucket, f"AUTH_two__{bucket}"):
        s3 = limited_to(allow(), deny("s3:*", f"{name}/b")).s3
        assert [outcome(s3.get_object, Bucket=f"AUTH_two__{bucket}", Key=key) for key in "ab"] == ["ok", DENIED]


def test_an_expiry_needs_the_permission_to_delete(owner, limited_to):
    bucket = owner.bucket()
    for action, expected in (("s3:PutObject", DENIED), ("s3:*Object", "ok")):
        s3 = limited_to(allow(action)).client("s3")
        s3.meta.events.register("before-sign", lambda request, **_: request.headers.add_header("X-Delete-After", "99"))
        assert outcome(s3.put_object, Bucket=bucket, Key="a") == expected


def test_conditions_see_the_location_of_a_new_bucket(limited_to):
    caller = limited_to(allow("s3:CreateBucket", StringEquals={"s3:LocationConstraint": "eu-west-1"}))
    for region, expected in (("eu-west-1", "ok"), ("us-west-2", DENIED)):
        assert outcome(caller.bucket, CreateBucketConfiguration={"LocationConstraint": region}) == expected


def test_a_deny_must_match_somebody(owner):
    def deny_reads(principal):
        statement = deny("s3:GetObject", f"{bucket}/*") | {"Principal": principal}
        return outcome(owner.s3.put_bucket_policy, Bucket=bucket, Policy=policy(statement))

    def deny_role(principal):
        document = policy({"Effect": "Deny", "Action": "sts:*", "Principal": principal})
        return outcome(owner.iam.update_assume_role_policy, RoleName="desk", PolicyDocument=document)

    bucket = owner.bucket("a")
    user = owner.user(allow(), name="clerk")
    owner.iam.update_user(UserName="clerk", NewPath="/office/")
    session = owner.assume(owner.role(trust(owner.arn), allow(), name="desk"))
    iam, sts = (f"arn:aws:{service}::{owner.number}" for service in ("iam", "sts"))

    names = [f"{iam}:{it}" for it in ("user/clerk", "user/office/Clerk", "user/ada", "role/x", "assumed-role/desk/job")]
    names += [f"{sts}:{it}" for it in ("assumed-role/desk", "assumed-role/x/job", "role/desk", "federated-user/x")]
    names += ["clerk", "one:clerk", "arn:aws:iam::one:user/clerk", "arn:aws:iam::111122223333:user/x"]
    names += ["tow", "arn:aws:iam::tow:root", "111122223333", "two:bobb", "arn:aws:iam::tow:role/desk"]
    names += [f"{iam}:user/kodiak/adda"]
    unmatched = [{"AWS": [user.arn, name]} for name in names]
    for principal in [*unmatched, {"Service": "s3.amazonaws.com"}, {"Federated": f"{iam}:oidc-provider/x"}]:
        assert deny_reads(principal) == "MalformedPolicy", principal
    assert deny_role(unmatched[0]) == deny_role({"AWS": "tow"}) == "MalformedPolicyDocument"
    assert outcome(owner.role, trusted=trust(names[0]) | {"Effect": "Deny"}) == "MalformedPolicyDocument"

    other = Caller(owner.url, "two:bob")
    for name in ("two", "arn:aws:iam::two:root", other.number, "two:bob", other.arn):
        assert deny_reads({"AWS": name}) == "ok", name

    for caller, spellings in (
        (owner, [owner.arn, "one:ada", "arn:aws:iam::one:user/ada", "arn:aws:iam:::user/one:ada", "one", owner.number]),
        (session, [session.arn, f"{iam}:role/desk", "arn:aws:iam::one:role/desk"]),
        (user, ["arn:aws:iam::one:user/office/clerk", user.arn]),
    ):
        for name in spellings:
            assert deny_reads({"AWS": name}) == "ok", name
            assert outcome(caller.s3.get_object, Bucket=bucket, Key="a") == DENIED, name
    assert deny_role({"AWS": "arn:aws:iam::one:user/office/clerk"}) == "ok"
    assert owner.key_command("check").returncode == 0

    owner.iam.update_user(UserName="clerk", NewPath="/")
    done = owner.key_command("check", "--json")
    assert done.returncode == 3
    assert [it["subject"] for it in json.loads(done.stdout)] == [f"bucket {bucket}", "role desk"]
    assert f"The user clerk is {iam}:user/clerk." in done.stdout
    assert Caller(owner.url, "two:bob").key_command("check").returncode == 0
    assert "Only an owner" in user.key_command("check").stderr
