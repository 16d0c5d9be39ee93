"""IAM's actions, errors and limits, as AWS's API reference describes them."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from accounts import outcome
from botocore import xform_name
from botocore.exceptions import ClientError
from callers import (
    DENIED,
    FULL,
    MALFORMED,
    READ_ONLY,
    Caller,
    allow,
    deny,
    owner_of_new_store,
    policy,
    tags,
    trust,
    unique,
)

# No test here presents a token, so the issuer is never contacted.
ISSUER = "https://localhost/pods"
DOCUMENT = policy(allow("s3:GetObject", "photos/a+b %2F<&>é"))
TRUST = policy(trust("123456789012"))
SUPPORTED = re.compile(
    r"(Create|Get|Delete)(User|Group|Role|Policy|PolicyVersion|OpenIDConnectProvider)"
    r"|List(Users|Groups|Roles|Policies|PolicyVersions|OpenIDConnectProviders|AccessKeys|GroupsForUser)"
    r"|Update(User|Group|Role|RoleDescription|AssumeRolePolicy|OpenIDConnectProviderThumbprint)"
    r"|(Put|Get|Delete|Attach|Detach)(User|Group|Role)Policy|List(Attached)?(User|Group|Role)Policies"
    r"|(Tag|Untag|List)(User|Role|Policy|OpenIDConnectProvider)(Tags)?|(Create|Update|Delete)AccessKey"
    r"|AddUserToGroup|RemoveUserFromGroup|(AddClientIDTo|RemoveClientIDFrom)OpenIDConnectProvider"
    r"|SetDefaultPolicyVersion|ListEntitiesForPolicy|ListInstanceProfilesForRole"
    r"|List(SSHPublicKeys|(Virtual)?MFADevices|SigningCertificates|ServiceSpecificCredentials)|DeleteLoginProfile"
)
MISSING, EXISTS, IN_USE = (404, "NoSuchEntity"), (409, "EntityAlreadyExists"), (409, "DeleteConflict")
LIMIT, INVALID = (409, "LimitExceeded"), (400, "ValidationError")


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with owner_of_new_store(tmp_path_factory.mktemp("iam"), ISSUER) as owner:
        yield owner


@pytest.fixture
def iam(owner):
    return owner.iam


def error(call, *arguments, **parameters):
    with pytest.raises(ClientError) as caught:
        call(*arguments, **parameters)
    return caught.value.response["ResponseMetadata"]["HTTPStatusCode"], caught.value.response["Error"]["Code"]


def each(function, items):
    """Every change, even a refused one, waits for the nodes' leases. Concurrent changes wait together."""
    with ThreadPoolExecutor(10) as pool:
        return list(pool.map(function, items))


def actions_on(iam, kind, **subject):
    """Returns a function that calls an action such as `Get*Policy`."""
    return lambda action, **more: getattr(iam, xform_name(action.replace("*", kind)))(**subject | more)


def sized(length):
    """A policy with this many characters besides white space."""
    return policy(allow("s3:*", "b" * (1 + length - len(policy(allow("s3:*", "b")).replace(" ", "")))))


def check_tags(call):
    call("Tag*", Tags=tags(team="red", empty="", gone="1"))
    call("Untag*", TagKeys=["gone", "unknown"])
    assert call("List*Tags")["Tags"] == tags(empty="", team="red")
    bad = [{f"k{n}": "" for n in range(49)}, {"aws:x": ""}, {"k": "v" * 257}]
    assert each(lambda it: error(call, "Tag*", Tags=tags(**it)), bad) == [LIMIT, (400, "InvalidInput"), INVALID]
    assert each(lambda action: error(call, action), ["Tag*", "Untag*"]) == [INVALID] * 2


