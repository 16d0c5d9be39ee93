"""Every S3 operation is authorized, and a bucket policy holds on every path to an object."""

import hashlib
import hmac
import io
import json
import pathlib
import re
import tarfile
import time

import pytest
import requests
from accounts import outcome, running, s3_client, statement
from conftest import connect

DENIED = "AccessDenied"
BOB = {"AWS": "arn:aws:iam::two:user/bob"}
SETTINGS = {  # Subresource: the operations' suffix, and the actions that read, replace and delete it.
    "acl": ("BucketAcl", "GetBucketAcl", "PutBucketAcl", None),
    "tagging": ("BucketTagging", "GetBucketTagging", "PutBucketTagging", "PutBucketTagging"),
    "versioning": ("BucketVersioning", "GetBucketVersioning", "PutBucketVersioning", None),
    "policy": ("BucketPolicy", "GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"),
    "policyStatus": ("BucketPolicyStatus", "GetBucketPolicyStatus", None, None),
    "location": ("BucketLocation", "GetBucketLocation", None, None),
    "ownershipControls": ("BucketOwnershipControls", "GetBucketOwnershipControls", *["PutBucketOwnershipControls"] * 2),
    "publicAccessBlock": ("PublicAccessBlock", "GetBucketPublicAccessBlock", *["PutBucketPublicAccessBlock"] * 2),
    "cors": ("BucketCors", "GetBucketCORS", "PutBucketCORS", "PutBucketCORS"),
    "website": ("BucketWebsite", "GetBucketWebsite", "PutBucketWebsite", "DeleteBucketWebsite"),
    "lifecycle": ("BucketLifecycleConfiguration", "GetLifecycleConfiguration", "PutLifecycleConfiguration", None),
    "object-lock": ("ObjectLockConfiguration", "GetBucketObjectLockConfiguration", "PutBucketObjectLockConfiguration",
                    None),
    "encryption": ("BucketEncryption", "GetEncryptionConfiguration", *["PutEncryptionConfiguration"] * 2),
    "replication": ("BucketReplication", "GetReplicationConfiguration", *["PutReplicationConfiguration"] * 2),
    "logging": ("BucketLogging", "GetBucketLogging", "PutBucketLogging", None),
    "notification": ("BucketNotificationConfiguration", "GetBucketNotification", "PutBucketNotification", None),
}
# Operation, method, path below the bucket, and action.
OPERATIONS = [
    (verb.title() + suffix, verb, f"?{subresource}", action)
    for subresource, (suffix, *actions) in SETTINGS.items()
    for verb, action in zip(("GET", "PUT", "DELETE"), actions, strict=True) if action
] + [
    ("DeleteBucketLifecycle", "DELETE", "?lifecycle", "PutLifecycleConfiguration"),
    ("FixedConfiguration", "GET", "?accelerate", "GetAccelerateConfiguration"),
    ("GetBucketReplication", "GET", "?kodiak-transfer", "GetReplicationConfiguration"),
    ("HeadBucket", "HEAD", "", "ListBucket"),
    ("DeleteBucket", "DELETE", "", "DeleteBucket"),
    ("ListObjects", "GET", "", "ListBucket"),
    ("ListObjectsV2", "GET", "?list-type=2", "ListBucket"),
    ("ListObjectVersions", "GET", "?versions", "ListBucketVersions"),
    ("ListMultipartUploads", "GET", "?uploads", "ListBucketMultipartUploads"),
    ("DeleteObjects", "POST", "?delete", "DeleteObject"),
    ("GetObject", "GET", "/k", "GetObject"),
    ("GetObject", "HEAD", "/k?versionId=null", "GetObjectVersion"),
    ("GetObjectAttributes", "GET", "/source?attributes", "GetObjectAttributes"),
    ("PutObject", "PUT", "/new", "PutObject"),
    ("CopyObject", "PUT", "/copy", "PutObject"),
    ("DeleteObject", "DELETE", "/new", "DeleteObject"),
    ("DeleteObject", "DELETE", "/new?versionId=null", "DeleteObjectVersion"),
    *[(f"{verb.title()}Object{name}", verb, f"/k?{subresource}", f"{verb.title()}Object{name}")
      for verb in ("GET", "PUT") for name, subresource in
      {"Acl": "acl", "Tagging": "tagging", "Retention": "retention", "LegalHold": "legal-hold"}.items()],
    ("DeleteObjectTagging", "DELETE", "/k?tagging", "DeleteObjectTagging"),
    *[(f"{verb.title()}Object{name}", verb, f"/k?{name.lower()}&versionId=null", f"{verb.title()}ObjectVersion{name}")
      for verb in ("GET", "PUT") for name in ("Acl", "Tagging")],
    ("DeleteObjectTagging", "DELETE", "/k?tagging&versionId=null", "DeleteObjectVersionTagging"),
    ("CreateMultipartUpload", "POST", "/k?uploads", "PutObject"),
    ("UploadPart", "PUT", "/k?uploadId=u&partNumber=1", "PutObject"),
    ("UploadPartCopy", "PUT", "/k?uploadId=u&partNumber=1", "PutObject"),
    ("ListParts", "GET", "/k?uploadId=u", "ListMultipartUploadParts"),
    ("CompleteMultipartUpload", "POST", "/k?uploadId=u", "PutObject"),
    ("AbortMultipartUpload", "DELETE", "/k?uploadId=u", "AbortMultipartUpload"),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running(tmp_path_factory.mktemp("policies") / "data", "global") as accounts:
        yield accounts


def is_allowed(url, token, bucket, operation):
    """Sends an operation. Any response but AccessDenied shows that it reached its handler."""
    name, method, path, _ = operation
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    headers |= {"x-amz-copy-source": f"{bucket}/source"} if "Copy" in name else {}
    headers |= {"x-amz-object-attributes": "ETag"} if "Attributes" in name else {}
    body = "<Delete><Object><Key>new</Key></Object></Delete>" if name == "DeleteObjects" else ""
    answer = requests.request(method, f"{url}/{bucket}{path}", headers=headers, data=body)
    assert answer.status_code != 500, operation
    return answer.status_code != 403 and DENIED not in answer.text


def test_the_table_has_every_operation():
    source = (pathlib.Path(__file__).parents[2] / "proxy/src/s3/operation.rs").read_text()
    variants = re.findall(r"^    (\w+),$", source.split("enum Operation {")[1].split("}")[0], re.MULTILINE)
    assert set(variants) == {name for name, *_ in OPERATIONS} | {"ListBuckets", "CreateBucket"}


def test_every_operation_by_role(site):
    admin = connect(site.store.endpoints["identity"])
    project = admin.identity.create_project(name="roles", domain_id="default")
    tokens = {"anonymous": None, "other": site.tokens["other"]}
    for role in "member", "reader":
        user = admin.identity.create_user(name=f"a-{role}", password="a-Long-password-1", domain_id="default")
        admin.identity.assign_project_role_to_user(project, user, admin.identity.find_role(role))
        login = {"user": user.name, "password": "a-Long-password-1", "project": "roles"}
        tokens[role] = connect(site.store.endpoints["identity"] | login).session.get_token()
    owner = {"Authorization": f"Bearer {tokens['member']}"}
    for path in "roles", "roles/k", "roles/source":
        requests.put(f"{site.url}/{path}", headers=owner).raise_for_status()
    for operation in [*OPERATIONS, ("CreateBucket", "PUT", "", None)]:
        allowed = {role for role, token in tokens.items() if is_allowed(site.url, token, "roles", operation)}
        expected = {"member", "reader"} if operation[1] in ("GET", "HEAD") else {"member"}
        # Another account is told that the name is taken.
        assert allowed == expected | ({"other"} if operation[0] == "CreateBucket" else set()), operation
    listing = ("ListBuckets", "GET", "", None)
    assert {role for role, token in tokens.items() if not is_allowed(site.url, token, "", listing)} == {"anonymous"}


def test_every_operation_needs_exactly_its_action(site):
    bucket = site.bucket()
    for key in "k", "source":
        site.owner.put_object(Bucket=bucket, Key=key, Body=b"x")
    everything = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
    source = statement("Allow", "s3:GetObject", bucket, "/source", BOB)
    for operation in OPERATIONS:
        rule = {"Principal": BOB, "Resource": everything}
        action = f"s3:{operation[3]}"
        site.set_policy(bucket, source, rule | {"Effect": "Allow", "Action": action})
        assert is_allowed(site.url, site.tokens["other"], bucket, operation), operation
        site.set_policy(bucket, source, rule | {"Effect": "Allow", "NotAction": action})
        assert not is_allowed(site.url, site.tokens["other"], bucket, operation), operation
        site.set_policy(bucket, rule | {"Effect": "Deny", "Action": action, "Principal": "*"})
        manages_policy = operation[2] == "?policy"
        assert is_allowed(site.url, site.tokens["owner"], bucket, operation) == manages_policy, operation


def temp_url(site, method, path):
    site.swift("owner", "POST", "", {"X-Account-Meta-Temp-URL-Key": "secret"}).raise_for_status()
    expires = int(time.time()) + 600
    signature = hmac.new(b"secret", f"{method}\n{expires}\n/v1/AUTH_one/{path}".encode(), hashlib.sha256).hexdigest()
    return site.swift(None, method, f"{path}?temp_url_sig={signature}&temp_url_expires={expires}")


def test_a_denied_read_is_denied_on_every_path(site):
    bucket, links = site.bucket(), site.bucket()
    site.owner.put_object(Bucket=bucket, Key="secret/k", Body=b"secret", Tagging="level=high")
    site.swift("owner", "POST", bucket, {"X-Container-Read": ".r:*", "X-Container-Meta-Web-Index": "k"})
    site.swift("owner", "PUT", f"{links}/link", {"X-Symlink-Target": f"{bucket}/secret/k"})
    site.swift("owner", "PUT", f"{links}/dynamic", {"X-Object-Manifest": f"{bucket}/secret/"})
    manifest = json.dumps([{"path": f"/{bucket}/secret/k"}])
    site.swift("owner", "PUT", f"{links}/static?multipart-manifest=put", data=manifest)

    def reads():
        by_swift = [f"{bucket}/secret/k", f"{bucket}/secret/k?version-id=null",
                    *(f"{links}/{name}" for name in ("link", "dynamic", "static"))]
        return [
            *(site.swift("owner", "GET", path).ok for path in by_swift),
            site.swift(None, "GET", f"{bucket}/secret/").ok,
            temp_url(site, "GET", f"{bucket}/secret/k").ok,
            site.swift("owner", "PUT", f"{links}/copy", {"X-Copy-From": f"{bucket}/secret/k"}).ok,
            *(outcome(site.owner.copy_object, Bucket=links, Key="copy", CopySource=source) == "ok"
              for source in (f"{bucket}/secret/k", f"{links}/link", f"{links}/dynamic", f"{links}/static")),
        ]

    assert all(reads()), reads()
    actions = ["s3:GetObject", "s3:GetObjectVersion"]
    for deny in (statement("Deny", actions, bucket, "/secret/*"),
                 statement("Deny", actions, bucket, StringEquals={"s3:ExistingObjectTag/level": "high"})):
        site.set_policy(bucket, deny)
        assert not any(reads()), reads()


def test_denied_writes_and_deletes_are_denied_on_every_path(site):
    bucket = site.bucket()
    for key in "kept/k", "free":
        site.owner.put_object(Bucket=bucket, Key=key, Body=b"x")
    site.set_policy(bucket, statement("Deny", "s3:DeleteObject", bucket, "/kept/*"),
                    statement("Deny", "s3:PutObject", bucket, "/closed/*"),
                    statement("Deny", "s3:PutBucketAcl", bucket, ""))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in "closed/file", "extracted":
            tar.addfile(tarfile.TarInfo(name))
    site.swift("owner", "PUT", f"{bucket}?extract-archive=tar", data=archive.getvalue())
    for query in "?bulk-delete", "?bulk-delete&version-id=null":
        site.swift("owner", "POST", query, data=f"{bucket}/kept/k")
    assert site.swift("owner", "DELETE", f"{bucket}/kept/k").status_code == 403
    assert site.swift("owner", "POST", f"{bucket}/kept/k", {"X-Delete-After": "1"}).status_code == 403
    assert site.swift("owner", "PUT", f"{bucket}/closed/k").status_code == 403
    assert site.swift("owner", "POST", bucket, {"X-Container-Read": "two:bob"}).status_code == 403
    assert not temp_url(site, "PUT", f"{bucket}/closed/k").ok
    form = site.owner.generate_presigned_post(bucket, "closed/form")
    assert requests.post(form["url"], data=form["fields"], files={"file": b"x"}).status_code == 403
    batch = site.owner.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "kept/k"}, {"Key": "free"}]})
    assert [(error["Key"], error["Code"]) for error in batch["Errors"]] == [("kept/k", DENIED)]
    assert [row["Key"] for row in site.owner.list_objects(Bucket=bucket)["Contents"]] == ["extracted", "kept/k"]


