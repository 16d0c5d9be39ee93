"""The validation of replication rules, and the bucket settings that an import brings."""

import json

import pytest
from botocore.exceptions import ClientError
from framework import Api
from probes import iam_client
from sites import OWNER, B, Minio, Site, rules, status_of

ON, OFF = {"Status": "Enabled"}, {"Status": "Disabled"}
TARGET = {"Bucket": "arn:aws:s3:::data"}
TAG = {"Key": "a", "Value": "b"}
JOB = {"remote": "far", "source": "data", "bucket": "moved"}


def manage(site, action, **request):
    return site.send("POST", f"/?kodiak-transfer={action}", json.dumps(request))


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def public(bucket):
    return {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}


def old_rules(*prefixes):
    return rules() | {"Rules": [ON | {"ID": prefix, "Prefix": prefix, "Destination": TARGET} for prefix in prefixes]}


INVALID = {
    "InvalidArgument": [
        rules() | {"Role": "far"},
        rules({"Destination": {"Bucket": "data"}}),
        rules({"ID": "x" * 256}),
        rules({"ID": "a"}, {"ID": "a"}),
    ],
    "InvalidRequest": [
        rules({}, {"Priority": 0}),
        rules({}, {"Destination": {"Bucket": "arn:aws:s3:::second"}}),
        rules({"Filter": {"Tag": TAG}}),
        rules({"Filter": {"Prefix": "x" * 1025}}),
        rules(*[{}] * 1001),
        old_rules("a", "ab"),
        rules() | {"Rules": [ON | {"Filter": {}, "Destination": TARGET}]},
    ],
    "MalformedXML": [rules({"Status": "On"}), rules({"Prefix": "a"}), rules({"Filter": {"Prefix": "a", "Tag": TAG}})],
    "MaxMessageLengthExceeded": [rules(*[{"Filter": {"Prefix": "x" * 1000}}] * 300)],
    "NotImplemented": [
        rules({"SourceSelectionCriteria": {"ReplicaModifications": ON}}),
        rules({"SourceSelectionCriteria": {"SseKmsEncryptedObjects": OFF}}),
        rules({"Destination": TARGET | {"StorageClass": "GLACIER"}}),
        rules({"Destination": TARGET | {"Account": "1"}}),
        rules({"Destination": TARGET | {"AccessControlTranslation": {"Owner": "Destination"}}}),
        rules({"Destination": TARGET | {"EncryptionConfiguration": {"ReplicaKmsKeyID": "k"}}}),
        rules({"Destination": TARGET | {"ReplicationTime": ON | {"Time": {"Minutes": 15}}}}),
        rules({"Destination": TARGET | {"Metrics": ON}}),
    ],
}


def test_rules_are_honoured_or_refused(near, far):
    for site in near, far:
        site.create(versioned=True)
    for code, configurations in INVALID.items():
        for configuration in configurations:
            with pytest.raises(ClientError, match=code):
                near.s3.put_bucket_replication(**B, ReplicationConfiguration=configuration)
    assert not far.send("GET", "/data?kodiak-transfer").json()["replica"]

    keeps = {"Filter": {"Prefix": "<kept>"}, "DeleteMarkerReplication": OFF}
    keeps |= {"SourceSelectionCriteria": {"SseKmsEncryptedObjects": ON}}
    for configuration, left in (old_rules("<", "g"), []), (rules({}, keeps), ["<kept>"]):
        near.s3.put_bucket_replication(**B, ReplicationConfiguration=configuration)
        assert near.s3.get_bucket_replication(**B)["ReplicationConfiguration"] == configuration
        for key in "<kept>", "gone":
            near.put(key)
            near.s3.delete_object(**B, Key=key)
        near.catch_up()
        assert (far.names(), len(far.versions())) == (left, 2)
    for method, query in [("DELETE", ""), ("PUT", "?object-lock"), ("PUT", "?lifecycle"), ("DELETE", "?encryption")]:
        assert far.send(method, f"/data{query}", keys=OWNER).status_code == 403
    assert far.send("DELETE", "/data?encryption").ok
    far.kill()
    near.replicate(OFF)


def test_a_rule_cannot_export_what_its_author_cannot_read(near, far):
    for site in near, far:
        site.create(versioned=True)
    author = near.client(near.user("author", "s3:PutReplicationConfiguration", "iam:PassRole", resource="*"))

    def attempt(prefix, *statements):
        iam_client(near.node).put_user_policy(UserName="author", PolicyName="read", PolicyDocument=policy(*statements))
        configuration = rules({"Filter": {"Prefix": prefix}})
        return status_of(author.put_bucket_replication, **B, ReplicationConfiguration=configuration)

    def read(keys, effect="Allow", element="Resource"):
        return {"Effect": effect, "Action": "s3:GetObject*", element: f"arn:aws:s3:::data/{keys}"}

    tagged = {"Condition": {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}}
    assert attempt("", read("logs/*")) == 403
    assert attempt("logs/", read("logs/")) == 403
    assert attempt("", read("secret/*", element="NotResource")) == 403
    assert attempt("", read("*"), read("*", "Deny") | tagged) == 403
    assert attempt("", read("*"), read("secret/*", "Deny")) == 403
    assert attempt("logs/", read("logs/*"), read("secret/*", "Deny")) == 200
    near.s3.put_bucket_policy(**B, Policy=policy(read("*.key", "Deny") | {"Principal": "*"}))
    assert attempt("logs/", read("*")) == 403


