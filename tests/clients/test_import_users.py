"""`kodiak import users` with small exports. tests/operator/test_minio_users.py compares with a real MinIO."""

import json
import subprocess
import zipfile

import pytest
from accounts import KEY, outcome, running
from callers import DENIED, SELF, Caller, allow, deny, policy, trust, unique
from conftest import KODIAK, connect, down, kodiak, up

SECRET = "secret/of+MinIO ä"
UNKNOWN = "InvalidAccessKeyId"
FILES = ("policies", "users", "groups", "svcaccts", "user_mappings", "group_mappings")
ENABLED = {"secretKey": SECRET, "status": "enabled"}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    second = f'[[user]]\naccount = "three"\nname = "root"\nkey = "{KEY}"\naccess_key = "configured"\n'
    with running(tmp_path_factory.mktemp("users") / "data", "per-account", second + "reseller_admin = true\n") as it:
        yield it.store


@pytest.fixture
def admin(store):
    return Caller(*(store.endpoints["s3"][name] for name in ("url", "access_key", "secret_key")))


@pytest.fixture
def run(admin, tmp_path):
    """Imports files. Returns the action for each name, or the error message."""

    def run(files, *options, caller=admin):
        with zipfile.ZipFile(tmp_path / "iam.zip", "w", zipfile.ZIP_DEFLATED) as archive:
            for name, content in ({name: {} for name in FILES} | files).items():
                if content is not None:
                    text = content if isinstance(content, bytes) else json.dumps(content)
                    archive.writestr(f"iam-assets/{name}.json", text)
        command = [KODIAK, "import", "users", tmp_path / "iam.zip", "--json", "--endpoint", caller.url, *options]
        environment = {"AWS_ACCESS_KEY_ID": caller.access, "AWS_SECRET_ACCESS_KEY": caller.secret}
        done = subprocess.run(command, env=environment, text=True, capture_output=True, check=False)
        assert SECRET not in done.stdout + done.stderr
        if not done.stdout:
            return done.stderr
        actions = {it["name"]: it["action"] for it in json.loads(done.stdout)["entries"]}
        assert done.returncode == ("skip" in actions.values())
        return actions

    return run


def document(*statements):
    listed = [it | {name: [it[name]] for name in it if name.endswith(("Action", "Resource"))} for it in statements]
    return {"Version": "2012-10-17", "Statement": listed}


def export(name, *statements, **svcaccts):
    policies, mappings = {f"of-{name}": document(*statements or [allow()])}, {name: {"policy": f"of-{name}"}}
    return {"users": {name: ENABLED}, "policies": policies, "user_mappings": mappings, "svcaccts": svcaccts}


def service(parent, *statements, **fields):
    claims = {"parent": parent, "sa-policy": "embedded-policy" if statements else "inherited-policy"}
    policy = document(*statements) if statements else None
    return {"parent": parent, "secretKey": SECRET, "status": "on", "claims": claims, "sessionPolicy": policy} | fields


def holder(admin, key):
    return Caller(admin.url, key, SECRET)


def access(caller, bucket):
    return tuple(outcome(call, Bucket=bucket, Key="k") for call in (caller.s3.get_object, caller.s3.put_object))


def test_an_imported_key_is_managed_like_any_other(run, admin, store):
    files, app = export("app", app2=service("app")), holder(admin, "app")
    names, key = ("app", "app2", "of-app"), {"UserName": "app", "AccessKeyId": "app"}
    assert run(files, "--dry-run") == dict.fromkeys(names, "create") and outcome(app.s3.list_buckets) == UNKNOWN
    assert run(files) == dict.fromkeys(names, "create") and app.arn.endswith(":user/minio/app")
    assert outcome(app.client("s3", signature_version="s3").list_buckets) == "ok"
    assert outcome(Caller(admin.url, "app", "wrong").s3.list_buckets) == "SignatureDoesNotMatch"
    rotated, session = admin.holder(admin.iam.create_access_key(UserName="app")), app.assume()
    assert run(files) == dict.fromkeys(names, "keep")
    admin.iam.update_access_key(**key, Status="Inactive")
    assert run(files)["app"] == "skip"
    assert outcome(app.s3.list_buckets) == outcome(session.s3.list_buckets) == UNKNOWN
    assert run(export("app"), "--replace") == {"app": "replace", "of-app": "keep"}
    assert [outcome(it.s3.list_buckets) for it in (app, rotated, holder(admin, "app2"))] == ["ok", "ok", UNKNOWN]
    admin.iam.delete_access_key(**key)
    assert outcome(app.s3.list_buckets) == UNKNOWN
    assert '"replace":"1"' in kodiak("audit", "action=ImportUsers", "--json", "--data", store.data)
    assert subprocess.run(["grep", "-rqF", SECRET[:-2], store.data], check=False).returncode == 1


