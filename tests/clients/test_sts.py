"""STS: how sessions start, travel and end."""

import glob
import hmac
import json
import os
import random
import re
import sys
import time

import pytest
import requests
from accounts import outcome
from callers import (
    DENIED,
    FULL,
    MALFORMED,
    READ_ONLY,
    SELF,
    Caller,
    allow,
    deny,
    owner_of_new_store,
    policy,
    tags,
    trust,
)
from conftest import HERE, down, up

sys.path.append(str(HERE.parent / "operator"))
from openid_provider import Key, encode  # noqa: E402

# Its keys are in a file, so it is never contacted.
ISSUER, SIGNER = "https://localhost/pods", Key()
ENDED, INVALID = "InvalidAccessKeyId", "ValidationError"


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with owner_of_new_store(tmp_path_factory.mktemp("sts"), ISSUER, SIGNER.jwks) as owner:
        yield owner


@pytest.fixture(scope="module")
def bucket(owner):
    return owner.bucket("a", "b", "c")


def readable(caller, bucket):
    outcomes = {key: outcome(caller.s3.get_object, Bucket=bucket, Key=key) for key in "abc"}
    assert set(outcomes.values()) <= {"ok", DENIED}
    return "".join(key for key in outcomes if outcomes[key] == "ok")


def test_identities_and_durations(owner):
    assert re.fullmatch(r"arn:aws:iam::\d{12}:user/kodiak/ada", owner.arn)
    role, start = owner.role(trust(owner.number), name="named"), int(time.time())
    assumed, own = owner.sts.assume_role(RoleArn=role, RoleSessionName="job"), owner.sts.get_session_token()
    for response, seconds in ((assumed, 3600), (own, 43200)):
        assert start <= response["Credentials"]["Expiration"].timestamp() - seconds <= time.time()
    arn = f"arn:aws:sts::{owner.number}:assumed-role/named/job"
    user_id = owner.iam.get_role(RoleName="named")["Role"]["RoleId"] + ":job"
    assert assumed["AssumedRoleUser"] == {"Arn": arn, "AssumedRoleId": user_id}
    identity = owner.holder(assumed).sts.get_caller_identity()
    assert (identity["Arn"], identity["UserId"], identity["Account"]) == (arn, user_id, owner.number)
    assert owner.holder(own).arn == owner.arn and outcome(owner.holder(own).sts.get_session_token) == DENIED
    outcomes = [outcome(owner.sts.get_session_token, DurationSeconds=it) for it in (899, 900, 129600, 129601)]
    assert outcomes == [INVALID, "ok", "ok", INVALID]


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_token_works_in_headers_urls_and_forms(owner, bucket, version):
    def statuses(token, key):
        s3 = Caller(owner.url, session.access, session.secret, token).client("s3", signature_version=version)
        url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": key})
        form = s3.generate_presigned_post(bucket, key)
        responses = requests.put(url, b"x"), requests.post(form["url"], form["fields"], files={"file": b"x"})
        codes = {"ok" if it.ok else re.search("<Code>(.*?)<", it.text)[1] for it in responses}
        return codes | {outcome(s3.get_object, Bucket=bucket, Key=key)}

    session = owner.assume(SELF, allow("s3:*", f"{bucket}/a"))
    assert (statuses(session.token, "a"), statuses(session.token, "b")) == ({"ok"}, {DENIED})
    assert statuses(None, "a") == {ENDED}
    for token in ("x", session.token[:-4], session.token + "AAAA", session.token + "A" * 6500, owner.assume().token):
        assert statuses(token, "a") == {"InvalidToken"}


