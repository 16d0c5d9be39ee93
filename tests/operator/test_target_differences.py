"""What hosted stores and faulty targets do differently, against a mock. See also test_store_differences.py."""

import contextlib
import json
import re

import pytest
from botocore.exceptions import ClientError
from framework import Api, wait_until
from quirks import Gateway, error
from sites import ACCOUNT, B, Site, rules, status_of
from test_store_differences import PARTS, flipped, named_keys, put_parts, replicate

pytestmark = pytest.mark.long


@pytest.fixture
def mock(far):
    with Gateway(far) as gateway:
        yield gateway


@pytest.fixture
def near(new_node, mock):
    return Site.standalone(new_node("near")).connect(mock)


def test_a_target_that_damages_every_upload_gets_three_until_a_repair(near, far, mock):
    def damage(request):
        if request.method == "PUT":
            del request.headers["content-md5"]
            request.body = flipped(request.body)
        return mock.forward(request)

    replicate(near, far)
    mock.quirk = damage
    near.put("key")
    wait_until("three have arrived", lambda: len(far.versions().get("key", [])) >= 3)
    assert "after 3 uploads" in near.start().fails("replication verify data")
    assert len(far.versions()["key"]) == 3

    mock.quirk = mock.forward
    near.run("replication verify data --repair")
    assert far.get("key") == b"old"


def imitate_aws(mock):
    def aws(request):
        response = mock.forward(request)
        response.headers["server"] = "AmazonS3"
        if "etag" in response.headers:
            response.headers["x-amz-server-side-encryption"] = "AES256"
        return response

    mock.quirk = aws
    return aws


def public_keys(site):
    return [key for key in site.names() if Api(site.url).send("GET", f"/{ACCOUNT}__data/{key}").ok]