@pytest.mark.parametrize(
    "kind, prefix, size", [("User", "AIDA", 2048), ("Group", "AGPA", 5120), ("Role", "AROA", 10240)]
)
def test_an_entity_and_its_policies(owner, iam, kind, prefix, size):
    name, field = unique("a+=,.@_"), f"{kind}Name"
    call, extra = actions_on(iam, kind, **{field: name}), {"AssumeRolePolicyDocument": TRUST} if kind == "Role" else {}
    created = call("Create*", Path="/team/", **extra)[kind]
    assert created["Arn"] == f"arn:aws:iam::{owner.number}:{kind.lower()}/team/{name}"
    assert re.fullmatch(prefix + r"\w{17}", created[f"{kind}Id"])
    assert set(iam.meta.service_model.shape_for(kind).required_members) <= set(created)
    assert actions_on(iam, kind)("List*s", PathPrefix="/te")[f"{kind}s"] == [call("Get*")[kind]] == [created]
    assert error(call, "Create*", **extra | {field: name.upper()}) == EXISTS
    assert error(actions_on(Caller(owner.url, "two:bob").iam, kind, **{field: name}), "Get*") == MISSING
    if kind != "Group":
        check_tags(call)

    assert error(call, "Put*Policy", PolicyName="p", PolicyDocument=sized(size + 1)) == LIMIT
    call("Put*Policy", PolicyName="p", PolicyDocument=sized(size))
    assert error(call, "Put*Policy", PolicyName="q", PolicyDocument=DOCUMENT) == LIMIT
    call("Put*Policy", PolicyName="p", PolicyDocument=DOCUMENT)
    assert call("Get*Policy", PolicyName="p")["PolicyDocument"] == json.loads(DOCUMENT)
    assert call("List*Policies")["PolicyNames"] == ["p"]
    assert error(call, "Delete*") == IN_USE
    call("Delete*Policy", PolicyName="p")
    assert error(call, "Get*Policy", PolicyName="p") == error(call, "Delete*Policy", PolicyName="p") == MISSING

    each(lambda _: call("Attach*Policy", PolicyArn=FULL), range(2))
    assert call("ListAttached*Policies")["AttachedPolicies"] == [{"PolicyName": FULL.split("/")[1], "PolicyArn": FULL}]
    holders = iam.list_entities_for_policy(PolicyArn=FULL, EntityFilter=kind)[f"Policy{kind}s"]
    assert holders == [{field: name, f"{kind}Id": created[f"{kind}Id"]}]
    assert error(call, "Delete*") == IN_USE
    call("Detach*Policy", PolicyArn=FULL)
    assert error(call, "Detach*Policy", PolicyArn=FULL) == error(call, "Attach*Policy", PolicyArn=FULL + "x") == MISSING
    call("Delete*")
    assert error(call, "Get*") == error(call, "Delete*") == MISSING


def test_access_keys(owner, iam):
    first = owner.user(allow())
    call = actions_on(iam, "AccessKey", UserName=first.name)
    second = owner.holder(call("Create*"))
    assert error(call, "Create*") == LIMIT
    assert first.iam.get_user()["User"]["Arn"] == first.arn
    call("Update*", AccessKeyId=first.access, Status="Inactive")
    listed = {key["AccessKeyId"]: key["Status"] for key in call("List*s")["AccessKeyMetadata"]}
    assert listed == {first.access: "Inactive", second.access: "Active"}
    assert [outcome(key.s3.list_buckets) for key in (first, second)] == ["InvalidAccessKeyId", "ok"]
    assert error(first.sts.get_caller_identity) == (403, "InvalidClientTokenId")
    assert error(Caller(owner.url, second.access, first.secret).iam.get_user) == (403, "SignatureDoesNotMatch")
    assert error(call, "Update*", AccessKeyId=first.access, Status="Off") == INVALID
    call("Update*", AccessKeyId=first.access, Status="Active")
    call("Delete*", AccessKeyId=second.access)
    assert [outcome(key.s3.list_buckets) for key in (first, second)] == ["ok", "InvalidAccessKeyId"]
    assert error(call, "Delete*", AccessKeyId=second.access) == MISSING


def test_a_user_has_none_of_the_credentials_that_terraform_removes(iam):
    call = actions_on(iam, "User", UserName="plain")
    call("Create*")
    for kind in ("SSHPublicKeys", "MFADevices", "SigningCertificates", "ServiceSpecificCredentials"):
        assert call(f"List{kind}")[kind.removeprefix("Signing")] == []
    assert iam.list_virtual_mfa_devices()["VirtualMFADevices"] == []
    assert error(call, "DeleteLoginProfile") == MISSING


def test_members_have_a_groups_policies_after_both_are_renamed(owner, iam):
    user = owner.user()
    iam.create_group(GroupName="old")
    iam.attach_group_policy(GroupName="old", PolicyArn=READ_ONLY)
    iam.add_user_to_group(GroupName="old", UserName=user.name)
    iam.update_group(GroupName="old", NewGroupName="readers")
    iam.update_user(UserName=user.name, NewUserName="renamed", NewPath="/moved/")
    assert [it["Arn"].split(":")[5] for it in iam.get_group(GroupName="readers")["Users"]] == ["user/moved/renamed"]
    assert [it["GroupName"] for it in iam.list_groups_for_user(UserName="renamed")["Groups"]] == ["readers"]
    user.s3.list_buckets()
    iam.remove_user_from_group(GroupName="readers", UserName="renamed")
    assert outcome(user.s3.list_buckets) == DENIED
    assert error(iam.delete_user, UserName="renamed") == IN_USE