def test_service_accounts_keep_their_limits(run, admin):
    bucket, nothing = admin.bucket("k"), (UNKNOWN, UNKNOWN)
    cases = {
        "inherits": (service("ann", expiration="1970-01-01T00:00:00Z"), ("ok", "ok")),
        "reads": (service("ann", allow("s3:GetObject"), expiration="2999-01-01T00:00:00Z"), ("ok", DENIED)),
        "monitors": (service("ann", allow("admin:*")), (DENIED, DENIED)),
        "exceeds": (service("idle", allow()), (DENIED, DENIED)),
        "expired": (service("ann", expiration="2020-01-01T00:00:00Z"), nothing),
        "off": (service("ann", status="off"), nothing),
        "of-disabled": (service("left"), nothing),
        "of-ldap": (service("ann", claims={"sa-policy": "inherited-policy", "ldapUser": "uid=ann"}), nothing),
        "lost-policy": (service("ann", allow(), sessionPolicy=None), nothing),
        "of-root": (service("admin"), nothing),
    }
    files = export("ann", **{key: account for key, (account, _) in cases.items()})
    files["users"] |= {"idle": ENABLED, "left": ENABLED | {"status": "disabled"}}
    report = run(files | {"stsuser_mappings": {"uid=ann": {"policy": "of-ann"}}})
    lost = {"of-ldap": "skip", "lost-policy": "skip", "of-root": "skip", "uid=ann": "drop"}
    assert {name: action for name, action in report.items() if action != "create"} == lost
    for key, (_, expected) in cases.items():
        assert access(holder(admin, key), bucket) == expected, key
    reads = holder(admin, "reads")
    for session in (reads.assume(SELF, allow()), reads.holder(reads.sts.get_session_token()).assume()):
        assert access(session, bucket) == ("ok", DENIED)
    role = admin.role(trust(admin.number), allow())
    assert outcome(holder(admin, "ann").sts.assume_role, RoleArn=role, RoleSessionName="job") == DENIED
    assert run(files, "--root-user", "admin")["of-root"] == "create"
    assert access(holder(admin, "of-root"), bucket) == ("ok", "ok")


def test_what_cannot_be_translated_grants_nothing(run, admin):
    bucket, foreign = admin.bucket("k"), {"StringNotEquals": {"aws:groups": ["staff"]}}
    for statements in (
        [allow("s3:GetObject"), allow(**foreign)],
        [{"Effect": "Allow", "NotAction": "s3:Put*", "Resource": "*"}],
        [allow(), {"Effect": "Deny", "Action": "s3:PutObject", "NotResource": "arn:aws:s3:::${ldap:user}*"}],
        [allow(), deny("s3:PutObject", StringEquals={"aws:userid": ["x"]})],
        [allow(), deny("s3:PutObject", "${jwt:sub}/*")],
    ):
        run(export(name := unique("narrow"), *statements))
        assert access(holder(admin, name), bucket) == ("ok", DENIED)
    files = export("member") | {"groups": {"staff": {"status": "enabled", "members": ["member"]}}}
    files["policies"]["no writes"] = document(deny("s3:PutObject") | {"Unknown": "element"})
    assert run(files | {"group_mappings": {"staff": {"policy": "no writes"}}})["member"] == "skip"


def test_a_disabled_group_locks_its_members_out_until_it_is_enabled(run, admin):
    bucket = admin.bucket("k")
    files = export("contractor", laptop=service("contractor"))
    files["policies"]["read-only"] = document(deny("s3:PutObject"))
    files["groups"] = {"former": {"status": "disabled", "members": ["contractor"]}}
    run(files | {"group_mappings": {"former": {"policy": "read-only"}}})
    callers = [holder(admin, "contractor"), holder(admin, "laptop").assume()]
    assert [access(it, bucket) for it in callers] == [(DENIED, DENIED)] * 2

    admin.iam.delete_group_policy(GroupName="former", PolicyName="disabled-in-minio")
    assert [access(it, bucket) for it in callers] == [("ok", DENIED)] * 2


