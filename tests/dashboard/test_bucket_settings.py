"""A bucket's settings, and an object's encryption, retention and expiry."""

import datetime
import json
import random

import pytest
import requests
from cloud import MARKUP, WEBHOOK
from playwright.sync_api import expect

SETTINGS = "/buckets/files?tab=settings"
EXAMPLE = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::NAME/open/*"}


@pytest.fixture
def s3(user):
    client = user.s3()
    client.create_bucket(Bucket="files")
    return client


@pytest.fixture
def aws(user, shell):
    """Runs a shown command with the real client."""
    access, secret = user.key()
    variables = {"AWS_ENDPOINT_URL": user.urls["s3"], "AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret}
    return lambda command: shell(command, AWS_EC2_METADATA_DISABLED="true", **variables)


def card(ui, title):
    return ui.main.get_by_role("region", name=title, exact=True)


def press(ui, title, button="Edit"):
    card(ui, title).get_by_role("button", name=button, exact=True).click()


def stored(read, bucket="files", **arguments):
    """A setting, or None if it is not set."""
    try:
        response = read(Bucket=bucket, **arguments)
    except read.__self__.exceptions.ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 404, error
        return None
    return {name: value for name, value in response.items() if name != "ResponseMetadata"}


def assert_command_saves_the_same(ui, aws, read, undo):
    saved = stored(read)
    undo()
    assert stored(read) != saved
    aws(ui.commands[-1])
    assert stored(read) == saved


def test_a_policy_makes_objects_public_until_it_is_blocked_or_removed(ui, user, aws):
    s3, name = user.s3(), f"site-{user.project_id}"
    s3.create_bucket(Bucket=name)
    for key in ("open/a b.txt", "closed.txt"):
        s3.put_object(Bucket=name, Key=key, Body=b"text")
    policy = {"Version": "2012-10-17", "Statement": [json.loads(json.dumps(EXAMPLE).replace("NAME", name))]}
    policy["Statement"].append({**policy["Statement"][0], "Resource": f"arn:aws:s3:::{name}/{MARKUP}"})
    ui.goto(f"/buckets/{name}")
    ui.tab("Settings")
    expect(ui.main.get_by_role("alert")).to_have_count(0)
    ui.check("settings-empty")
    press(ui, "Bucket policy")
    ui.refused({"Policy (JSON)": '{"Statement": '}, "Request ID")
    ui.submit({"Policy (JSON)": json.dumps(policy, indent=2)}, check="settings-policy")
    assert json.loads(s3.get_bucket_policy(Bucket=name)["Policy"]) == policy
    expect(card(ui, "Bucket policy").locator(".badge")).to_have_text("Public")
    expect(ui.page.locator(".title .badge")).to_have_text("Public")
    s3.delete_bucket_policy(Bucket=name)
    aws(ui.commands[-1])

    ui.goto(f"/buckets/{name}/object?key=closed.txt")
    expect(ui.main.get_by_text("Public link")).to_have_count(0)
    ui.goto(f"/buckets/{name}/object?key=open/a b.txt")
    link = ui.main.locator(".code", has_text="Public link").locator("code").text_content()
    assert link == f"{user.urls['s3']}/{name}/open/a%20b.txt" and requests.get(link).text == "text"

    ui.goto(f"/buckets/{name}?tab=settings")
    press(ui, "Block public access")
    ui.submit({"Restrict a public policy": True}, check="settings-block")
    expect(ui.page.locator(".title .badge")).to_have_text("Private")
    assert requests.get(link).status_code == 403
    s3.delete_public_access_block(Bucket=name)
    aws(ui.commands[-1])
    block = s3.get_public_access_block(Bucket=name)["PublicAccessBlockConfiguration"]
    assert [switch for switch, is_on in block.items() if is_on] == ["RestrictPublicBuckets"]
    press(ui, "Bucket policy", "Remove")
    ui.submit()
    assert stored(s3.get_bucket_policy, name) is None


def test_a_denied_setting_leaves_the_others_usable(ui, s3):
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetBucketCORS", "Resource": "arn:aws:s3:::files"}
    s3.put_bucket_policy(Bucket="files", Policy=json.dumps({"Statement": [deny]}))
    ui.goto(SETTINGS)
    expect(card(ui, "CORS rules").get_by_role("alert")).to_contain_text("Request ID")
    press(ui, "Bucket policy", "Remove")
    ui.submit()
    expect(ui.main.get_by_role("alert")).to_have_count(0)


def test_ownership_and_encryption_are_set(ui, s3, aws):
    ui.goto(SETTINGS)
    press(ui, "Object ownership")
    ui.submit({"Owner of new objects": "enforced"})
    rules = s3.get_bucket_ownership_controls(Bucket="files")["OwnershipControls"]["Rules"]
    assert rules == [{"ObjectOwnership": "BucketOwnerEnforced"}]
    assert_command_saves_the_same(
        ui, aws, s3.get_bucket_ownership_controls, lambda: s3.delete_bucket_ownership_controls(Bucket="files")
    )
    press(ui, "Default encryption")
    ui.refused({"Encryption": "SSE-S3", "Key name": "unwanted"}, "Request ID")
    ui.submit({"Key name": ""}, check="settings-encryption")
    assert s3.put_object(Bucket="files", Key="secret")["ServerSideEncryption"] == "AES256"
    assert_command_saves_the_same(
        ui, aws, s3.get_bucket_encryption, lambda: s3.delete_bucket_encryption(Bucket="files")
    )
    press(ui, "Default encryption")
    ui.submit({"Encryption": "–"})
    assert "ServerSideEncryption" not in s3.put_object(Bucket="files", Key="plain")


def test_lifecycle_forms_keep_what_they_do_not_show(ui, s3, aws):
    def rules():
        return s3.get_bucket_lifecycle_configuration(Bucket="files")["Rules"]

    intricate = {
        "ID": "intricate",
        "Status": "Enabled",
        "Filter": {"And": {"Prefix": "line\nbreak", "Tags": [{"Key": "b", "Value": ""}], "ObjectSizeGreaterThan": 5}},
        "Expiration": {"Date": datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 3, "NewerNoncurrentVersions": 2},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration={"Rules": [intricate]})
    ui.goto(SETTINGS)
    press(ui, "Lifecycle rules", "Add rule")
    ui.refused({"Name": MARKUP, "Prefix": f"logs {MARKUP}/"}, "Request ID")
    ui.submit({"Days until objects expire": 30}, check="settings-lifecycle")
    added = {"ID": MARKUP, "Status": "Enabled", "Filter": {"Prefix": f"logs {MARKUP}/"}, "Expiration": {"Days": 30}}
    assert rules() == [intricate, added]
    ui.choose("Edit", "intricate")
    ui.submit({"Days until earlier versions are deleted": 9, "Enabled": False})
    intricate["Status"], intricate["NoncurrentVersionExpiration"]["NoncurrentDays"] = "Disabled", 9
    assert rules() == [intricate, added]
    assert_command_saves_the_same(
        ui, aws, s3.get_bucket_lifecycle_configuration, lambda: s3.delete_bucket_lifecycle(Bucket="files")
    )

    ui.choose("Delete", "intricate")
    ui.fill({})
    s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration={"Rules": [added]})
    ui.refused({}, "changed or deleted")
    ui.close()
    assert rules() == [added]
    ui.choose("Delete", "logs")
    ui.submit()
    assert stored(s3.get_bucket_lifecycle_configuration) is None


def test_lifecycle_forms_keep_the_transition_minimum(ui, s3, aws):
    read = s3.get_bucket_lifecycle_configuration
    option, value = "TransitionDefaultMinimumObjectSize", "varies_by_storage_class"
    rule = {"ID": "first", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}}
    s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration={"Rules": [rule]}, **{option: value})
    ui.goto(SETTINGS)
    press(ui, "Lifecycle rules", "Add rule")
    ui.submit({"Name": "second", "Days until objects expire": 7})
    assert stored(read)[option] == value
    ui.choose("Edit", "second")
    ui.submit({"Days until objects expire": 8})
    assert stored(read)[option] == value
    ui.choose("Delete", "first")
    ui.submit()
    assert stored(read)[option] == value
    assert_command_saves_the_same(ui, aws, read, lambda: s3.delete_bucket_lifecycle(Bucket="files"))


def test_an_origin_with_a_trailing_slash_matches(ui, user, s3):
    bucket, origin = f"AUTH_{user.project_id}__files", "https://app.example.com"

    def preflight(origin):
        headers = {"Origin": origin, "Access-Control-Request-Method": "GET"}
        return requests.options(f"{user.urls['s3']}/{bucket}/a", headers=headers).status_code

    ui.goto(SETTINGS)
    press(ui, "CORS rules", "Add rule")
    for wrong in ("app.example.com", f"{origin}/login"):
        ui.refused({"Origins": wrong}, f"{wrong} is not an origin")
    ui.submit({"Origins": f"{origin}/"})
    [rule] = s3.get_bucket_cors(Bucket=bucket)["CORSRules"]
    assert rule["AllowedOrigins"] == [origin] and preflight(origin) == 200
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule | {"AllowedOrigins": [f"{origin}/"]}]})
    assert (preflight(origin), preflight(f"{origin}.test")) == (200, 403)


def test_cors_and_website_forms_keep_other_rules(ui, user, aws):
    s3, name = user.s3(), f"site-{user.project_id}"
    s3.create_bucket(Bucket=name)
    first = {"ID": "first", "AllowedOrigins": ["https://a.test"], "AllowedMethods": ["GET", "HEAD"], "MaxAgeSeconds": 5}
    s3.put_bucket_cors(Bucket=name, CORSConfiguration={"CORSRules": [first]})
    routing = [{"Condition": {"HttpErrorCodeReturnedEquals": "404"}, "Redirect": {"ReplaceKeyWith": "gone.html"}}]
    site = {"IndexDocument": {"Suffix": "index.html"}, "RoutingRules": routing}
    s3.put_bucket_website(Bucket=name, WebsiteConfiguration=site)
    ui.goto(f"/buckets/{name}?tab=settings")
    press(ui, "CORS rules", "Add rule")
    ui.submit({"Origins": "https://b.test\n\n https://*.c.test", "PUT": True}, check="settings-cors")
    ui.choose("Edit", "a.test")
    ui.submit({"Origins": "https://d.test"})
    added = {"AllowedOrigins": ["https://b.test", "https://*.c.test"], "AllowedMethods": ["GET", "PUT"]}
    added |= {"AllowedHeaders": ["*"], "ExposeHeaders": ["ETag"]}
    wanted = {"CORSRules": [{**first, "AllowedOrigins": ["https://d.test"]}, added]}
    assert stored(s3.get_bucket_cors, name) == wanted
    s3.delete_bucket_cors(Bucket=name)
    aws(ui.commands[-1])
    assert stored(s3.get_bucket_cors, name) == wanted

    press(ui, "Static website")
    ui.submit({"Error document": MARKUP}, check="settings-website")
    assert stored(s3.get_bucket_website, name) == {**site, "ErrorDocument": {"Key": MARKUP}}
    command = ui.commands[-1]
    press(ui, "Static website", "Remove")
    ui.submit()
    assert stored(s3.get_bucket_website, name) is None
    aws(command)
    assert stored(s3.get_bucket_website, name) == {**site, "ErrorDocument": {"Key": MARKUP}}


def test_saving_claims_a_free_bucket_name_and_works_with_a_taken_one(ui, user, cloud):
    s3, other = user.s3(), cloud.member().s3()
    free, taken = f"free-{user.project_id}", f"taken-{user.project_id}"
    theirs = {"CORSRules": [{"AllowedOrigins": ["https://other.test"], "AllowedMethods": ["GET"]}]}
    for name in (free, taken):
        s3.create_bucket(Bucket=name)
        other.create_bucket(Bucket=name)
    other.put_bucket_cors(Bucket=taken, CORSConfiguration=theirs)
    for name in (free, taken):
        ui.goto(f"/buckets/{name}?tab=settings")
        press(ui, "CORS rules", "Add rule")
        ui.submit({"Origins": "https://own.test"})
        assert stored(s3.get_bucket_cors, name)["CORSRules"][0]["AllowedOrigins"] == ["https://own.test"]
    assert stored(other.get_bucket_cors, taken) == theirs
    for name, origin in ((free, "https://own.test"), (taken, "https://other.test")):
        preflight = {"Origin": origin, "Access-Control-Request-Method": "GET"}
        assert requests.options(f"{user.urls['s3']}/{name}/key", headers=preflight).status_code == 200


def test_the_website_form_warns_of_a_name_that_reaches_another_account(ui, user, cloud):
    s3, other = user.s3(), cloud.member().s3()
    own, taken = f"own-{user.project_id}", f"taken-{user.project_id}"
    s3.create_bucket(Bucket=taken)
    for client, name in (s3, own), (other, taken):
        client.create_bucket(Bucket=name)
        client.put_bucket_website(Bucket=name, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})

    for name, count in (own, 0), (taken, 1):
        ui.goto(f"/buckets/{name}?tab=settings")
        press(ui, "Static website")
        form = ui.page.get_by_role("dialog")
        expect(form.get_by_label("Index document")).to_be_visible()
        expect(form.get_by_text("Another account has claimed this bucket name")).to_have_count(count)
    expect(form).to_contain_text(f"AUTH_{user.project_id}__{taken}")


def test_buckets_named_like_swift_paths_have_settings(ui, user):
    s3 = user.s3()
    for name in ("healthcheck", "v1", "v1.0", "auth"):
        user.call("PUT", "object-store", f"/{name}")
        ui.goto(f"/buckets/{name}?tab=settings")
        expect(ui.main.get_by_role("alert")).to_have_count(0)
        press(ui, "Default encryption")
        ui.submit({"Encryption": "SSE-S3"})
        assert s3.put_object(Bucket=name, Key="secret")["ServerSideEncryption"] == "AES256"


def test_a_notification_is_added_edited_and_deleted(ui, s3, aws):
    read = s3.get_bucket_notification_configuration
    other = {"Id": "copies", "TopicArn": WEBHOOK.replace("sqs", "sns"), "Events": ["s3:ObjectRemoved:Delete"]}
    s3.put_bucket_notification_configuration(Bucket="files", NotificationConfiguration={"TopicConfigurations": [other]})
    ui.goto(SETTINGS)
    press(ui, "Event notifications", "Add rule")
    ui.refused({"Name": "photos", "Destination": WEBHOOK + "x", "Suffix": ".jpg"}, "Request ID")
    ui.submit({"Destination": WEBHOOK}, check="settings-notification")
    ui.choose("Edit", "copies")
    ui.submit({"Name": "deletes"})
    [added] = stored(read)["QueueConfigurations"]
    assert (added["QueueArn"], added["Events"]) == (WEBHOOK, ["s3:ObjectCreated:*"])
    assert [(it["Name"].lower(), it["Value"]) for it in added["Filter"]["Key"]["FilterRules"]] == [("suffix", ".jpg")]
    assert stored(read)["TopicConfigurations"] == [{**other, "Id": "deletes"}]
    assert_command_saves_the_same(
        ui, aws, read, lambda: s3.put_bucket_notification_configuration(Bucket="files", NotificationConfiguration={})
    )
    for name in ("photos", "deletes"):
        ui.choose("Delete", name)
        ui.submit()
    assert stored(read) == {}


def test_uploads_get_the_buckets_encryption_and_retention(ui, user, s3, aws, tmp_path):
    ui.goto(SETTINGS)
    press(ui, "Object lock")
    ui.refused({"Default retention": "Governance", "Period": 2}, "ersioning")
    ui.close()
    press(ui, "General", "Versioning")
    ui.submit({"Keep every version of each object": True})
    press(ui, "Object lock")
    ui.submit({"Default retention": "Governance", "Period": 2}, check="settings-lock")
    aws(ui.commands[-1])
    lock = s3.get_object_lock_configuration(Bucket="files")["ObjectLockConfiguration"]
    assert lock["Rule"] == {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 2}}
    press(ui, "Default encryption")
    ui.submit({"Encryption": "SSE-S3"})
    ui.tab("Objects")
    for name, size in (("small", 100), ("large", 6 << 20)):
        data = random.Random(size).randbytes(size)
        (tmp_path / name).write_bytes(data)
        ui.upload(tmp_path / name)
        found = s3.get_object(Bucket="files", Key=name)
        assert (found["ServerSideEncryption"], found["ObjectLockMode"]) == ("AES256", "GOVERNANCE")
        assert found["Body"].read() == data
        with pytest.raises(s3.exceptions.ClientError, match="AccessDenied"):
            s3.delete_object(Bucket="files", Key=name, VersionId=found["VersionId"])
    assert [it["Name"] for it in s3.list_buckets()["Buckets"]] == ["files"]


def test_an_objects_retention_and_legal_hold_are_shown_and_set(ui, user, aws):
    def head():
        return s3.head_object(Bucket="files", Key="ledger")

    s3, title = user.s3(), "Protection and expiry"
    s3.create_bucket(Bucket="files", ObjectLockEnabledForBucket=True)
    rule = {"ID": "old ledgers", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 400}}
    s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration={"Rules": [rule]})
    until = datetime.datetime(2099, 5, 6, 7, 8, 9, tzinfo=datetime.UTC)
    locked = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until}
    s3.put_object(Bucket="files", Key="ledger", Body=b"1", ServerSideEncryption="AES256", **locked)
    ui.goto("/buckets/files/object?key=ledger")
    for text in ("SSE-S3", "Governance", "2099", "old ledgers"):
        expect(card(ui, title)).to_contain_text(text)
    expect(card(ui, title).locator("time")).to_have_count(2)
    press(ui, title, "Retention")
    ui.submit()
    assert head()["ObjectLockRetainUntilDate"] == until
    press(ui, title, "Retention")
    ui.refused({"Retain until (UTC)": "2098-01-02"}, "Request ID")
    ui.submit({"Bypass governance mode": True}, check="object-retention")
    aws(ui.commands[-1])
    assert head()["ObjectLockRetainUntilDate"] == datetime.datetime(2098, 1, 2, tzinfo=datetime.UTC)
    press(ui, title, "Legal hold")
    ui.submit({"Keep this version until the hold is removed": True})
    aws(ui.commands[-1])
    assert head()["ObjectLockLegalHoldStatus"] == "ON"
    ui.check("object-protected")
    press(ui, title, "Retention")
    ui.submit({"Mode": "–", "Bypass governance mode": True})
    assert "ObjectLockMode" not in head()
    ui.choose("Delete", "Current version")
    ui.refused({}, "Request ID")
    ui.close()
    press(ui, title, "Legal hold")
    ui.submit({"Keep this version until the hold is removed": False})
    s3.delete_object(Bucket="files", Key="ledger", VersionId=head()["VersionId"])


def test_an_object_with_a_customers_key_has_a_page_and_can_be_deleted(ui, s3):
    key = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    s3.put_object(Bucket="files", Key="secret", Body=b"text", ContentType="text/plain", **key)
    ui.goto("/buckets/files/object?key=secret")
    expect(card(ui, "Protection and expiry")).to_contain_text("SSE-C")
    ui.check("object-customer-key")
    ui.choose("Delete")
    ui.submit()
    assert s3.list_objects_v2(Bucket="files")["KeyCount"] == 0


def test_a_full_page_in_both_languages_lists_and_aborts_an_upload(log_in, user):
    s3, name = user.s3(), f"assets-{user.project_id[:8]}"
    s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    s3.put_bucket_policy(Bucket=name, Policy=json.dumps({"Statement": [EXAMPLE]}).replace("NAME", name))
    rule = {"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 30}}
    rule["NoncurrentVersionExpiration"] = {"NoncurrentDays": 7}
    s3.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration={"Rules": [rule]})
    cors = {"AllowedOrigins": ["https://app.example.com"], "AllowedMethods": ["GET", "PUT"], "AllowedHeaders": ["*"]}
    s3.put_bucket_cors(Bucket=name, CORSConfiguration={"CORSRules": [cors]})
    s3.put_bucket_website(Bucket=name, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    queue = {"Id": "deletes", "QueueArn": WEBHOOK, "Events": ["s3:ObjectRemoved:*"]}
    s3.put_bucket_notification_configuration(Bucket=name, NotificationConfiguration={"QueueConfigurations": [queue]})
    s3.create_multipart_upload(Bucket=name, Key=f"video {MARKUP}")
    ui = log_in(user, viewport={"width": 1280, "height": 2150})
    ui.goto(f"/buckets/{name}?tab=settings")
    ui.check("settings")
    ui.choose("Delete", "video")
    ui.submit()
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=name)
    ui.page.get_by_role("button", name="한국어").click()
    expect(card(ui, "수명 주기 규칙")).to_contain_text("30일 후 오브젝트 만료")
    ui.check("settings-korean")
