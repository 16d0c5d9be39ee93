"""IAM users, roles, temporary credentials and access checks on the S3 keys page."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
from botocore.exceptions import ClientError
from cloud import KODIAK, MARKUP
from playwright.sync_api import expect

NO_METADATA = {"AWS_EC2_METADATA_DISABLED": "true"}
POLICY = json.dumps({"Statement": {"Sid": MARKUP, "Effect": "Allow", "Action": "s3:PutObject", "Resource": "*"}})
FORMS = """create_user create_role delete create_key rotate_key activate_key deactivate_key delete_key attach_policy
    detach_policy add_policy edit_policy delete_policy edit_trust create_session check_access"""


@pytest.fixture
def iam(user, s3):
    return boto3.Session(*user.key(), region_name="us-east-1").client("iam", endpoint_url=user.urls["s3"])


def put(s3):
    try:
        s3.put_object(Bucket="files", Key="a")
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


def reveal(ui, fields, *titles, check=None):
    response = ui.send(fields, check)
    assert response.ok, response.text()
    values = [ui.revealed(title) for title in titles or ("Access key", "Secret key")]
    if check:
        ui.check(f"{check}-result")
    ui.close()
    return values


def change(ui, action, row=None, fields=None):
    ui.choose(action, row)
    ui.submit(fields)


def test_a_user_from_creation_to_deletion(ui, user, iam):
    ui.section("S3 keys")
    ui.check("keys")
    ui.tab("IAM users")
    ui.press("Create IAM user")
    ui.refused({"Name": "a b"}, "UserName may contain only")
    expect(ui.dialog).not_to_contain_text("ErrorResponse")
    old = reveal(ui, {"Name": "app+1", "Permissions": "Read only"}, check="iam-create")
    assert user.s3(old).list_buckets()["Buckets"] and put(user.s3(old)) == "AccessDenied"
    expect(ui.row(old[0])).to_contain_text("AmazonS3ReadOnlyAccess")
    ui.check("iam-users")
    ui.follow("app+1")
    ui.press("Add inline policy")
    ui.refused({"Name": "uploads", "Policy": "{}"}, "Statement")
    ui.submit({"Policy": POLICY}, check="iam-inline")
    ui.choose("Rotate", old[0])
    new = reveal(ui, {"Deactivate the old key now": True})
    assert (put(user.s3(old)), put(user.s3(new))) == ("InvalidAccessKeyId", "ok")
    expect(ui.row(old[0])).to_contain_text("Inactive")
    ui.check("iam-user")
    for action, expected in (
        ("Activate", "ok"),
        ("Deactivate", "InvalidAccessKeyId"),
        ("Delete", "InvalidAccessKeyId"),
    ):
        change(ui, action, old[0])
        assert put(user.s3(old)) == expected
    ui.press("Create access key")
    app = user.s3(reveal(ui, {}))

    ui.press("Attach policy")
    ui.submit({"Managed policy": "AmazonS3FullAccess"})
    ui.choose("Edit", "uploads")
    expect(ui.dialog.get_by_label("Policy", exact=True)).to_have_value(POLICY)
    ui.submit({"Policy": POLICY.replace("Allow", "Deny")})
    ui.press("Check access")
    question = {"Action": "s3:PutObject", "Bucket": "files", "Object or prefix": MARKUP}
    assert "uploads of the user app+1 denies it" in reveal(ui, question, "Reason", check="check-access")[0]
    change(ui, "Delete", "uploads")
    assert put(app) == "ok"
    change(ui, "Detach", "AmazonS3FullAccess")
    assert put(app) == "AccessDenied"
    iam.create_group(GroupName="team")
    iam.add_user_to_group(GroupName="team", UserName="app+1")
    change(ui, "Delete")
    ui.at("S3 keys")
    assert iam.list_users()["Users"] == [] and put(app) == "InvalidAccessKeyId"


def test_roles_and_sessions_and_their_commands(ui, user, iam, shell):
    def upload(exports):
        return shell(exports + "aws s3api put-object --bucket files --key a 2>&1 || true", **NO_METADATA)

    ui.section("S3 keys")
    ui.press("Get temporary credentials")
    assert "AccessDenied" in upload(*reveal(ui, {"Permissions": "Read only"}, "Shell", check="session"))
    ui.tab("IAM roles")
    ui.press("Create IAM role")
    ui.submit({"Name": "-jobs"}, check="iam-create-role")
    ui.follow("-jobs")
    ui.press("Add inline policy")
    ui.submit({"Name": "example"})
    ui.check("iam-role")
    ui.press("Get temporary credentials")
    ui.refused({"Expires in": "12 hours"}, "MaxSessionDuration")
    [exports] = reveal(ui, {"Expires in": "15 minutes"}, "Shell")
    assert "ETag" in upload(exports)
    ui.press("Check access")
    assert "allows it" in reveal(ui, {"Action": "s3:ListBucket", "Bucket": "files"}, "Reason")[0]
    ui.press("Edit trust policy")
    trust = {"Statement": {"Sid": MARKUP, "Effect": "Deny", "Principal": "*", "Action": "sts:AssumeRole"}}
    ui.submit({"Trust policy": json.dumps(trust)})
    expect(ui.main).to_contain_text(json.dumps(trust))
    change(ui, "Delete")
    assert "InvalidAccessKeyId" in upload(exports)

    key = dict(zip(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), user.key(), strict=True))
    script = 'kodiak() { "$KODIAK" "$@"; }; ' + " && ".join(ui.commands)
    shell(
        script,
        KODIAK=os.path.abspath(KODIAK),
        AWS_ENDPOINT_URL=user.urls["s3"],
        AWS_DEFAULT_REGION="us-east-1",
        **key,
        **NO_METADATA,
    )
    assert iam.list_roles()["Roles"] == []


def test_the_list_has_pages(ui, iam):
    with ThreadPoolExecutor(9) as pool:
        list(pool.map(lambda number: iam.create_user(UserName=f"app+{number:02}"), range(27)))
    ui.goto("/s3-keys?tab=user")
    expect(ui.row("app+")).to_have_count(25)
    ui.main.get_by_role("link", name="Next").click()
    expect(ui.row("app+")).to_have_count(2)


def test_readers_and_other_projects_are_refused(cloud, user, iam, log_in):
    iam.create_user(UserName="app")
    access = iam.create_access_key(UserName="app")["AccessKey"]["AccessKeyId"]
    reader = cloud.member("reader", project=f"z {user.id}")
    cloud.grant(reader.name, user.project, "reader")
    for other, status in ((reader, 403), (cloud.member(), 404)):
        tab = log_in(other)
        tab.section("S3 keys")
        expect(tab.main.get_by_role("link", name="IAM users")).to_have_count(0 if other is reader else 1)
        assert tab.page.request.get(f"{tab.page.url}?tab=user&id=app").status == status
        headers = {"Origin": cloud.url, "X-CSRF-Token": tab.page.locator("#shell").get_attribute("data-csrf")}
        fields = {"name": "x", "policy": "none", "caller": access, "action": "s3:ListAllMyBuckets"}
        for form in FORMS.split() if other is reader else ("create_key", "delete_key", "delete"):
            url = tab.page.url.removesuffix("s3-keys") + f"forms/iam/{form}?tab=user&id=app&item={access}"
            assert tab.page.request.post(url, headers=headers, form=fields).status == status, form
    assert [key["Status"] for key in iam.list_access_keys(UserName="app")["AccessKeyMetadata"]] == ["Active"]