def test_listing_conditions_see_the_prefix_that_is_listed(site):
    bucket = site.bucket()
    site.set_policy(bucket, statement("Allow", "s3:ListBucket", bucket, "", BOB, StringLike={"s3:prefix": "pub/*"}),
                    statement("Allow", "s3:GetObject", bucket, "/*", BOB))
    assert outcome(site.other.get_object, Bucket=bucket, Key="pub/missing") == "NoSuchKey"
    assert outcome(site.other.get_object, Bucket=bucket, Key="private/missing") == DENIED
    assert site.swift("other", "GET", f"{bucket}?prefix=pub/").ok
    assert site.swift("other", "GET", f"{bucket}?prefix=pub/&path=private").status_code == 403


def test_upload_options_need_their_own_actions(site):
    bucket = site.bucket()
    site.set_policy(bucket, statement("Allow", "s3:PutObject", bucket, "/*", BOB))
    for options, expected in (({"ACL": "bucket-owner-full-control"}, "ok"), ({"ACL": "public-read"}, DENIED),
                              ({"Tagging": "a=b"}, DENIED), ({"ObjectLockLegalHoldStatus": "ON"}, DENIED)):
        assert outcome(site.other.put_object, Bucket=bucket, Key="k", **options) == expected, options


def test_conditions_hold_for_all_requests_of_a_multipart_upload(site):
    bucket = site.bucket()
    acl = "bucket-owner-full-control"
    site.set_policy(bucket, statement("Allow", "s3:PutObject", bucket, "/*", BOB, StringEquals={"s3:x-amz-acl": acl}))
    upload = {"Bucket": bucket, "Key": "k"}
    assert outcome(site.other.create_multipart_upload, **upload) == DENIED
    assert site.swift("other", "PUT", f"{bucket}/k", {"x-amz-acl": acl}).status_code == 403
    upload["UploadId"] = site.other.create_multipart_upload(**upload, ACL=acl)["UploadId"]
    etag = site.other.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    assert len(site.other.list_parts(**upload)["Parts"]) == 1
    site.other.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert site.owner.list_objects(Bucket=bucket)["Contents"][0]["Owner"]["ID"] == "two:bob"