def test_a_token_needs_its_own_key(owner):
    session = owner.assume()
    assert outcome(Caller(owner.url, session.access, "wrong", session.token).s3.list_buckets) == "SignatureDoesNotMatch"
    mixed = Caller(owner.url, owner.access, owner.secret, session.token)
    assert outcome(mixed.s3.list_buckets) == "InvalidToken"
    assert outcome(mixed.sts.get_caller_identity) == "InvalidClientTokenId"
    url = session.client("s3", signature_version="s3v4").generate_presigned_url("list_buckets")
    assert "<Code>InvalidToken<" in requests.get(url.replace(session.token, "")).text
    assert requests.get(f"{owner.url}/v1/AUTH_one", headers={"X-Auth-Token": session.token}).status_code == 401


def test_bad_parameters_start_no_session(owner):
    draw = random.Random(1)
    for bad, code in [
        *(({"Policy": text}, "MalformedPolicyDocument") for text in MALFORMED),
        ({"Policy": ""}, INVALID),
        ({"Policy": policy(allow()).ljust(2049)}, INVALID),
        ({"PolicyArns": [{"arn": ""}]}, INVALID),
        ({"PolicyArns": [{"arn": FULL}] * 11}, INVALID),
        ({"PolicyArns": [{}, {"arn": READ_ONLY}]}, INVALID),
        ({"PolicyArns": [{"arn": FULL + "x"}]}, "MalformedPolicyDocument"),
        ({"RoleArn": ""}, INVALID),
        ({"RoleArn": f"arn:aws:iam::{owner.number}:role/unknown"}, DENIED),
        *(({"RoleSessionName": name}, INVALID) for name in ("a", "a/b", "a" * 65)),
        *(({"DurationSeconds": seconds}, INVALID) for seconds in (-1, 899, 43201)),
        ({"SerialNumber": "123456789", "TokenCode": "123456"}, INVALID),
        ({"Tags": tags(**{f"k{n}": "" for n in range(51)})}, INVALID),
        ({"Tags": tags(a="1", A="2")}, "InvalidParameterValue"),
        ({"Tags": tags(**{f"k{n}": draw.randbytes(128).hex() for n in range(50)})}, "PackedPolicyTooLarge"),
    ]:
        assert outcome(owner.assume, **{"Policy": policy(allow())} | bad) == code, bad


def test_a_session_can_only_narrow_itself(owner, bucket):
    response = owner.sts.assume_role(Policy=policy(allow(), deny("s3:*", "*/c")), DurationSeconds=900)
    first = owner.holder(response)
    assert readable(first.assume(SELF, allow()), bucket) == readable(first.assume(), bucket) == "ab"
    assert readable(first.assume(SELF, allow("s3:*", "*/b"), allow("s3:*", "*/c")), bucket) == "b"
    assert first.sts.assume_role()["Credentials"]["Expiration"] == response["Credentials"]["Expiration"]
    assert readable(owner.assume(SELF, allow("kms:Decrypt")), bucket) == ""
    assert readable(owner.limited(bucket, "--prefix", "a").assume(SELF, allow()), bucket) == "a"
    assert readable(Caller(owner.url, "one:eve").assume(SELF, allow()), bucket) == ""
    for _ in range(4):
        first = first.assume(SELF, allow())
    assert outcome(first.assume, Policy=policy(allow())) == INVALID


def test_a_role_needs_its_external_id_and_a_caller_without_limits(owner, bucket):
    role = owner.role(trust(owner.number, StringEquals={"sts:ExternalId": "right"}), allow("s3:*", "*/a"))
    assert readable(owner.assume(role, allow(), ExternalId="right"), bucket) == "a"
    assert outcome(owner.assume, role=role) == outcome(owner.assume, role=role, ExternalId="wrong") == DENIED
    for extra in ({"Tags": tags(a="b")}, {"SourceIdentity": "ada"}):
        assert outcome(owner.assume, role=role, ExternalId="right", **extra) == DENIED
    limited, others = owner.limited(bucket), [Caller(owner.url, name) for name in ("one:eve", "two:bob")]
    for caller in (limited, limited.assume(), owner.assume(SELF, allow()), owner.user(), *others):
        assert outcome(caller.assume, role=role, ExternalId="right") == DENIED