def test_role_settings(owner, iam):
    arn = owner.role(trust("123456789012"), name="settings")
    call = actions_on(iam, "Role", RoleName="settings")
    assert outcome(owner.assume, role=arn) == DENIED
    call("UpdateAssumeRolePolicy", PolicyDocument=policy(trust(owner.arn)))
    assert error(owner.assume, arn, DurationSeconds=3601) == INVALID
    call("Update*", MaxSessionDuration=7200)
    owner.assume(arn, DurationSeconds=7200)
    role = call("Update*Description", Description="<b> & é")["Role"]
    assert (role["Description"], role["MaxSessionDuration"]) == ("<b> & é", 7200)
    assert role["AssumeRolePolicyDocument"]["Statement"] == [trust(owner.arn)]
    assert call("ListInstanceProfilesFor*")["InstanceProfiles"] == []
    assert {error(call, "Update*", MaxSessionDuration=seconds) for seconds in (3599, 43201)} == {INVALID}


def test_a_managed_policy_and_its_versions(owner, iam):
    user = owner.user()
    assert error(iam.create_policy, PolicyName="versions", PolicyDocument=sized(6145)) == LIMIT
    arn = iam.create_policy(PolicyName="versions", PolicyDocument=policy(allow()))["Policy"]["Arn"]
    assert error(iam.create_policy, PolicyName="versions", PolicyDocument=DOCUMENT) == EXISTS
    call = actions_on(iam, "Policy", PolicyArn=arn)
    check_tags(call)
    call("AttachUser*", UserName=user.name)
    assert error(call, "Delete*") == IN_USE
    each(lambda _: call("Create*Version", PolicyDocument=sized(6144)), range(3))
    user.s3.list_buckets()
    call("Create*Version", PolicyDocument=policy(deny()), SetAsDefault=True)
    assert outcome(user.s3.list_buckets) == DENIED
    assert error(call, "Create*Version", PolicyDocument=DOCUMENT) == LIMIT
    assert call("Get*")["Policy"].items() >= {"DefaultVersionId": "v5", "AttachmentCount": 1}.items()
    assert call("Get*Version", VersionId="v5")["PolicyVersion"]["Document"]["Statement"] == [deny()]
    pages = iam.get_paginator("list_policy_versions").paginate(PolicyArn=arn, PaginationConfig={"PageSize": 2})
    assert list(pages.search("Versions[].VersionId")) == ["v5", "v4", "v3", "v2", "v1"]
    assert error(call, "Delete*Version", VersionId="v5") == IN_USE
    assert error(call, "SetDefault*Version", VersionId="v6") == MISSING
    call("SetDefault*Version", VersionId="v1")
    user.s3.list_buckets()
    assert arn in [it["Arn"] for it in iam.list_policies(Scope="Local", OnlyAttached=True)["Policies"]]
    assert {it["Arn"].split(":")[4] for it in iam.list_policies(Scope="AWS")["Policies"]} == {"aws"}
    call("DetachUser*", UserName=user.name)
    assert error(call, "Delete*") == IN_USE
    each(lambda number: call("Delete*Version", VersionId=f"v{number}"), range(2, 6))
    call("Delete*")
    assert error(call, "Get*") == MISSING
    assert outcome(iam.delete_policy, PolicyArn=FULL) == DENIED
    assert outcome(iam.create_policy_version, PolicyArn=READ_ONLY, PolicyDocument=DOCUMENT) == DENIED


def test_a_provider(owner, iam):
    create = iam.create_open_id_connect_provider
    arn = create(Url=ISSUER, ClientIDList=["a"])["OpenIDConnectProviderArn"]
    assert arn == f"arn:aws:iam::{owner.number}:oidc-provider/localhost/pods"
    assert (error(create, Url=ISSUER), error(create, Url=ISSUER + "2")) == (EXISTS, (400, "InvalidInput"))
    call = actions_on(iam, "OpenIDConnectProvider", OpenIDConnectProviderArn=arn)
    check_tags(call)
    call("AddClientIDTo*", ClientID="b")
    call("RemoveClientIDFrom*", ClientID="a")
    call("Update*Thumbprint", ThumbprintList=["f" * 40])
    assert error(call, "Update*Thumbprint") == INVALID
    assert (
        call("Get*").items() >= {"Url": "localhost/pods", "ClientIDList": ["b"], "ThumbprintList": ["f" * 40]}.items()
    )
    assert iam.list_open_id_connect_providers()["OpenIDConnectProviderList"] == [{"Arn": arn}]
    call("Delete*")
    assert error(call, "Get*") == MISSING