def test_conditions_see_tags_in_a_body_and_the_signature(site):
    bucket = site.bucket()
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"x")
    site.set_policy(bucket, statement("Deny", "s3:PutObjectTagging", bucket,
                                      StringEquals={"s3:RequestObjectTag/level": "low"}),
                    statement("Deny", "s3:GetObject", bucket, StringEquals={"s3:authType": "REST-QUERY-STRING"}))
    for level, expected in ("high", "ok"), ("low", DENIED):
        tags = {"TagSet": [{"Key": "level", "Value": level}]}
        assert outcome(site.owner.put_object_tagging, Bucket=bucket, Key="k", Tagging=tags) == expected
    assert site.owner.get_object_tagging(Bucket=bucket, Key="k")["TagSet"][0]["Value"] == "high"
    assert outcome(site.owner.get_object, Bucket=bucket, Key="k") == "ok"
    signer = s3_client(site.url, "one:ada", signature_version="s3v4")
    assert requests.get(signer.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"})).status_code == 403


def test_restrict_public_buckets_confines_a_public_policy(site):
    bucket = site.bucket()
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"x")
    site.set_policy(bucket, statement("Allow", "s3:GetObject", bucket))

    def readers():
        return [site.swift(role, "GET", f"{bucket}/k").ok and outcome(client.get_object, Bucket=bucket, Key="k") == "ok"
                for role, client in ((None, site.anonymous), ("other", site.other), ("plain", site.plain))]

    assert readers() == [True, True, True]
    site.owner.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    assert readers() == [False, False, True]
    assert outcome(site.anonymous.get_object, Bucket=bucket, Key="k") == DENIED