def test_an_earlier_import_is_corrected_without_reviving_keys(run, admin):
    bucket = admin.bucket("k")
    files = export("leaver", leaked=service("leaver"))
    files["users"]["stayer"] = ENABLED
    run(files | {"groups": {"left": {"status": "enabled", "members": ["leaver"]}}})
    admin.iam.untag_user(UserName="stayer", TagKeys=["minio-compatible"])
    admin.iam.delete_access_key(UserName="leaver", AccessKeyId="leaked")

    files["policies"]["of-leaver"] = document(allow("s3:GetObject"))
    files["groups"] = {"left": {"status": "disabled", "members": ["leaver"]}}
    files["group_mappings"] = {"left": {"policy": "of-leaver"}}
    skipped = {"leaver": "skip", "leaked": "skip"}
    assert run(files) == skipped | {"of-leaver": "skip", "left": "replace", "stayer": "keep"}
    assert access(holder(admin, "leaver"), bucket) == (DENIED, DENIED)

    assert run(files, "--replace-policies") == skipped | dict.fromkeys(["of-leaver", "left", "stayer"], "replace")
    assert access(holder(admin, "leaked"), bucket) == (UNKNOWN, UNKNOWN)


def test_groups_and_policies_get_names_that_iam_allows(run, admin):
    files = export("nurse")
    files["policies"]["쓰기 금지"] = document(deny("s3:PutObject"))
    names = ["night shift", "night/shift", "night-shift", "n" * 200]
    files["groups"] = {name: {"status": "enabled", "members": ["nurse"]} for name in names}
    files["group_mappings"] = {"night shift": {"policy": "쓰기 금지"}}

    assert set(run(files).values()) == {"create"}
    assert set(run(files).values()) == {"keep"}
    assert len(admin.iam.list_groups_for_user(UserName="nurse")["Groups"]) == len(names)
    assert access(holder(admin, "nurse"), admin.bucket("k")) == ("ok", DENIED)


def test_an_upload_keeps_its_tags_and_publishes_nothing(run, admin):
    place = {"Bucket": admin.bucket(), "Key": "k"}
    options = [{"ACL": "public-read"}, {"Tagging": "kind=scan"}]
    run(export("everything"))
    run(export("uploader", allow("s3:PutObject"), deny("s3:PutObjectTagging", "*/plain")))
    for name in ("everything", "uploader"):
        s3 = holder(admin, name).s3
        s3.put_object(**place, **options[0], **options[1])
        assert outcome(s3.put_object_acl, **place, **options[0]) == DENIED
        assert [it["Permission"] for it in admin.s3.get_object_acl(**place)["Grants"]] == ["FULL_CONTROL"]
        assert admin.s3.get_object_tagging(**place)["TagSet"] == [{"Key": "kind", "Value": "scan"}]

    assert outcome(s3.put_object_tagging, **place, Tagging={"TagSet": []}) == DENIED
    assert outcome(s3.put_object, **place | {"Key": "plain"}, **options[1]) == DENIED
    admin.iam.untag_user(UserName="uploader", TagKeys=["minio-compatible"])
    assert [outcome(s3.put_object, **place, **it) for it in options] == [DENIED, DENIED]


