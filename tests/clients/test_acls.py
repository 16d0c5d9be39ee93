"""ACLs, ownership, the public access block and bucket names."""

import subprocess

import pytest
import requests
from accounts import EVERYONE, Accounts, outcome, running, s3_client, set_bucket_names
from conftest import KODIAK, Store, down, up

DENIED = "AccessDenied"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running(tmp_path_factory.mktemp("access") / "data", "per-account") as accounts:
        yield accounts


def grants(acl):
    return {(grant["Grantee"].get("ID") or grant["Grantee"]["URI"], grant["Permission"]) for grant in acl["Grants"]}


def block(site, bucket, **settings):
    site.owner.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=settings)


def set_ownership(site, bucket, ownership):
    controls = {"Rules": [{"ObjectOwnership": ownership}]}
    return outcome(site.owner.put_bucket_ownership_controls, Bucket=bucket, OwnershipControls=controls)


def test_objects_inherit_a_public_bucket_unless_they_have_an_acl(site):
    bucket = site.bucket(ACL="public-read")
    site.owner.put_object(Bucket=bucket, Key="open", Body=b"open")
    site.owner.put_object(Bucket=bucket, Key="closed", Body=b"closed", ACL="private")
    assert requests.get(f"{site.url}/{bucket}/open").content == b"open"
    assert outcome(site.anonymous.get_object, Bucket=bucket, Key="closed") == DENIED
    assert outcome(site.anonymous.get_object, Bucket=bucket, Key="missing") == "NoSuchKey"
    assert requests.get(f"{site.url}/{bucket}/open?response-content-type=text/html").status_code == 400
    site.swift("owner", "PUT", f"{bucket}/link", {"X-Symlink-Target": f"{bucket}/closed"}).raise_for_status()
    site.swift("owner", "PUT", f"{bucket}/joined", {"X-Object-Manifest": f"{bucket}/closed"}).raise_for_status()
    for key, status in {"closed": 401, "link": 401, "joined": 409}.items():
        assert site.swift(None, "GET", f"{bucket}/{key}").status_code == status, key
        assert site.swift("owner", "GET", f"{bucket}/{key}").content == b"closed"
    assert requests.get(f"{site.url}/{bucket}/link").status_code == 403


def test_a_canned_acl_on_an_upload_does_not_undo_the_sharing_of_the_bucket(site):
    bucket = site.bucket()
    site.swift("owner", "POST", bucket, {"X-Container-Read": ".r:*,two:bob"}).raise_for_status()
    for acl in "private", "public-read":
        site.owner.put_object(Bucket=bucket, Key=acl, Body=b"x", ACL=acl)

    def readers(key):
        return {role for role in (None, "plain", "other") if site.swift(role, "GET", f"{bucket}/{key}").ok}

    assert readers("private") == {"other"} and readers("public-read") == {None, "plain", "other"}
    assert ("two:bob", "READ") in grants(site.owner.get_object_acl(Bucket=bucket, Key="private"))
    site.owner.put_object_acl(Bucket=bucket, Key="private", ACL="private")
    assert readers("private") == set()
    site.owner.put_bucket_acl(Bucket=bucket, ACL="private")
    assert readers("public-read") == set()


def test_an_acl_does_not_apply_in_the_archive_container(site):
    bucket, archive = site.bucket(), site.bucket()
    site.swift("owner", "POST", bucket, {"X-Versions-Location": archive}).raise_for_status()
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"public", ACL="public-read")
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"private")
    copy = site.swift("owner", "GET", archive).text.strip()
    assert site.swift(None, "GET", f"{archive}/{copy}").status_code == 401
    site.swift("owner", "DELETE", f"{bucket}/k").raise_for_status()
    assert site.swift(None, "GET", f"{bucket}/k").content == b"public"