def test_a_reader_learns_nothing_beyond_its_actions(site):
    bucket = site.bucket()
    site.owner.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old = site.owner.put_object(Bucket=bucket, Key="k", Body=b"old")["VersionId"]
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"new", Tagging="a=b")
    site.set_policy(bucket, statement("Allow", ["s3:GetObject", "s3:PutObject"], bucket, "/*", BOB))
    assert site.owner.get_object(Bucket=bucket, Key="k")["TagCount"] == 1
    assert "TagCount" not in site.other.get_object(Bucket=bucket, Key="k")
    for method in "GET", "PUT":
        assert site.swift("other", method, f"{bucket}/k?version-id={old}").status_code == 403
    assert site.swift("owner", "PUT", f"{bucket}/k?version-id={old}").ok


def test_the_null_version_is_no_way_around_a_deny(site):
    bucket = site.bucket()
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"x")
    site.swift("owner", "POST", bucket, {"X-Container-Read": ".r:*", "X-Container-Write": "two:bob"})
    assert site.swift(None, "GET", f"{bucket}/k?version-id=null").ok
    site.set_policy(bucket, statement("Deny", ["s3:GetObject", "s3:DeleteObject"], bucket))
    assert site.swift(None, "GET", f"{bucket}/k?version-id=null").status_code == 401
    assert site.swift("other", "DELETE", f"{bucket}/k?version-id=null").status_code == 403