def test_only_transitive_tags_pass_along_a_chain(owner, bucket):
    by_tag = [allow("s3:GetObject", f"{bucket}/${{aws:PrincipalTag/{key}}}") for key in ("kept", "lost")]
    first = owner.role(trust(owner.arn, "sts:*"), *by_tag)
    second = owner.role(trust(first, "sts:*"), *by_tag, name="second")
    owner.iam.update_role(RoleName="second", MaxSessionDuration=7200)
    session = owner.assume(first, Tags=tags(kept="a", lost="b"), TransitiveTagKeys=["kept"], SourceIdentity="ada")
    assert (readable(session, bucket), readable(session.assume(second), bucket)) == ("ab", "a")
    assert session.sts.assume_role(RoleArn=second, RoleSessionName="job")["SourceIdentity"] == "ada"
    assert readable(session.assume(SELF, allow(), Tags=tags(kept="c")), bucket) == "ab"
    assert outcome(session.assume, role=second, Tags=tags(KEPT="c")) == "InvalidParameterValue"
    for bad in ({"DurationSeconds": 3601}, {"SourceIdentity": "eve"}):
        assert outcome(session.assume, role=second, **bad) == INVALID
    assert outcome(owner.assume, role=second) == outcome(session.assume, role=first) == DENIED


def test_a_role_of_another_account_needs_the_consent_of_both(owner, bucket):
    other = Caller(owner.url, "two:bob")
    user = other.user()
    role = owner.role(trust(user.arn), allow("s3:*", f"{bucket}/a"))
    assert outcome(user.assume, role=role) == outcome(other.assume, role=role) == DENIED
    other.iam.put_user_policy(UserName=user.name, PolicyName="p", PolicyDocument=policy(allow("sts:AssumeRole", role)))
    session = user.assume(role)
    assert (session.number, readable(session, bucket)) == (owner.number, "a")
    other.iam.delete_access_key(UserName=user.name, AccessKeyId=user.access)
    assert outcome(session.s3.list_buckets) == ENDED


def test_a_session_follows_its_role_but_not_a_later_one_of_that_name(owner, bucket):
    session = owner.assume(owner.role(trust(owner.arn), allow(), name="brief"))
    owner.iam.update_assume_role_policy(RoleName="brief", PolicyDocument=policy(trust("123456789012")))
    assert readable(session, bucket) == "abc"
    owner.iam.delete_role_policy(RoleName="brief", PolicyName="own")
    assert readable(session, bucket) == ""
    owner.iam.delete_role(RoleName="brief")
    owner.role(trust(owner.arn), allow(), name="brief")
    assert outcome(session.s3.list_buckets) == ENDED