def test_each_version_has_its_own_acl(site):
    bucket = site.bucket()
    site.owner.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old = site.owner.put_object(Bucket=bucket, Key="k", Body=b"old")["VersionId"]
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"new")
    site.owner.put_object_acl(Bucket=bucket, Key="k", VersionId=old, ACL="public-read")
    assert site.anonymous.get_object(Bucket=bucket, Key="k", VersionId=old)["Body"].read() == b"old"
    assert (EVERYONE, "READ") in grants(site.owner.get_object_acl(Bucket=bucket, Key="k", VersionId=old))
    assert grants(site.owner.get_object_acl(Bucket=bucket, Key="k")) == {("one:ada", "FULL_CONTROL")}
    for key in "k", "missing":
        assert outcome(site.anonymous.get_object, Bucket=bucket, Key=key) == DENIED
    assert site.owner.get_object(Bucket=bucket, Key="k")["Body"].read() == b"new"


def test_copies_and_multipart_uploads_take_the_acl_of_their_request(site):
    bucket = site.bucket()
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = site.owner.create_multipart_upload(**upload, ACL="public-read")["UploadId"]
    etag = site.owner.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    site.owner.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    site.owner.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/parts")
    site.owner.copy_object(Bucket=bucket, Key="shared", CopySource=f"{bucket}/copy", ACL="public-read")
    site.swift("owner", "COPY", f"{bucket}/parts", {"Destination": f"{bucket}/by-swift"}).raise_for_status()
    for key, public in {"parts": True, "copy": False, "shared": True, "by-swift": False}.items():
        assert requests.get(f"{site.url}/{bucket}/{key}").ok == public, key
        assert site.swift(None, "GET", f"{bucket}/{key}").ok == public, key


def test_grants_and_container_acls_are_one_list(site):
    bucket = site.bucket()
    qualified = f"AUTH_one__{bucket}"
    site.owner.put_object(Bucket=bucket, Key="k", Body=b"x")
    site.owner.put_bucket_acl(Bucket=bucket, GrantRead='id="two:bob"', GrantFullControl="id=one:ada")
    assert site.swift("owner", "HEAD", bucket).headers["X-Container-Read"] == "two:bob"
    assert site.other.list_objects_v2(Bucket=qualified)["Name"] == qualified
    assert outcome(site.other.list_objects_v2, Bucket=bucket) == "NoSuchBucket"
    site.other.create_bucket(Bucket=bucket)
    site.other.copy_object(Bucket=bucket, Key="k", CopySource=f"{qualified}/k")
    site.swift("owner", "POST", bucket, {"X-Container-Read": "one:eve", "X-Container-Write": "one:eve"})
    expected = {("one:ada", "FULL_CONTROL"), ("one:eve", "READ"), ("one:eve", "WRITE")}
    assert grants(site.owner.get_bucket_acl(Bucket=bucket)) == expected
    assert outcome(site.other.copy_object, Bucket=bucket, Key="k", CopySource=f"{qualified}/k") == DENIED
    site.plain.put_object(Bucket=bucket, Key="by-eve", Body=b"eve")
    assert site.owner.get_object(Bucket=bucket, Key="by-eve")["Body"].read() == b"eve"
    assert outcome(site.plain.list_buckets) == DENIED


@pytest.mark.parametrize(("arguments", "error"), [
    ({"GrantRead": "id=nobody"}, "InvalidArgument"),
    ({"GrantRead": "id=.r:*"}, "InvalidArgument"),
    ({"GrantRead": "uri=http://example.com/all"}, "InvalidArgument"),
    ({"GrantRead": "emailAddress=bob@example.com"}, "UnresolvableGrantByEmailAddress"),
    ({"GrantRead": "id=two:bob", "ACL": "private"}, "InvalidRequest"),
    ({"AccessControlPolicy": {"Owner": {"ID": "two:bob"}, "Grants": []}}, DENIED),
])
def test_a_bad_acl_leaves_the_previous_one(site, arguments, error):
    bucket = site.bucket(ACL="authenticated-read")
    before = grants(site.owner.get_bucket_acl(Bucket=bucket))
    assert outcome(site.owner.put_bucket_acl, Bucket=bucket, **arguments) == error
    assert grants(site.owner.get_bucket_acl(Bucket=bucket)) == before