def test_a_writer_cannot_delete_a_version_as_a_manifest(site):
    bucket = site.bucket()
    site.swift("owner", "POST", bucket, {"X-Container-Write": "two:bob", "X-Versions-Enabled": "true"})
    site.owner.put_object(Bucket=bucket, Key="segment", Body=b"x")
    manifest = json.dumps([{"path": f"/{bucket}/segment"}])
    stored = site.swift("owner", "PUT", f"{bucket}/k?multipart-manifest=put", data=manifest)
    site.set_policy(bucket, statement("Allow", "s3:GetObjectVersion", bucket, "/*", BOB))
    path = f"{bucket}/k?version-id={stored.headers['X-Object-Version-Id']}"
    assert site.swift("other", "DELETE", f"{path}&multipart-manifest=delete").status_code == 403
    assert site.swift("other", "GET", f"{path}&multipart-manifest=get").ok


def test_a_post_cannot_satisfy_a_write_once_policy(site):
    bucket = site.bucket()
    site.set_policy(bucket, statement("Deny", "s3:PutObject", bucket, Null={"s3:if-none-match": "true"}))
    once = {"If-None-Match": "*"}
    assert site.swift("owner", "PUT", f"{bucket}/k", once).status_code == 201
    assert site.swift("owner", "POST", f"{bucket}/k", once | {"X-Object-Manifest": f"{bucket}/x"}).status_code == 403


def test_conditions_see_the_referer_of_a_form(site):
    bucket = site.bucket()
    site.set_policy(bucket, statement("Allow", "s3:PutObject", bucket, StringLike={"aws:Referer": "https://app/*"}))
    form = {"key": (None, "k"), "file": ("name", b"x")}
    for referer, status in ("https://app/page", 204), ("https://elsewhere/", 403):
        assert requests.post(f"{site.url}/{bucket}", files=form, headers={"Referer": referer}).status_code == status


def test_a_dynamic_large_object_cannot_list_a_denied_prefix(site):
    bucket, links = site.bucket(), site.bucket()
    site.owner.put_object(Bucket=bucket, Key="secret", Body=b"x")
    site.swift("owner", "PUT", f"{links}/k", {"X-Object-Manifest": f"{bucket}/s"}).raise_for_status()
    site.set_policy(bucket, statement("Deny", "s3:ListBucket", bucket, ""))
    assert site.swift("owner", "HEAD", f"{links}/k").status_code == 403
    assert outcome(site.owner.get_object, Bucket=links, Key="k") == DENIED