def test_paging_continues_after_a_deleted_entry(iam):
    names = ["p", "p+", "P-1", "p0", "Pa"]
    each(lambda name: iam.create_user(UserName=name, Path="/paged/"), names)
    first = iam.list_users(PathPrefix="/paged/", MaxItems=2)
    iam.delete_user(UserName=first["Users"][-1]["UserName"])
    rest = iam.list_users(PathPrefix="/paged/", MaxItems=3, Marker=first["Marker"])
    assert first["IsTruncated"] and not rest["IsTruncated"] and "Marker" not in rest
    assert [user["UserName"] for user in first["Users"] + rest["Users"]] == names
    assert error(iam.update_user, UserName="p", NewUserName="PA") == EXISTS
    assert {error(iam.list_users, **bad) for bad in ({"MaxItems": 0}, {"MaxItems": 1001}, {"PathPrefix": "p"})} == {
        INVALID
    }


def test_a_user_has_at_most_ten_groups_and_ten_managed_policies(iam):
    def add(name):
        iam.create_group(GroupName=name)
        arn = iam.create_policy(PolicyName=name, PolicyDocument=DOCUMENT)["Policy"]["Arn"]
        joined = outcome(iam.add_user_to_group, UserName="full", GroupName=name)
        return joined, outcome(iam.attach_user_policy, UserName="full", PolicyArn=arn)

    iam.create_user(UserName="full")
    assert each(add, "abcdefghij") == [("ok", "ok")] * 10
    assert add("k") == ("LimitExceeded", "LimitExceeded")
    assert error(iam.delete_group, GroupName="a") == IN_USE


def test_bad_requests_create_nothing(owner, iam):
    names = [{"UserName": name} for name in ("", "a" * 65, "a/b", "one:ada", "é", "*")]
    paths = [{"Path": path} for path in ("a/", "/a", "/ /", "/kodiak/", "/Kodiak/x/")]
    bad = [*names, *paths, {"PermissionsBoundary": READ_ONLY}]
    assert each(lambda it: error(iam.create_user, **{"UserName": "bad"} | it), bad) == [INVALID] * len(bad)
    assert error(iam.create_user, UserName="eve") == EXISTS
    assert error(iam.create_role, RoleName="self", AssumeRolePolicyDocument=TRUST) == INVALID
    texts = [*MALFORMED, "", TRUST + " " * 131072]
    expected = [(400, "MalformedPolicyDocument")] * len(MALFORMED) + [INVALID] * 2
    assert each(lambda it: error(iam.create_policy, PolicyName="bad", PolicyDocument=it), texts) == expected
    assert each(lambda it: error(iam.create_role, RoleName="bad", AssumeRolePolicyDocument=it), texts) == expected
    assert error(iam.get_user, UserName="bad") == error(iam.get_role, RoleName="bad") == MISSING
    for body, code in (("", "MissingAction"), ("Action=%00<", "InvalidAction"), (b"\xff", "ValidationError")):
        assert f"<Code>{code}</Code>" in requests.post(owner.url, body).text


def test_only_an_owners_unlimited_key_can_call_any_action(owner, iam):
    user = owner.user(allow("*"))
    others = {
        "user without a role": Caller(owner.url, "one:eve"),
        "limited key": owner.limited(owner.bucket()),
        "IAM user": user,
        "IAM user's session": user.assume(),
        "owner's session token": owner.holder(owner.sts.get_session_token()),
        "owner's role/self": owner.assume(),
        "role": owner.assume(owner.role(trust(owner.arn), allow("*"))),
        "anonymous": Caller(owner.url),
    }
    actions = iam.meta.service_model.operation_names
    for action, result in each(lambda it: (it, outcome(getattr(iam, xform_name(it)))), actions):
        method, parameters = xform_name(action), {"UserName": user.name} if action == "GetUser" else {}
        expected = ("ok", "ValidationError") if SUPPORTED.fullmatch(action) else ("InvalidAction",)
        assert result in expected, action
        for kind, caller in others.items() if SUPPORTED.fullmatch(action) else ():
            refusal = (403, DENIED if caller.access else "MissingAuthenticationToken")
            assert error(getattr(caller.iam, method), **parameters) == refusal, (action, kind)
    for kind, caller in others.items():
        assert outcome(caller.iam.create_access_key, UserName=user.name) != "ok", kind
        for route in ("kodiak-keys", "kodiak-keyring", "kodiak-explain", "kodiak-credentials", "kodiak-check-access"):
            assert caller.post(route).status_code == 403, (route, kind)
    assert len(iam.list_access_keys(UserName=user.name)["AccessKeyMetadata"]) == 1
    login = {"X-Auth-User": user.access, "X-Auth-Key": user.secret}
    assert requests.get(f"{owner.url}/auth/v1.0", headers=login).status_code == 401