@pytest.mark.parametrize("target", ["aws", "kodiak"])
def test_a_copy_is_public_only_while_its_original_is(near, far, mock, target):
    imitate_aws(mock) if target == "aws" else near.connect(far)
    near.create()
    near.put("null", ACL="public-read")
    near.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    far.create(versioned=True)
    versions = {key: near.put(key, ACL="public-read") for key in ("deleted", "denied", "kept", "uncovered")}
    near.replicate()
    near.catch_up()
    assert len(public_keys(far)) == 5

    near.s3.delete_object(**B, Key="deleted", VersionId=versions["deleted"])
    near.s3.delete_object(**B, Key="null", VersionId="null")
    near.catch_up()
    assert public_keys(far) == ["denied", "kept", "uncovered"]

    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/denied*"}
    deny["Condition"] = {"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}}
    near.s3.put_bucket_policy(**B, Policy=json.dumps({"Statement": deny}))
    near.put("denied-later", ACL="public-read")
    near.run("replication verify data --repair")
    assert public_keys(far) == ["kept", "uncovered"]

    near.replicate({"Filter": {"Prefix": "kept"}})
    near.run("replication verify data")
    near.s3.put_object_acl(**B, Key="uncovered", ACL="private")
    near.catch_up()
    assert public_keys(far) == ["kept"] and len(far.names()) == 6


@pytest.fixture(params=["aws", "kodiak"])
def published(request, near, far, mock):
    """Replicates three public objects through the mock. Returns their versions."""
    if request.param == "aws":
        imitate_aws(mock)
    else:
        mock.quirk = lambda it: mock.forward(it, as_kodiak=True)
    near.connect(mock, max_backlog=5)
    for site in near, far:
        site.create(versioned=True)
    versions = {key: near.put(key, ACL="public-read") for key in ("closed", "deleted", "kept")}
    near.replicate()
    near.catch_up()
    assert public_keys(far) == list(versions)
    return versions


@contextlib.contextmanager
def outage(mock):
    working = mock.quirk
    mock.quirk = lambda _: error(503, "ServiceUnavailable")
    yield
    mock.quirk = working


def withdraw(near, versions):
    near.s3.put_object_acl(**B, Key="closed", ACL="private")
    near.s3.delete_object(**B, Key="deleted", VersionId=versions["deleted"])


def test_a_dropped_queue_still_makes_copies_private(near, far, mock, published):
    near.replicate({"Filter": {"Prefix": "new/"}})
    near.catch_up()
    with outage(mock):
        withdraw(near, published)
        for number in range(20):
            near.put(f"new/{number}")
        wait_until("the queue is dropped", lambda: near.report()["backlog"] <= 5)
    wait_until("the target is back", lambda: not near.report()["error"])
    near.catch_up()
    assert public_keys(far) == ["kept"]


def test_deleted_rules_still_make_copies_private_and_send_nothing_else(near, far, mock, published):
    with outage(mock):
        withdraw(near, published)
        near.put("unsent")
        near.put("closed", b"unsent")
        near.s3.delete_bucket_replication(**B)
        near.kill()
    near.start()
    wait_until("the copies are private", lambda: public_keys(far) == ["kept"])
    assert {key: len(versions) for key, versions in far.versions().items()} == dict.fromkeys(published, 1)


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_deleted_bucket_still_makes_its_copies_private(near, far, mock, published, is_created_again):
    with outage(mock):
        for key, version in published.items():
            near.s3.delete_object(**B, Key=key, VersionId=version)
        near.s3.delete_bucket(**B)
        if is_created_again:
            near.create(versioned=True)
            near.put("kept", ACL="public-read")
    wait_until("the copies are private", lambda: public_keys(far) == [])
    assert {key: len(versions) for key, versions in far.versions().items()} == dict.fromkeys(published, 1)


def ending_findings(site):
    findings = json.loads(site.node.cli("status", "--json", check=False).stdout)["findings"]
    return [it["message"] for it in findings if "can still be public" in it["message"]]


def test_a_setting_from_before_the_end_of_the_rules_makes_copies_private(near, far, mock, published):
    with outage(mock):
        near.s3.put_public_access_block(**B, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
        near.s3.delete_bucket_replication(**B)
        assert "Kodiak keeps trying" in wait_until("status names the bucket", lambda: ending_findings(near))[0]
    wait_until("status is clear", lambda: not ending_findings(near))
    assert public_keys(far) == []


def test_a_change_that_waits_for_a_retry_outlasts_the_rules(near, far, mock, published):
    working = mock.quirk

    def refuse_the_key(request):
        is_offer = request.query.get("kodiak-replica") == "offer"
        return error(403, "AccessDenied") if is_offer or "acl" in request.query else working(request)

    mock.quirk = refuse_the_key
    near.s3.put_object_acl(**B, Key="closed", ACL="private")
    wait_until("the key waits for a retry", lambda: near.report()["failed"] == 1 and near.report()["backlog"] == 1)
    mock.quirk = lambda _: error(503, "ServiceUnavailable")
    near.s3.delete_bucket_replication(**B)
    wait_until("status names the bucket", lambda: ending_findings(near))

    mock.quirk = working
    wait_until("the copy is private", lambda: public_keys(far) == ["deleted", "kept"])


def test_the_status_names_a_refusal_after_the_end_of_the_rules(near, far, mock, published):
    mock.quirk = lambda _: error(503, "ServiceUnavailable")
    near.s3.put_object_acl(**B, Key="closed", ACL="private")
    near.s3.delete_bucket_replication(**B)
    wait_until("status names the bucket", lambda: ending_findings(near))
    mock.quirk = lambda _: error(403, "AccessDenied")
    wait_until("status names the key", lambda: any('The first is "closed"' in it for it in ending_findings(near)))


def test_verify_finds_a_copy_whose_original_became_private_without_rules(near, far, published):
    near.s3.delete_bucket_replication(**B)
    near.s3.put_object_acl(**B, Key="closed", ACL="private")
    near.replicate({"Filter": {"Prefix": "new/"}, "ExistingObjectReplication": {"Status": "Disabled"}})
    near.catch_up()
    assert public_keys(far) == list(published)

    found = near.node.cli("replication", "verify", "data", check=False)
    assert found.returncode != 0 and "closed" in found.stdout + found.stderr
    near.node.cli("replication", "verify", "data", "--repair")
    assert public_keys(far) == ["deleted", "kept"]


def test_disabled_rules_make_copies_private(near, far, published):
    near.replicate({"Status": "Disabled"})
    withdraw(near, published)
    near.catch_up()
    assert public_keys(far) == ["kept"]


@pytest.mark.parametrize("setting", ["block", "ownership"])
def test_a_setting_of_the_bucket_makes_copies_private(near, far, published, setting):
    near.replicate({"Filter": {"Prefix": "kept"}})
    near.catch_up()
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/closed"}
    near.s3.put_bucket_policy(**B, Policy=json.dumps({"Statement": deny}))
    near.catch_up()
    assert public_keys(far) == ["deleted", "kept"]

    if setting == "block":
        near.s3.put_public_access_block(**B, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    else:
        enforced = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
        near.s3.put_bucket_ownership_controls(**B, OwnershipControls=enforced)
    near.catch_up()
    assert public_keys(far) == []


@pytest.mark.parametrize("cause", ["permission", "release"])
def test_the_status_names_a_copy_that_the_target_refuses_to_make_private(near, far, mock, cause):
    def refuse(request):
        action = request.query.get("kodiak-replica")
        if cause == "permission" and "key" in request.query:
            return error(403, "AccessDenied")
        if cause == "release" and action not in (None, "hello", "same", "attach", "offer"):
            return error(405, "MethodNotAllowed")
        return accept(request)

    def accept(request):
        return mock.forward(request, as_kodiak=True)

    def named():
        return re.findall(r'"(.*?)" \(version', near.run("replication status data --wait"))

    mock.quirk = accept
    for site in near, far:
        site.create(versioned=True)
    versions = {key: near.put(key, ACL="public-read") for key in ("never", "old/closed", "old/deleted")}
    near.replicate({"Filter": {"Prefix": "old/"}})
    near.catch_up()
    near.replicate({"Filter": {"Prefix": "new/"}})
    near.run("replication verify data")

    mock.quirk = refuse
    for key in "never", "old/closed":
        near.s3.put_object_acl(**B, Key=key, ACL="private")
    near.run("replication verify data --repair")
    assert named() == ["old/closed"]
    mock.quirk = accept
    near.run("replication verify data --repair")
    assert named() == [] and public_keys(far) == ["old/deleted"]

    mock.quirk = refuse
    near.s3.delete_object(**B, Key="old/deleted", VersionId=versions["old/deleted"])
    assert named() == ["old/deleted"]
    near.run("replication confirm data")
    assert named() == []


def test_an_unreadable_acl_is_a_failure_once_a_copy_has_been_public(near, far, mock):
    def deny_acls(request):
        return error(403, "AccessDenied") if "acl" in request.query else aws(request)

    aws = imitate_aws(mock)
    mock.quirk = deny_acls
    replicate(near, far)
    near.put("key", ACL="private")
    near.run("replication verify data")

    mock.quirk = aws
    near.s3.put_object_acl(**B, Key="key", ACL="public-read")
    near.catch_up()
    mock.quirk = deny_acls
    near.s3.put_object_acl(**B, Key="key", ACL="private")
    assert named_keys(near.fails("replication verify data")) == {"key"}


def test_aws_keeps_acls_unless_the_bucket_disables_them(near, far, mock):
    imitate_aws(mock)
    replicate(near, far)
    near.put("first", ACL="public-read")
    assert "1 by ETag" in near.run("replication verify data")
    assert public_keys(far) == ["first"]

    # With consent to the loss, copies are still closed, but not opened.
    near.run("replication confirm data --allow-loss acl")
    near.run("replication verify data")
    near.s3.put_object_acl(**B, Key="first", ACL="private")
    near.put("second", ACL="public-read")
    near.run("replication verify data")
    assert public_keys(far) == []

    far.s3.put_bucket_ownership_controls(**B, OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]})
    near.run("replication confirm data")
    output = near.fails("replication verify data --repair")
    assert named_keys(output) == {"second"} and "--allow-loss acl" in output
    assert len(far.versions()["second"]) == 1


def test_an_aws_target_with_default_kms_encryption_gets_each_version_once(near, far, mock):
    def aws(request):
        response = mock.forward(request)
        if "etag" in response.headers:
            response.headers |= {"server": "AmazonS3", "x-amz-server-side-encryption": "aws:kms"}
            response.headers["etag"] = re.sub("[0-9a-f]{32}", "0" * 32, response.headers["etag"])
        return response

    mock.quirk = aws
    replicate(near, far)
    near.put("key")
    assert "1 by reading both sides" in near.run("replication verify data --deep --repair")
    assert len(far.versions()["key"]) == 1


def test_google_cloud_storage_is_refused_as_a_target(near, far, mock):
    def google(request):
        request.query.pop("versions", None)
        return mock.forward(request)

    mock.quirk = google
    with pytest.raises(ClientError, match="Google Cloud Storage"):
        replicate(near, far)


def test_an_import_from_a_store_without_tags_or_bucket_settings(near, far, mock):
    def backblaze(request):
        if request.query.keys() & {"tagging", "attributes", "policy", "website", "ownershipControls"}:
            return error(501, "NotImplemented")
        return mock.forward(request)

    mock.quirk = backblaze
    far.create(versioned=True)
    far.put("key")
    far.put_parts("key")
    near.run("import start far")
    near.run("import finish data")
    assert near.contents() == far.contents()


@pytest.mark.parametrize("names_type", [False, True])
def test_a_composite_checksum_without_its_suffix_is_not_served_as_a_full_one(near, far, mock, names_type):
    def terse(request):
        response = mock.forward(request)
        if "x-amz-checksum-crc32" in response.headers:
            response.headers["x-amz-checksum-crc32"] = response.headers["x-amz-checksum-crc32"].partition("-")[0]
        if not names_type:
            response.headers.pop("x-amz-checksum-type", None)
        return response

    mock.quirk = terse
    far.create()
    put_parts(far, "key", "CRC32", "COMPOSITE")
    near.run("import start far")
    assert "1 by checksum" in near.run("import finish data")
    response = near.s3.get_object(**B, Key="key", ChecksumMode="ENABLED")
    assert response["Body"].read() == b"".join(PARTS)
    assert response.get("ChecksumType") == ("COMPOSITE" if names_type else None)


def test_a_target_of_the_same_name_is_accepted_only_in_another_store(near, far, mock, new_node):
    def attempt(s3):
        twin = rules() | {"Role": "arn:aws:iam:::role/twin"}
        return status_of(s3.put_bucket_replication, Bucket="second", ReplicationConfiguration=twin)

    replicate(near, far)
    other = Site.standalone(new_node("other")).start()
    other.create(versioned=True)
    with Gateway(far) as alias:
        near.node.configure("proxy.remote.twin", endpoint=alias.url, access_key="a", secret_key="b", accounts=["*"])
        near.start().create("second", versioned=True)
        assert attempt(near.client(near.user("intern", "s3:*", resource="*"))) == 403
        assert attempt(near.s3) == 400

        alias.store, alias.keys = other, other.keys
        for refusal in error(503, "SlowDown"), error(403, "AccessDenied"):
            mock.quirk = lambda _, refusal=refusal: refusal
            assert attempt(near.s3) == 503
        mock.quirk = mock.forward
        assert attempt(near.s3) == 200