def test_object_ownership(site):
    bucket = site.bucket(GrantWrite="id=two:bob")
    theirs = {"Bucket": f"AUTH_one__{bucket}", "Body": b"x"}

    def owners():
        return {row["Key"]: row["Owner"]["ID"] for row in site.owner.list_objects(Bucket=bucket)["Contents"]}

    site.other.put_object(**theirs, Key="kept")
    site.other.put_object(**theirs, Key="shared", ACL="bucket-owner-full-control")
    assert set_ownership(site, bucket, "BucketOwnerPreferred") == "ok"
    site.other.put_object(**theirs, Key="given", ACL="bucket-owner-full-control")
    assert owners() == {"kept": "two:bob", "shared": "two:bob", "given": "one:ada"}
    reads = {key: outcome(site.owner.get_object, Bucket=bucket, Key=key) for key in owners()}
    assert reads == {"kept": DENIED, "shared": "ok", "given": "ok"}
    assert site.swift("owner", "GET", f"{bucket}/kept").status_code == 403
    acl = site.other.get_object_acl(Bucket=theirs["Bucket"], Key="shared")
    assert grants(acl) == {("two:bob", "FULL_CONTROL"), ("one:ada", "FULL_CONTROL")}

    assert set_ownership(site, bucket, "BucketOwnerEnforced") == "InvalidBucketAclWithObjectOwnership"
    site.owner.put_bucket_acl(Bucket=bucket, ACL="private")
    assert set_ownership(site, bucket, "BucketOwnerEnforced") == "ok"
    assert set(owners().values()) == {"one:ada"}
    assert outcome(site.owner.get_object, Bucket=bucket, Key="kept") == "ok"
    assert outcome(site.other.get_object, Bucket=theirs["Bucket"], Key="kept") == DENIED
    disabled = "AccessControlListNotSupported"
    assert outcome(site.owner.put_object, Bucket=bucket, Key="k", ACL="public-read") == disabled
    assert outcome(site.owner.put_bucket_acl, Bucket=bucket, ACL="private") == disabled
    assert outcome(site.owner.put_object, Bucket=bucket, Key="k", ACL="bucket-owner-full-control") == "ok"
    assert site.swift("owner", "POST", bucket, {"X-Container-Read": "two:bob"}).status_code == 400
    site.owner.delete_bucket_ownership_controls(Bucket=bucket)
    assert outcome(site.owner.get_bucket_ownership_controls, Bucket=bucket) == "OwnershipControlsNotFoundError"
    assert owners()["kept"] == "two:bob"


def test_the_public_access_block_covers_the_acls_of_both_apis(site):
    bucket = site.bucket(ACL="public-read")
    site.owner.put_object(Bucket=bucket, Key="inherits", Body=b"x")
    site.owner.put_object(Bucket=bucket, Key="own", Body=b"x", GrantRead=f"uri={EVERYONE}")

    def reads():
        return {answer.ok for key in ("", "/inherits", "/own")
                for answer in (requests.get(f"{site.url}/{bucket}{key}"), site.swift(None, "GET", bucket + key))}

    block(site, bucket, BlockPublicAcls=True)
    assert reads() == {True}
    assert outcome(site.owner.put_bucket_acl, Bucket=bucket, ACL="authenticated-read") == DENIED
    assert outcome(site.owner.put_object, Bucket=bucket, Key="k", ACL="public-read") == DENIED
    assert outcome(site.owner.put_object_acl, Bucket=bucket, Key="own", ACL="public-read") == DENIED
    for acl in ".r:example.com", "*:*":
        assert site.swift("owner", "POST", bucket, {"X-Container-Read": acl}).status_code == 403
    block(site, bucket, IgnorePublicAcls=True)
    assert reads() == {False}
    stored = site.owner.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"]
    assert [name for name, on in stored.items() if on] == ["IgnorePublicAcls"]
    site.owner.delete_public_access_block(Bucket=bucket)
    assert reads() == {True}


def test_anonymous_uploads_belong_to_the_bucket_owner(site):
    bucket, closed = site.bucket(ACL="public-read-write"), site.bucket(ACL="public-read")
    form = {"key": (None, "form"), "file": ("name", b"by form")}
    assert requests.post(f"{site.url}/{bucket}", files=form).status_code == 204
    assert requests.post(f"{site.url}/{closed}", files=form).status_code == 403
    assert site.owner.get_object(Bucket=bucket, Key="form")["Body"].read() == b"by form"


