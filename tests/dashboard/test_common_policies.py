"""Policies that are chosen without JSON, and their effect through S3 and Swift."""

import json

import pytest
import requests
from playwright.sync_api import expect


@pytest.fixture
def s3(user):
    client = user.s3()
    client.create_bucket(Bucket="shared")
    client.put_object(Bucket="shared", Key="a", Body=b"text")
    return client


def choose(ui, fields, check=None):
    ui.goto("/buckets/shared?tab=settings")
    ui.press("Common policies")
    ui.submit(fields, check)


def allows(owner, client, method, path="/a"):
    """Whether both APIs allow a request. They must agree. A client of None is anonymous."""
    apis = {
        f"{owner.urls['s3']}/AUTH_{owner.project_id}__shared": client and {"Authorization": f"Bearer {client.token}"},
        f"{owner.urls['object-store']}/shared": client and {"X-Auth-Token": client.token},
    }
    responses = [requests.request(method, url + path, headers=headers) for url, headers in apis.items()]
    assert all(it.ok for it in responses) or all(it.status_code in (401, 403) for it in responses), responses
    return responses[0].ok


def test_public_read_allows_only_downloads(ui, user, s3):
    choose(ui, {"Public read": True})
    assert allows(user, None, "GET")
    assert not any(allows(user, None, *request) for request in (("GET", ""), ("PUT",), ("DELETE",)))
    choose(ui, {"Public read": False})
    assert not allows(user, None, "GET")
    with pytest.raises(s3.exceptions.ClientError, match="NoSuchBucketPolicy"):
        s3.get_bucket_policy(Bucket="shared")


def test_another_project_reads_until_it_is_unchecked(cloud, ui, user, s3):
    known, unknown, stranger = (cloud.member() for _ in range(3))
    cloud.grant(user.name, known.project, "reader")
    choose(ui, {"Read-only for another project": known.project})
    ui.press("Common policies")
    ui.refused({"Read-only for the project with this ID": "*"}, "not a project ID")
    ui.submit({"Read-only for the project with this ID": f" {unknown.project_id} "}, check="common-policies")
    expect(ui.main).to_contain_text(f"AUTH_{user.project_id}__shared")
    ui.check("common-policies-saved")
    for reader in (known, unknown):
        assert allows(user, reader, "GET") and allows(user, reader, "GET", "")
        assert not allows(user, reader, "PUT") and not allows(user, reader, "DELETE")
    assert not allows(user, stranger, "GET") and not allows(user, None, "GET")
    choose(ui, {known.project: False})
    assert not allows(user, known, "GET") and allows(user, unknown, "GET")


def test_denied_deletes_bind_the_owner_and_cover_versions(ui, user, s3):
    s3.put_bucket_versioning(Bucket="shared", VersioningConfiguration={"Status": "Enabled"})
    version = s3.put_object(Bucket="shared", Key="a")["VersionId"]
    choose(ui, {"Deny deletes": True})
    assert allows(user, user, "PUT") and not allows(user, user, "DELETE")
    batch = {"Objects": [{"Key": "a"}, {"Key": "a", "VersionId": version}]}
    assert [it["Code"] for it in s3.delete_objects(Bucket="shared", Delete=batch)["Errors"]] == ["AccessDenied"] * 2
    choose(ui, {"Deny deletes": False})
    assert len(s3.delete_objects(Bucket="shared", Delete=batch)["Deleted"]) == 2


def test_other_statements_are_kept(ui, user, s3, shell):
    def policy():
        return json.loads(s3.get_bucket_policy(Bucket="shared")["Policy"])

    own = {"Sid": "Office", "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    own |= {"Resource": "arn:aws:s3:::shared/*", "Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}}
    qualified = f"AUTH_{user.project_id}__shared"
    s3.put_bucket_policy(Bucket=qualified, Policy=json.dumps({"Id": "mine", "Statement": own}))
    choose(ui, {"Public read": True, "Deny deletes": True})
    saved = policy()
    assert len(saved["Statement"]) == 3
    choose(ui, {})
    assert policy() == saved == json.loads(shell(f'aws() {{ echo "${{@: -1}}"; }}; {ui.commands[-1]}'))
    choose(ui, {"Public read": False, "Deny deletes": False})
    assert policy() == {"Id": "mine", "Statement": [own]}