def test_loops_are_refused(new_node):
    site = Site.standalone(new_node())
    site.connect(site).create(versioned=True)
    with pytest.raises(ClientError, match="itself"):
        site.replicate()
    for remote in "far", None:
        assert "the source itself" in manage(site, "start", remote=remote, source="data", bucket="data").text
    assert manage(site, "start", **JOB).ok
    for remote in "far", None:
        assert "being imported" in manage(site, "start", remote=remote, source="moved", bucket="data").text
    assert site.send("GET", "/data?kodiak-transfer").json() == {"reports": [], "replica": False}


def test_every_setting_arrives_under_a_new_name_and_a_start_can_be_repeated(near, far):
    far.create(locked=True)
    far.s3.put_bucket_policy(**B, Policy=policy(public("data")))
    far.s3.put_bucket_website(**B, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    far.s3.put_bucket_ownership_controls(**B, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    block = {"PublicAccessBlockConfiguration": {"BlockPublicPolicy": True, "RestrictPublicBuckets": True}}
    far.s3.put_public_access_block(**B, **block)
    default = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "payroll"}}
    far.s3.put_bucket_encryption(**B, ServerSideEncryptionConfiguration={"Rules": [default]})
    assert "payroll" in manage(near, "plan", **JOB).json()["errors"][0]
    assert manage(near, "plan", **JOB, skip_settings=["encryption"]).json()["errors"] == []
    for change in {}, {"skip_settings": ["versioning"]}, {"account": ".names"}, {"unknown": 1}:
        assert manage(near, "start", **JOB, **change).status_code == 400
    assert near.send("HEAD", "/moved").status_code == 404

    near.run("keyring create payroll")
    # What a crash before the last step leaves behind.
    near.create("moved", locked=True)
    near.s3.put_public_access_block(Bucket="moved", **block)
    assert manage(near, "start", **JOB).ok
    assert near.send("GET", "/moved?policy").json() == json.loads(policy(public("moved")))
    for setting in "versioning", "object-lock", "website", "ownershipControls", "publicAccessBlock", "encryption":
        assert near.send("GET", f"/moved?{setting}").text == far.send("GET", f"/data?{setting}").text
    near.s3.delete_bucket_policy(Bucket="moved")
    assert manage(near, "start", **JOB, rate=1000).ok
    assert near.send("GET", "/moved?policy").status_code == 404
    trail = near.send("GET", "/?kodiak-audit").text
    assert '"StartImport"' in trail and '"remote":"far"' in trail


@pytest.mark.long
def test_the_dialect_of_minio_is_translated(near, root, request):
    minio = Minio(root / "minio").start()
    request.addfinalizer(minio.kill)
    near.connect(minio)
    minio.create(versioned=True)
    rule = ON | {"ID": "all", "Expiration": {"Days": 3}}
    minio.s3.put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [rule]})
    minio.s3.put_bucket_policy(**B, Policy=policy(public("data") | {"Principal": {"AWS": "other"}}))
    minio.s3.create_multipart_upload(**B, Key="open")
    plan = manage(near, "plan", **JOB).json()
    [error], [cors, expiry, ids, unlisted, uploads] = plan["errors"], plan["warnings"]
    assert "principal" in error and "Version IDs" in ids and "multipart uploads" in uploads and "a/b" in unlisted
    assert "CORS rule" in cors and "AbortIncompleteMultipartUpload" in expiry
    minio.s3.put_bucket_policy(**B, Policy=json.dumps(json.loads(policy(public("data"))) | {"Id": "named"}))
    assert manage(near, "start", **JOB).ok
    assert near.send("GET", "/moved?policy").json()["Id"] == "named"
    assert near.s3.get_bucket_lifecycle_configuration(Bucket="moved")["Rules"] == [rule | {"Filter": {}}]
    asked = {"Origin": "https://app.example.com", "Access-Control-Request-Method": "PUT"}
    assert Api(near.url).send("OPTIONS", "/moved/k", headers=asked).ok
    assert manage(near, "start", **JOB | {"bucket": "closed"}, skip_settings=["cors"]).ok
    assert Api(near.url).send("OPTIONS", "/closed/k", headers=asked).status_code == 403


def test_an_existing_bucket_keeps_its_settings(near, far):
    def lock(site, bucket, mode, days):
        site.create(bucket, locked=True)
        rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": mode, "Days": days}}}
        site.s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=rule)
        rules = [ON | {"ID": "all", "Filter": {}, "Expiration": {"Days": days}}]
        site.s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})

    lock(far, "data", "GOVERNANCE", 7)
    far.s3.put_bucket_tagging(**B, Tagging={"TagSet": [TAG]})
    far.s3.put_bucket_policy(**B, Policy=policy(public("data")))
    lock(near, "moved", "COMPLIANCE", 3650)
    near.s3.put_public_access_block(Bucket="moved", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})

    plan = manage(near, "plan", **JOB).json()
    assert plan["settings"] == ["versioning", "tags", "policy"]
    assert sum("--replace-setting" in warning for warning in plan["warnings"]) == 2
    [error] = plan["errors"]
    assert "BlockPublicPolicy" in error and "BlockPublicPolicy" in manage(near, "start", **JOB).text

    near.run("import start far/data --to moved --skip-setting policy --replace-setting lifecycle")
    assert "<Mode>COMPLIANCE</Mode><Days>3650</Days>" in near.send("GET", "/moved?object-lock").text
    assert "<Days>7</Days>" in near.send("GET", "/moved?lifecycle").text
    assert near.s3.get_bucket_tagging(Bucket="moved")["TagSet"] == [TAG]

    far.create("paused", versioned=True)
    far.s3.put_bucket_versioning(Bucket="paused", VersioningConfiguration={"Status": "Suspended"})
    near.create("paused", versioned=True)
    assert "versioning differs" in manage(near, "plan", remote="far", source="paused", bucket="paused").text