def test_expected_bucket_owner(site):
    bucket = site.bucket(GrantRead="id=two:bob")
    for client, name in (site.owner, bucket), (site.other, f"AUTH_one__{bucket}"):
        for owner, expected in {"one": "ok", "one:ada": "ok", "two": DENIED, "two:bob": DENIED}.items():
            assert outcome(client.list_objects_v2, Bucket=name, ExpectedBucketOwner=owner) == expected, owner


def test_a_bearer_token_authenticates_s3_requests(site):
    bucket = site.bucket()
    for token, status in (site.tokens["owner"], 200), (site.tokens["plain"], 403), ("wrong", 403):
        answer = requests.get(f"{site.url}/{bucket}?acl", headers={"Authorization": f"Bearer {token}"})
        assert answer.status_code == status


def test_a_version_2_url_cannot_be_turned_into_another_operation(site):
    bucket = site.bucket()
    signer = s3_client(site.url, "one:ada", signature_version="s3")
    url = signer.generate_presigned_url("list_objects", {"Bucket": bucket})
    assert requests.get(f"{url}&publicAccessBlock").status_code == 403
    assert requests.get(url).ok


def test_the_first_public_bucket_holds_a_name_until_it_is_deleted(site):
    bucket = site.bucket()
    site.other.create_bucket(Bucket=bucket)
    site.other.put_object(Bucket=bucket, Key="k", Body=b"two")
    assert requests.get(f"{site.url}/{bucket}").status_code == 403
    site.swift("owner", "POST", bucket, {"X-Container-Read": ".r:*,.rlistings"}).raise_for_status()
    assert site.anonymous.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    assert outcome(site.other.put_bucket_acl, Bucket=bucket, ACL="public-read") == "BucketAlreadyExists"
    site.other.put_bucket_acl(Bucket=f"AUTH_two__{bucket}", ACL="public-read")
    assert requests.get(f"{site.url}/AUTH_two__{bucket}/k").content == b"two"
    site.swift("owner", "DELETE", bucket).raise_for_status()
    site.other.put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert requests.get(f"{site.url}/{bucket}/k").content == b"two"


def test_global_names(tmp_path):
    data = tmp_path / "data"
    with running(data, "per-account") as site:
        older, twice = site.bucket(), site.bucket()
        site.other.create_bucket(Bucket=twice)

        def restart(mode):
            set_bucket_names(data, mode)
            return Accounts(Store(data, up(data)))

        down(data)
        set_bucket_names(data, "global")
        refused = subprocess.run([KODIAK, "up", "--data", data, "--listen", "127.0.0.1:0"], capture_output=True,
                                 text=True, timeout=120)
        assert refused.returncode != 0 and f"{twice} (AUTH_one, AUTH_two)" in refused.stderr
        restart("per-account").other.delete_bucket(Bucket=twice)
        down(data)
        site = restart("global")

        assert outcome(site.other.create_bucket, Bucket=older) == "BucketAlreadyExists"
        assert outcome(site.owner.create_bucket, Bucket=older) == "BucketAlreadyOwnedByYou"
        assert site.swift("other", "PUT", older, account="two").status_code == 409
        assert outcome(site.other.list_objects, Bucket=older) == DENIED
        assert outcome(site.anonymous.list_objects, Bucket="never-made") == "NoSuchBucket"
        site.swift("other", "PUT", "by-swift", account="two").raise_for_status()
        assert outcome(site.owner.create_bucket, Bucket="by-swift") == "BucketAlreadyExists"
        site.swift("other", "POST", "?bulk-delete", account="two", data="by-swift").raise_for_status()
        site.owner.create_bucket(Bucket="by-swift", ACL="public-read")
        site.owner.put_object(Bucket="by-swift", Key="k", Body=b"x")
        assert site.other.list_objects_v2(Bucket="by-swift")["KeyCount"] == 1
        assert outcome(site.other.get_object, Bucket="by-swift", Key="k") == DENIED
        assert site.swift(None, "GET", "by-swift/k").status_code == 401