def test_web_identity(owner, bucket):
    def assume(token, **options):
        return sts.assume_role_with_web_identity(
            WebIdentityToken=token, RoleSessionName="pod", **{"RoleArn": role} | options
        )

    def token(signer=SIGNER, **claims):
        return signer.token(**{"iss": ISSUER} | claims)

    sts, action, subject = Caller(owner.url).sts, "sts:AssumeRoleWithWebIdentity", "localhost/pods:sub"
    provider = owner.iam.create_open_id_connect_provider(Url=ISSUER, ClientIDList=["kodiak"])[
        "OpenIDConnectProviderArn"
    ]
    for weak in ({}, {"StringEquals": {"localhost/pods:aud": "kodiak"}}, {"StringNotEquals": {subject: "eve"}}):
        assert outcome(owner.role, trusted=trust(provider, action, **weak)) == "MalformedPolicyDocument", weak
    role = owner.role(trust(provider, action, StringEquals={subject: "ada"}), allow("*"))
    response = assume(token(aud=["other", "kodiak"]) + "\n", Policy=policy(allow("s3:*", "*/b")))
    assert [response[it] for it in ("SubjectFromWebIdentityToken", "Audience", "Provider")] == ["ada", "kodiak", ISSUER]
    assert readable(owner.holder(response), bucket) == "b"
    assert outcome(owner.holder(assume(token())).iam.list_users) == outcome(owner.assume, role=role) == DENIED

    # Keycloak's access tokens have the audience `account`, or none.
    keycloak = {subject: "ada", "localhost/pods:aud": "kodiak", "localhost/pods:oaud": "account"}
    strict = owner.role(trust(provider, action, StringEquals=keycloak))
    assert assume(token(aud="account", azp="kodiak"), RoleArn=strict)["Audience"] == "kodiak"
    assert assume(token(aud=None, azp="kodiak"))["Audience"] == assume(token(azp="other"))["Audience"] == "kodiak"
    assert outcome(assume, token=token(aud=None, azp="kodiak", oaud="account"), RoleArn=strict) == DENIED
    for foreign in (token(aud="account", azp="other"), token(aud=None)):
        assert outcome(assume, token=foreign) == "InvalidIdentityToken"

    text = token(alg="HS256").rsplit(".", 1)[0]
    symmetric = f"{text}.{encode(hmac.digest(json.dumps(SIGNER.jwks).encode(), text.encode(), 'sha256'))}"
    claims = [{"alg": "none"}, {"aud": "other"}, {"aud": []}, {"iss": ISSUER + "2"}, {"sub": None}, {"exp": None}]
    for bad in ["a.b.c", symmetric, token(Key()), *(token(**it) for it in claims)]:
        assert outcome(assume, token=bad) == "InvalidIdentityToken", bad
    assert outcome(assume, token=token(exp=1)) == "ExpiredTokenException"
    assert outcome(assume, token=token(sub="eve")) == DENIED
    assert outcome(assume, token=token(), RoleArn=owner.role(trust("*", "sts:*"))) == DENIED
    assert outcome(assume, token="") == outcome(assume, token="a" * 20001) == INVALID
    assert outcome(assume, token=token(), RoleArn=SELF) == INVALID
    owner.iam.delete_open_id_connect_provider(OpenIDConnectProviderArn=provider)
    assert outcome(owner.holder(response).s3.list_buckets) == ENDED


def test_keys_and_sessions_survive_a_restart_until_they_expire(owner, tmp_path):
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")

    def start(offset):
        clock = {"LD_PRELOAD": libraries[0], "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        return up(tmp_path / "data", "--services", "none", env=os.environ | clock)["s3"]

    def moved(caller):
        return Caller(s3["url"], caller.access, caller.secret, caller.token)

    # Twenty minutes pass, and signatures stay within the 15 minutes that a clock may be off.
    s3 = start("-10m")
    try:
        user = Caller(s3["url"], s3["access_key"], s3["secret_key"]).user(allow())
        brief, lasting = user.assume(DurationSeconds=900), user.assume()
        brief.s3.list_buckets()
        down(tmp_path / "data")
        s3 = start("+10m")
        outcomes = [outcome(moved(it).s3.list_buckets) for it in (user, lasting, brief, owner.assume())]
        assert outcomes == ["ok", "ok", "ExpiredToken", "InvalidToken"]
        assert outcome(moved(brief).assume) == "ExpiredToken"
    finally:
        down(tmp_path / "data")


def test_trust_follows_a_user_and_not_its_name(owner):
    user = owner.user(name="deploy")
    role = owner.role(trust(user.arn))
    owner.iam.update_user(UserName="deploy", NewUserName="release")
    assert [outcome(it.assume, role=role) for it in (user, owner.user(name="deploy"))] == ["ok", DENIED]
    owner.iam.delete_access_key(UserName="release", AccessKeyId=user.access)
    owner.iam.delete_user(UserName="release")
    assert outcome(owner.user(name="release").assume, role=role) == DENIED