def test_explain_follows_the_rules_of_minio(run, admin):
    def explain(action, *resource):
        answer = json.loads(admin.key_command("explain", "--json", "user/asker", f"s3:{action}", *resource).stdout)
        return answer["allowed"], "minio-compatible" in answer["reason"]

    bucket = admin.bucket()
    place = {"Bucket": bucket, "Key": "k"}
    admin.s3.put_object(**place, Tagging="kind=scan")
    run(export("asker", allow("s3:PutObject")))
    s3 = holder(admin, "asker").s3
    assert outcome(s3.list_buckets) == DENIED and explain("ListAllMyBuckets") == (False, False)

    tagged = allow("s3:GetObject", StringEquals={"s3:ExistingObjectTag/kind": "scan"})
    more = policy(allow(["s3:ListBucket", "s3:GetObjectAttributes"]), tagged)
    admin.iam.put_user_policy(UserName="asker", PolicyName="more", PolicyDocument=more)
    for has_tag in True, False:
        assert (outcome(s3.list_buckets) == "ok") == has_tag
        assert explain("ListAllMyBuckets") == (has_tag, has_tag)
        assert (outcome(s3.get_object_attributes, **place, ObjectAttributes=["ETag"]) == DENIED) == has_tag
        assert explain("GetObjectAttributes", f"{bucket}/k") == (not has_tag, has_tag)
        assert explain("GetObject", f"{bucket}/k") == (True, has_tag)
        for action in "PutObjectTagging", "PutObjectAcl":
            assert explain(action, f"{bucket}/k") == (False, has_tag)
        admin.iam.untag_user(UserName="asker", TagKeys=["minio-compatible"])


def test_a_user_sees_only_its_own_buckets(run, admin):
    own = sorted(admin.bucket() for _ in range(4))[::2]
    run(export("tenant", *(allow("s3:*", f"{bucket}/*") for bucket in own)))
    tenant = holder(admin, "tenant")

    pages = tenant.s3.get_paginator("list_buckets").paginate(PaginationConfig={"PageSize": 1})
    assert [[it["Name"] for it in page["Buckets"]] for page in pages] == [own[:1], own[1:]]
    assert outcome(tenant.assume(SELF, allow("s3:GetObject")).s3.list_buckets) == DENIED


def test_only_an_administrator_imports(admin):
    callers = [Caller(admin.url, name) for name in (None, "one:ada", "one:eve")]
    for caller in [*callers, admin.user(allow("*")), admin.limited(admin.bucket()), admin.assume()]:
        assert caller.post("kodiak-import-users").status_code == 403
    assert admin.post("kodiak-import-users").status_code == 400


@pytest.mark.parametrize(
    "files, message",
    [
        ({"groups": None}, "no groups.json"),
        ({"groups": b"{"}, "not JSON"),
        ({"groups": []}, "not a JSON object"),
        ({"groups": b" " * (8 << 20)}, "7 MiB"),
        ({"copy/users": {}}, "twice"),
        ({"svcaccts": {"key": service("bad", status=SECRET)}}, '"key" in svcaccts.json'),
        ({"groups": {f"g{number}": {"status": "enabled"} for number in range(301)}}, "300 groups"),
    ],
)
def test_a_bad_export_imports_nothing(run, admin, files, message):
    assert message in run(export("bad") | files)
    assert outcome(admin.iam.get_user, UserName="bad") == "NoSuchEntity"


def test_no_key_takes_the_place_of_another(run, admin, store):
    cloud, other = connect(store.endpoints["identity"]), Caller(admin.url, "configured")

    def ec2(key):
        owner = {"user_id": cloud.current_user_id, "project_id": cloud.current_project_id}
        cloud.identity.create_credential(type="ec2", blob=json.dumps({"access": key, "secret": KEY}), **owner)
        return Caller(admin.url, key)

    run(export("theirs"), caller=other)
    run(export("ours"))
    existing = [other, Caller(admin.url, "one:ada"), ec2("chosen"), admin.user(name="native")]
    existing += [admin.limited(admin.bucket()), holder(admin, "theirs"), holder(admin, "ours")]
    arns = [it.arn for it in existing]
    files = export("taker", **{it.access: service("taker") for it in existing})
    files["users"] |= dict.fromkeys(["native", "OURS", "admin", "a/b"], ENABLED)
    assert {name for name, action in run(files, "--replace").items() if action != "skip"} == {"taker", "of-taker"}
    assert [it.sts.get_caller_identity()["Arn"] for it in existing] == arns
    other.iam.delete_access_key(UserName="theirs", AccessKeyId="theirs")
    assert run(export("theirs"))["theirs"] == "create" and holder(admin, "theirs").number == admin.number

    ec2("ours")
    down(store.data)
    store.endpoints = up(store.data)
    assert outcome(Caller(store.endpoints["s3"]["url"], "ours", SECRET).s3.list_buckets) == "ok"
